//! Tests that add and remove stores, including during splits, replica moves and failovers. The
//! final checks require a fully replicated cluster without stale replicas.

use bytes::Bytes;
use strata_proto::metapb::{NodeState, PeerRole};
use strata_proto::stratapb::change_cluster_request::Change;
use strata_raftstore::{RequestBody, SYSTEM_REGION_ID};
use strata_sim::{CallOptions, Cluster, ClusterOptions, Crash, Disk, Workload};

use crate::common::{SECOND, appends, ms, seeds_or, started_with};

/// The region of the clients' keys.
const REGION: u64 = 2;

fn scenario(stores: u64, run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..4) {
        let mut cluster = started_with(ClusterOptions::new(stores, seed).with_scheduling());
        let mut workload = Workload::new(
            vec![vec![Bytes::from("a")], vec![Bytes::from("c")]],
            appends(),
        );
        workload.pause = (ms(10), ms(100));
        cluster.add_clerk(Some(workload));
        run(&mut cluster);
        assert!(cluster.finish_clean().acknowledged > 0);
    }
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    // The time limit is long because a new node's only join address may belong to a dead store. The
    // join then times out and starts again, which takes two minutes.
    assert!(
        cluster.run_until(300 * SECOND, condition),
        "seed {}",
        cluster.options.seed
    );
}

#[track_caller]
fn wait_state(cluster: &mut Cluster, id: u64, state: NodeState) {
    wait(cluster, |cluster| cluster.store_state(id) == Some(state));
}

fn join(cluster: &mut Cluster) -> u64 {
    let id = cluster.join_store();
    wait_state(cluster, id, NodeState::Serving);
    id
}

fn role(cluster: &Cluster, store: u64) -> Option<PeerRole> {
    let region = cluster.current_region(REGION);
    region
        .peers
        .iter()
        .find(|peer| peer.store_id == store)
        .map(|peer| peer.role())
}

/// Adds store 4 and starts draining store 1. Waits until the region's peer on store 4 has the role
/// `reached`.
fn move_until(cluster: &mut Cluster, reached: PeerRole) {
    join(cluster);
    cluster.change_cluster(Change::Drain(1));
    wait(cluster, |cluster| role(cluster, 4) == Some(reached));
}

#[test]
fn cluster_grows_from_one_store_to_six_and_drains_three() {
    scenario(1, |cluster| {
        (2..=3).for_each(|_| _ = join(cluster));
        cluster.change_cluster(Change::Replicas(3));
        (4..=6).for_each(|_| _ = join(cluster));
        (1..=3).for_each(|id| cluster.change_cluster(Change::Drain(id)));
        (1..=3).for_each(|id| wait_state(cluster, id, NodeState::Removed));
        wait(cluster, |cluster| {
            cluster.current_region(REGION).peers.len() == 3
        });
    });
}

#[test]
fn store_with_the_only_replica_can_be_drained() {
    scenario(1, |cluster| {
        join(cluster);
        cluster.change_cluster(Change::Drain(1));
        wait_state(cluster, 1, NodeState::Removed);
    });
}

#[test]
fn store_that_is_removed_before_its_first_report_stays_out_and_deletes_nothing() {
    let mut cluster = Cluster::new(ClusterOptions::new(4, 0).with_scheduling());
    let is_admitted =
        |cluster: &Cluster, id| cluster.control_of(id).unwrap().cluster().is_admitted();
    wait(&mut cluster, |it| (1..=4).all(|id| is_admitted(it, id)));
    cluster.crash_store(1, Crash::Kill);
    cluster.add_clerk(Some(Workload::new(vec![vec!["a".into()]], appends())));
    cluster.forget_store(1);
    wait_state(&mut cluster, 1, NodeState::Removed);
    assert!(cluster.finish_clean().acknowledged > 0);
    // A store that knows of its removal deletes its replicas within this time.
    cluster.run_for(60 * SECOND);
    assert!(cluster.store(1).entry(SYSTEM_REGION_ID).is_some());
    let node = cluster.control_of(1).unwrap();
    assert!(!node.cluster().is_removed() && node.unready_reason().is_some());
}

#[test]
fn drain_completes_when_a_region_splits_during_a_move() {
    scenario(3, |cluster| {
        move_until(cluster, PeerRole::Learner);
        cluster.split_region(REGION, vec!["b".into()]);
        wait_state(cluster, 1, NodeState::Removed);
        assert_eq!(cluster.counters().splits, 1);
    });
}

