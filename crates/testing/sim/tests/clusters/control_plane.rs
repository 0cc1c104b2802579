//! Tests of bootstraps, upgrades and graceful stops, and of how a node handles disk and clock
//! faults.

use strata_control::Condition;
use strata_proto::eraftpb::MessageType;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_raftstore::FLOOR_LEVEL;
use strata_sim::NEWEST_LEVEL;
use strata_sim::{Cluster, ClusterOptions, Crash, Disk, FilterAction, Workload};

use crate::common::sleep::awake;
use crate::common::{SECOND, appends, ms, seeds_or, started_with};

fn options(stores: u64, seed: u64) -> ClusterOptions {
    ClusterOptions {
        scheduler: true,
        ..ClusterOptions::new(stores, seed)
    }
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let seed = cluster.options.seed;
    assert!(cluster.run_until(60 * SECOND, condition), "seed {seed}");
}

fn wait_for_upgrade(cluster: &mut Cluster) {
    wait(cluster, |cluster| cluster.why_not_upgraded().is_none());
}

/// Runs a scenario on a cluster of three stores that has finished its bootstrap.
fn scenario(run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..4) {
        let mut cluster = started_with(options(3, seed));
        wait_for_upgrade(&mut cluster);
        wait(&mut cluster, Cluster::requests_have_ended);
        run(&mut cluster);
        cluster.finish_clean();
    }
}

fn add_writer(cluster: &mut Cluster) {
    let mut workload = Workload::new(vec![vec!["a".into()]], appends());
    workload.pause = (ms(10), ms(50));
    cluster.add_clerk(Some(workload));
}

/// Returns the cluster level that a running store uses.
fn level(cluster: &Cluster, id: u64) -> Option<u64> {
    Some(cluster.control_of(id)?.cluster().level_in_use().get())
}

fn is_admitted(cluster: &Cluster, id: u64) -> bool {
    (cluster.control_of(id)).is_some_and(|control| control.cluster().is_admitted())
}

/// Returns the problems that a store shows to users.
fn problems(cluster: &Cluster, id: u64) -> Vec<(u64, Condition)> {
    cluster
        .control_of(id)
        .unwrap()
        .diagnosis()
        .conditions()
        .collect()
}

fn leaders_on(cluster: &Cluster, id: u64) -> usize {
    let regions = cluster.regions().iter();
    let led = regions.filter(|region| cluster.leader_of(region.id) == Some(id));
    led.count()
}

/// Restarts a store gracefully. Returns the number of regions that it led when it exited.
fn restart(cluster: &mut Cluster, id: u64, level: u64) -> usize {
    cluster.restart_gracefully(id, ms(100), level);
    let mut led = leaders_on(cluster, id);
    let has_exited = cluster.run_until(10 * SECOND, |cluster| {
        let is_up = cluster.store(id).is_up();
        led = if is_up { leaders_on(cluster, id) } else { led };
        !is_up
    });
    assert!(has_exited);
    wait(cluster, |cluster| cluster.store(id).is_up());
    for region in Vec::from_iter(cluster.regions().iter().map(|region| region.id)) {
        wait_for_replicas(cluster, region);
    }
    led
}

/// Waits until each replica of a region has applied the entries that its leader has now. Beside a
/// writer, they may never be equal, because a follower learns of a commit with the next entry.
fn wait_for_replicas(cluster: &mut Cluster, region: u64) {
    wait(cluster, |cluster| cluster.leader_of(region).is_some());
    let leader = cluster.store(cluster.leader_of(region).unwrap());
    let last = leader.entry(region).unwrap().view.numbers().last;
    wait(cluster, |cluster| {
        cluster.current_region(region).peers.iter().all(|peer| {
            let store = cluster.store(peer.store_id);
            let applied = store.entry(region).map(|it| it.view.numbers().applied);
            store.is_wiped() || applied >= Some(last)
        })
    });
}

#[test]
fn new_cluster_waits_for_all_its_initial_stores() {
    let mut cluster = Cluster::new(options(3, 1));
    cluster.crash_store(3, Crash::Power);
    cluster.run_for(10 * SECOND);
    assert!(!is_admitted(&cluster, 1) && !is_admitted(&cluster, 2));
    assert_eq!(cluster.leader_of(1), None);
    cluster.start_store(3);
    wait_for_upgrade(&mut cluster);
    cluster.finish_clean();
}

#[test]
fn rolling_upgrade_raises_the_level_only_after_the_last_store() {
    for (initial_level, seed) in [0, FLOOR_LEVEL, FLOOR_LEVEL].into_iter().zip(1..) {
        let mut cluster = started_with(ClusterOptions {
            initial_level,
            ..options(3, seed).with_scheduling()
        });
        add_writer(&mut cluster);
        let joined = cluster.join_store();
        for id in [3, 2, 1] {
            cluster.run_for(2 * SECOND);
            assert_eq!(level(&cluster, id), Some(FLOOR_LEVEL));
            restart(&mut cluster, id, NEWEST_LEVEL);
        }
        wait(&mut cluster, |cluster| {
            cluster.store_state(joined) == Some(NodeState::Serving)
        });
        wait_for_upgrade(&mut cluster);
        assert!(cluster.finish_clean().acknowledged > 100);
    }
}

#[test]
fn lost_store_blocks_an_upgrade_until_it_is_forgotten() {
    let mut cluster = started_with(ClusterOptions {
        initial_level: FLOOR_LEVEL,
        ..options(3, 1)
    });
    wait(&mut cluster, |cluster| {
        cluster.store_state(1) == Some(NodeState::Serving)
    });
    assert!(cluster.start_on_empty_directory(1, ms(1), false));
    for id in [2, 3] {
        restart(&mut cluster, id, NEWEST_LEVEL);
    }
    cluster.run_for(20 * SECOND);
    assert_eq!(level(&cluster, 2), Some(FLOOR_LEVEL));
    cluster.forget_store(1);
    wait(&mut cluster, |cluster| {
        level(cluster, 2) == Some(NEWEST_LEVEL)
    });
    cluster.finish_clean();
}

/// A new node sends its join request to two members, one of which has a slow link to the scheduler.
/// If the node is interrupted and restarted, the request from before the restart can reach the
/// scheduler after the restarted node has joined.
#[test]
fn stale_join_request_does_not_replace_a_node_that_has_restarted() {
    for seed in seeds_or(0..40) {
        let mut cluster = started_with(options(3, seed));
        wait_for_upgrade(&mut cluster);
        let leader = cluster.leader_of(1).unwrap();
        cluster
            .network
            .slow_down(leader % 3 + 1, leader, (ms(120), ms(160)));
        for _ in 0..6 {
            let id = cluster.join_store();
            wait(&mut cluster, |cluster| {
                cluster.store_state(id) == Some(NodeState::Serving)
            });
        }
    }
}

#[test]
fn store_with_an_empty_data_dir_is_refused_until_its_original_dir_is_restored() {
    scenario(|cluster| {
        add_writer(cluster);
        assert!(cluster.start_on_empty_directory(2, ms(1), true));
        cluster.run_for(5 * SECOND);
        assert!(cluster.store(2).is_up() && !is_admitted(cluster, 2));
        assert!(cluster.counters().handshakes_refused >= 4);
        cluster.return_directory(2);
        wait(cluster, |cluster| is_admitted(cluster, 2));
    });
}

#[test]
fn graceful_stop_transfers_all_leaders_off_the_store() {
    scenario(|cluster| {
        let id = cluster.leader_of(1).unwrap();
        let led = leaders_on(cluster, id) as u64;
        assert_eq!(restart(cluster, id, NEWEST_LEVEL), 0);
        assert!(cluster.counters().leaders_evacuated >= led);
    });
}

#[test]
fn graceful_stop_does_not_transfer_leaders_to_a_store_with_a_full_disk() {
    scenario(|cluster| {
        let stopping = cluster.leader_of(1).unwrap();
        let full = stopping % 3 + 1;
        cluster.fill_disk(full);
        cluster.run_for(3 * SECOND);
        let before = leaders_on(cluster, full);
        assert_eq!(restart(cluster, stopping, NEWEST_LEVEL), 0);
        assert_eq!(leaders_on(cluster, full), before);
    });
}

#[test]
fn no_leader_moves_when_the_whole_cluster_stops() {
    scenario(|cluster| {
        (1..=3).for_each(|id| cluster.restart_gracefully(id, SECOND, NEWEST_LEVEL));
        wait(cluster, |cluster| {
            (1..=3).all(|id| !cluster.store(id).is_up())
        });
        assert_eq!(cluster.counters().leaders_evacuated, 0);
    });
}