#[test]
fn manual_move_survives_a_split_and_a_scheduler_failover() {
    scenario(3, |cluster| {
        cluster.change_cluster(Change::Paused(true));
        join(cluster);
        cluster.move_peer(REGION, 1, 4);
        wait(cluster, |cluster| role(cluster, 4).is_some());
        // A split fails if the move's next step changes the epoch first.
        let has_split = (0..5).any(|_| {
            cluster.split_region(REGION, vec!["b".into()]);
            cluster.run_until(ms(50), |cluster| cluster.counters().splits == 1)
        });
        assert!(has_split, "seed {}", cluster.options.seed);
        let leader = cluster.leader_of(1).unwrap();
        cluster.crash_store(leader, Crash::Power);
        cluster.run_for(ms(100));
        cluster.start_store(leader);
        wait(cluster, |cluster| {
            (role(cluster, 1), role(cluster, 4)) == (None, Some(PeerRole::Voter))
        });
        cluster.change_cluster(Change::Paused(false));
    });
}

#[test]
fn drain_survives_two_scheduler_failovers() {
    scenario(3, |cluster| {
        move_until(cluster, PeerRole::Learner);
        for _ in 0..2 {
            wait_state(cluster, 1, NodeState::Removing);
            let leader = cluster.leader_of(1).unwrap();
            cluster.crash_store(leader, Crash::Power);
            cluster.run_for(ms(100));
            cluster.start_store(leader);
        }
        wait_state(cluster, 1, NodeState::Removed);
    });
}

#[test]
fn drain_completes_when_the_target_dies_in_a_joint_configuration() {
    scenario(3, |cluster| {
        cluster
            .store_ids()
            .into_iter()
            .for_each(|id| cluster.store_mut(id).disk = Disk::slow());
        move_until(cluster, PeerRole::IncomingVoter);
        cluster.crash_store(4, Crash::Power);
        cluster.wipe_store(4);
        join(cluster);
        wait_state(cluster, 1, NodeState::Removed);
    });
}

#[test]
fn peer_can_return_to_a_store_that_is_still_clearing_its_data() {
    scenario(3, |cluster| {
        cluster.options.replicas = 1;
        for _ in 0..3 {
            cluster.change_cluster(Change::Replicas(1));
            wait(cluster, |cluster| {
                cluster.current_region(REGION).peers.len() == 1
            });
            cluster
                .store_ids()
                .into_iter()
                .for_each(|id| cluster.store_mut(id).disk = Disk::late_workers());
            cluster.change_cluster(Change::Replicas(3));
            wait(cluster, |cluster| {
                (1..=3).all(|id| role(cluster, id) == Some(PeerRole::Voter))
            });
        }
    });
}

/// While store 1 is down, all initial stores are removed, including store 1 itself. When store 1
/// restarts, no former peer is left to notify it that its replicas were removed. Store 1 must
/// therefore ask the scheduler. It knows only one of the current members, and must find the
/// scheduler through that member.
#[test]
fn removed_store_drops_its_replicas_even_if_all_its_peers_are_gone() {
    scenario(3, |cluster| {
        let known = join(cluster);
        wait(cluster, |cluster| {
            let members = cluster.control_of(1).unwrap().cluster();
            members.is_member(known)
        });
        cluster.crash_store(1, Crash::Power);
        for id in 1..=3 {
            if id > 1 {
                join(cluster);
            }
            cluster.change_cluster(Change::Drain(id));
            wait_state(cluster, id, NodeState::Removed);
        }
        (2..=3).for_each(|id| cluster.crash_store(id, Crash::Power));
        cluster.start_store(1);
        let replicas =
            |cluster: &Cluster| (1..=7).filter_map(|id| cluster.store(1).entry(id)).count();
        assert_eq!(replicas(cluster), 7);
        assert!(cluster.run_until(60 * SECOND, |cluster| replicas(cluster) == 0));
    });
}

/// Store 1 never restarts, so it attempts a handshake only if the others close its old streams.
/// Their refusals name the new member.
#[test]
fn store_that_is_removed_during_a_pause_finds_a_scheduler_that_has_joined_since() {
    scenario(3, |cluster| {
        cluster.run_for(2 * SECOND);
        let end = cluster.now() + 60 * SECOND;
        cluster.pause_store(1, 60 * SECOND);
        // With random addresses, the new node might ask only the paused store.
        let to_store_id = cluster.join_store_through(Some(vec![cluster.address(2)]));
        wait_state(cluster, to_store_id, NodeState::Serving);
        cluster.change_cluster(Change::Drain(1));
        wait_state(cluster, 1, NodeState::Removed);
        cluster.run_for(end - 2 * SECOND - cluster.now());
        let leader = cluster.leader_of(SYSTEM_REGION_ID).unwrap();
        let body = RequestBody::TransferLeader { to_store_id };
        cluster.call(leader, SYSTEM_REGION_ID, body, &CallOptions::default());
        cluster.run_for(SECOND);
        assert_eq!(cluster.leader_of(SYSTEM_REGION_ID), Some(to_store_id));
        assert_eq!(cluster.control_of(1).unwrap().cluster().others(), [2, 3]);
        let replicas =
            |cluster: &Cluster| (1..=7).filter_map(|id| cluster.store(1).entry(id)).count();
        assert_eq!(replicas(cluster), 7);
        assert!(cluster.run_until(60 * SECOND, |cluster| replicas(cluster) == 0));
    });
}