/// A store with a full disk tries to transfer its leaders to a paused store, and the transfers time
/// out. By then the third store is shutting down, so it must not be chosen as the next target.
#[test]
fn hand_over_in_progress_gives_no_leaders_to_a_store_that_stops_too() {
    scenario(|cluster| {
        let full = (1..=3).max_by_key(|id| leaders_on(cluster, *id)).unwrap();
        let (frozen, stopping) = (full % 3 + 1, (full + 1) % 3 + 1);
        cluster.fill_disk(full);
        wait(cluster, |cluster| {
            cluster.control_of(full).unwrap().is_disk_short()
        });
        cluster.run_for(ms(400));
        cluster.pause_store(frozen, 3 * SECOND);
        cluster.run_for(ms(350));
        assert!(leaders_on(cluster, full) > 0, "the hand-over has ended");
        cluster.restart_gracefully(stopping, SECOND, NEWEST_LEVEL);
        cluster.restart_gracefully(full, SECOND, NEWEST_LEVEL);
        wait(cluster, |cluster| !cluster.store(full).is_up());
        assert_eq!(cluster.counters().leaders_evacuated, 0);
    });
}

#[test]
fn store_with_a_hung_disk_loses_leadership_of_regions_that_receive_writes() {
    scenario(|cluster| {
        add_writer(cluster);
        let region = cluster.region_of(b"a").id;
        let hung = cluster.leader_of(region).unwrap();
        cluster.store_mut(hung).disk.sync = (8 * SECOND, 8 * SECOND);
        cluster.run_for(2 * SECOND);
        assert_eq!(cluster.leader_of(region), Some(hung));
        let has_moved = |cluster: &Cluster| cluster.leader_of(region).is_some_and(|id| id != hung);
        assert!(cluster.run_until(4 * SECOND, has_moved));
        cluster.store_mut(hung).disk = Disk::good();
        cluster.run_for(10 * SECOND);
    });
}

#[test]
fn region_clock_follows_the_majority_if_the_leaders_wall_clock_is_far_ahead() {
    const DAY_MS: i64 = 86_400_000;
    scenario(|cluster| {
        add_writer(cluster);
        cluster.run_for(3 * SECOND);
        let region = cluster.region_of(b"a").id;
        let id = cluster.leader_of(region).unwrap();
        let clock_ms = |cluster: &Cluster| {
            let entry = cluster.store(id).entry(region).unwrap();
            entry.view.numbers().clock_ms
        };
        let before = clock_ms(cluster);
        cluster.store_mut(id).clock.step_wall(DAY_MS);
        cluster.run_for(10 * SECOND);
        let passed_ms = clock_ms(cluster) - before;
        assert!((9_000..11_000).contains(&passed_ms), "{passed_ms} ms");
    });
}

#[test]
fn drained_store_learns_of_its_removal() {
    let mut cluster = started_with(options(4, 1).with_scheduling());
    wait_for_upgrade(&mut cluster);
    cluster.change_cluster(Change::Drain(4));
    wait(&mut cluster, |cluster| {
        let of = |id| cluster.control_of(id).unwrap().cluster();
        of(4).is_removed() && of(1).others() == [2, 3]
    });
    cluster.finish_clean();
}

#[test]
fn paused_store_is_last_in_the_member_list_for_clients() {
    scenario(|cluster| {
        let order = |cluster: &Cluster| {
            let members = cluster.control_of(3).unwrap().members_for_clients();
            Vec::from_iter(members.into_iter().map(|(id, _)| id))
        };
        cluster.run_for(2 * SECOND);
        assert_eq!(order(cluster), [1, 2, 3]);
        cluster.pause_store(1, 5 * SECOND);
        cluster.run_for(ms(1_300));
        assert_eq!(order(cluster), [2, 3, 1]);
        wait(cluster, |cluster| order(cluster) == [1, 2, 3]);
    });
}

#[test]
fn no_leader_moves_if_every_disk_is_slow() {
    scenario(|cluster| {
        add_writer(cluster);
        cluster.run_for(2 * SECOND);
        let leaders = |cluster: &Cluster| [1, 2, 3].map(|id| leaders_on(cluster, id));
        let (before, changes) = (leaders(cluster), cluster.counters().leader_changes);
        (1..=3).for_each(|id| cluster.store_mut(id).disk.sync = (ms(150), ms(200)));
        cluster.run_for(15 * SECOND);
        assert_eq!(
            problems(cluster, 1),
            [1, 2, 3].map(|id| (id, Condition::DiskSlow))
        );
        assert_eq!(leaders(cluster), before);
        assert_eq!(cluster.counters().leader_changes, changes);
    });
}

/// Stalls the apply threads of one store after another. Returns the number of leader changes so far.
fn stall_each(cluster: &mut Cluster, stores: &[u64]) -> u64 {
    for &id in stores {
        cluster.store(id).set_apply_stuck(true);
        cluster.run_for(5 * SECOND);
        assert!(problems(cluster, id).contains(&(id, Condition::ApplyStuck)));
        cluster.store(id).set_apply_stuck(false);
        cluster.run_for(SECOND);
    }
    cluster.counters().leader_changes
}

#[test]
fn leaders_do_not_circle_among_stores_that_stall_in_turn() {
    scenario(|cluster| {
        add_writer(cluster);
        let changes = stall_each(cluster, &[1, 2, 3]);
        assert_eq!(
            [(); 2].map(|()| stall_each(cluster, &[1, 2, 3])),
            [changes; 2]
        );
        // A stall that lasts is worse than those of the others.
        let id = cluster.leader_of(1).unwrap();
        cluster.store(id).set_apply_stuck(true);
        assert!(cluster.run_until(12 * SECOND, |cluster| leaders_on(cluster, id) == 0));
        cluster.store(id).set_apply_stuck(false);
    });
}

#[test]
fn leaders_do_not_circle_through_a_slow_disk_between_stores_that_stall_in_turn() {
    scenario(|cluster| {
        add_writer(cluster);
        cluster.store_mut(1).disk.sync = (ms(150), ms(200));
        let is_slow = |cluster: &Cluster| problems(cluster, 1).contains(&(1, Condition::DiskSlow));
        wait(cluster, |cluster| {
            is_slow(cluster) && leaders_on(cluster, 1) == 0
        });
        let changes = stall_each(cluster, &[2, 3]);
        assert_eq!([(); 2].map(|()| stall_each(cluster, &[2, 3])), [changes; 2]);
        assert!(is_slow(cluster));
    });
}

#[test]
fn replica_that_stays_one_entry_behind_gets_a_verdict_and_its_store_gives_up_its_leaders() {
    scenario(|cluster| {
        cluster.run_for(2 * SECOND);
        let region = cluster.region_of(b"a").id;
        let leader = cluster.leader_of(region).unwrap();
        let behind = (1..=3)
            .find(|id| *id != leader && leaders_on(cluster, *id) > 0)
            .unwrap();
        let filter = cluster.network.add_filter(move |envelope| {
            let is_lost = (envelope.to, envelope.message.region_id) == (behind, region)
                && matches!(
                    envelope.kind(),
                    Some(MessageType::MsgAppend | MessageType::MsgSnapshot)
                );
            if is_lost {
                FilterAction::Drop
            } else {
                FilterAction::Pass
            }
        });
        cluster.put("a", "1");
        cluster.run_for(50 * SECOND);
        assert!(problems(cluster, leader).is_empty() && leaders_on(cluster, behind) > 0);
        cluster.run_for(20 * SECOND);
        (1..=3).for_each(|id| assert_eq!(problems(cluster, id), [(behind, Condition::Lagging)]));
        assert_eq!(leaders_on(cluster, behind), 0);
        cluster.network.remove_filter(filter);
        wait(cluster, |cluster| problems(cluster, leader).is_empty());
    });
}

#[test]
fn only_voter_of_region_1_stays_the_scheduler_while_a_shard_is_stuck() {
    let mut cluster = started_with(ClusterOptions {
        replicas: 1,
        ..options(2, 0)
    });
    wait_for_upgrade(&mut cluster);
    cluster.run_for(10 * SECOND);
    let id = cluster.leader_of(1).unwrap();
    cluster.stall_shards(id, 5 * SECOND);
    cluster.run_for(4 * SECOND);
    let control = cluster.control_of(id).unwrap();
    assert_eq!(
        control.diagnosis().stores[&id].condition(),
        Condition::ShardStuck
    );
    assert!(control.leading().is_some());
}

#[test]
fn cluster_without_a_fault_has_no_problem_and_lets_its_regions_sleep() {
    scenario(|cluster| {
        cluster.run_for(2 * SECOND);
        let has_problem = |cluster: &Cluster| (1..=3).any(|id| !problems(cluster, id).is_empty());
        add_writer(cluster);
        assert!(!cluster.run_until(20 * SECOND, has_problem));
        cluster.stop_clients();
        assert!(!cluster.run_until(20 * SECOND, has_problem));
        let is_disturbed = |cluster: &Cluster| has_problem(cluster) || awake(cluster) > 0;
        assert!(!cluster.run_until(15 * SECOND, is_disturbed));
    });
}
