//! Leaders go where they serve best, and stay there.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_control::Condition;
use strata_control::calls::Call;
use strata_mutator::by_tier;
use strata_proto::stratapb::LeaderZones;
use strata_proto::stratapb::link_quality::Problem;
use strata_raftstore::RequestBody;
use strata_sim::NEWEST_LEVEL;
use strata_sim::{CallOptions, Cluster, Crash, Disk, Link, SteadyLoad};

use crate::common::links::{connect, connect_all, in_zones, leading, problems, terms, topology};
use crate::common::space::{KEYS, writes_within};
use crate::common::{SECOND, leader_at, move_leader, ms, seeds_or};

/// Runs a scenario for several seeds, on a cluster in these zones. For the first two of every four
/// seeds, the cluster is idle, and for the others it is under a steady load.
fn scenario(zones: &'static [&'static str], run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..by_tier(3, 8)) {
        println!("seed {seed}");
        let mut cluster = in_zones(zones, seed, Link::new(2));
        let load = (seed % 4 >= 2).then(|| SteadyLoad::start(&mut cluster));
        if load.is_some() {
            cluster.run_for(5 * SECOND);
        }
        run(&mut cluster);
        load.into_iter().for_each(|load| load.stop(&mut cluster));
        cluster.finish_clean();
    }
}

fn three_zones(run: impl Fn(&mut Cluster)) {
    scenario(&["a", "b", "c"], |cluster| {
        let (leader, body) = (
            cluster.leader_of(1).unwrap(),
            RequestBody::TransferLeader { to_store_id: 3 },
        );
        cluster.call(leader, 1, body, &CallOptions::default());
        cluster.run_for(10 * SECOND);
        assert_eq!(
            (leading(cluster), cluster.leader_of(1)),
            (vec![1, 2, 3], Some(3))
        );
        run(cluster);
    });
}

#[track_caller]
fn await_leaders(cluster: &mut Cluster, seconds: u32, stores: &[u64]) {
    cluster.run_until(seconds * SECOND, |cluster| leading(cluster) == stores);
    assert_eq!(leading(cluster), stores, "{:?}", topology(cluster));
}

#[track_caller]
fn assert_steady(cluster: &mut Cluster, seconds: u32) {
    let (before, end) = (terms(cluster), cluster.now() + seconds * SECOND);
    while cluster.now() < end {
        assert!(writes_within(cluster, 10 * SECOND));
        cluster.run_for(SECOND);
        assert_eq!(
            terms(cluster),
            before,
            "{:?}, {:?}",
            problems(cluster),
            topology(cluster)
        );
    }
}

fn set_leader_zones(cluster: &mut Cluster, zones: &[&str]) {
    let zones = zones.iter().map(ToString::to_string).collect();
    cluster.call_scheduler(Call::SetLeaderZones(LeaderZones { zones }));
    assert!(cluster.run_until(10 * SECOND, Cluster::requests_have_ended));
}

#[test]
fn leaders_leave_a_distant_zone_and_stay_away_during_restarts() {
    three_zones(|cluster| {
        connect(cluster, 3, Link::new(60));
        await_leaders(cluster, 30, &[1, 2]);
        assert_steady(cluster, 3);
        let trips = topology(cluster).round_trips;
        assert_eq!(
            Vec::from_iter(trips.iter().map(|trip| trip.distance_us / 2000 * 2)),
            [2, 60, 60]
        );
        for id in 1..=3 {
            cluster.restart_gracefully(id, 3 * SECOND, NEWEST_LEVEL);
            assert!(
                !cluster.run_until(15 * SECOND, |cluster| leading(cluster).contains(&3)),
                "store {id}"
            );
        }
        assert_steady(cluster, 60);
        assert_eq!((leading(cluster), problems(cluster)), (vec![1, 2], vec![]));
    });
}

#[test]
fn uniform_network_moves_no_leader() {
    for link in [
        Link::new(80),
        Link::new(200),
        Link::new(300),
        Link {
            lost_percent: 2,
            ..Link::new(2)
        },
    ] {
        three_zones(|cluster| {
            println!("{link:?}");
            connect_all(cluster, link);
            assert_steady(cluster, 60);
            assert_eq!(problems(cluster), []);
        });
    }
}

#[test]
fn store_with_bad_links_is_named_and_leads_again_only_after_a_good_minute() {
    let lossy = Link {
        lost_percent: 10,
        ..Link::new(2)
    };
    for (link, reason) in [
        (Link::new(300), "a round trip takes 300 ms"),
        (lossy, "lose or delay packets"),
    ] {
        three_zones(|cluster| {
            // A relapse doubles the time.
            for good_seconds in [55, 115] {
                connect(cluster, 3, link);
                cluster.run_for(50 * SECOND);
                assert_eq!(
                    (leading(cluster), problems(cluster)),
                    (vec![1, 2], vec![(3, Condition::SlowLink)])
                );
                let diagnosis = cluster.control_of(2).unwrap().diagnosis();
                assert!(
                    diagnosis.is_healthy()
                        && diagnosis.stores[&3].message().reason.ends_with(reason),
                    "{diagnosis:?}"
                );
                assert_steady(cluster, 30);
                connect(cluster, 3, Link::new(2));
                assert_steady(cluster, good_seconds);
                await_leaders(cluster, 30, &[1, 2, 3]);
            }
        });
    }
}

#[test]
fn one_bad_link_is_reported_without_blaming_a_store() {
    three_zones(|cluster| {
        cluster.network.set_link(1, 2, Link::new(300));
        assert_steady(cluster, 40);
        let bad = topology(cluster)
            .bad_links
            .into_iter()
            .map(|link| (link.to_store_id, link.problem()));
        assert_eq!(
            Vec::from_iter(bad),
            [(2, Problem::Slow), (1, Problem::Slow)]
        );
        assert_eq!(problems(cluster), []);
    });
}

#[test]
fn store_that_pauses_is_not_blamed_for_its_links() {
    three_zones(|cluster| {
        for _ in 0..120 {
            cluster.pause_store(3, ms(150));
            cluster.run_for(ms(530));
        }
        assert_eq!(
            (problems(cluster), topology(cluster).bad_links),
            (vec![], vec![])
        );
    });
}

#[test]
fn pause_during_a_read_probe_is_not_blamed_on_the_disk() {
    three_zones(|cluster| {
        cluster.store_mut(3).disk.read = (ms(800), ms(800));
        // Probes take almost half of the time, so one of these offsets meets one.
        for offset in 0..4 {
            cluster.run_for(ms(450 * offset));
            cluster.pause_store(3, 5 * SECOND);
            let hangs = |cluster: &Cluster| problems(cluster).contains(&(3, Condition::DiskHangs));
            assert!(!cluster.run_until(20 * SECOND, hangs));
        }
    });
}

#[test]
fn store_that_loses_large_packets_does_not_make_the_others_trade_leaders() {
    three_zones(|cluster| {
        move_leader(cluster, KEYS[0], 1);
        connect(
            cluster,
            3,
            Link {
                stalls_above_bytes: Some(1500),
                ..Link::new(2)
            },
        );
        cluster.put(KEYS[0], &"x".repeat(3000));
        cluster.run_for(45 * SECOND);
        assert_steady(cluster, 120);
        let problems = problems(cluster);
        assert!(
            problems.contains(&(3, Condition::SlowLink)) && problems.iter().all(|(id, _)| *id == 3),
            "{problems:?}"
        );
    });
}

#[test]
fn leaders_follow_the_leader_zones_through_a_failure() {
    three_zones(|cluster| {
        // The user's choice outranks the distance.
        connect(cluster, 2, Link::new(60));
        set_leader_zones(cluster, &["b", "a"]);
        await_leaders(cluster, 30, &[2]);
        assert_steady(cluster, 30);
        assert_eq!(topology(cluster).misplaced_leaders, 0);
        cluster.crash_store(2, Crash::Power);
        await_leaders(cluster, 30, &[1]);
        assert_steady(cluster, 5);
        assert_eq!(topology(cluster).misplaced_leaders, 7);
        cluster.start_store(2);
        await_leaders(cluster, 30, &[2]);
        set_leader_zones(cluster, &[]);
        await_leaders(cluster, 30, &[1, 3]);
    });
}

#[test]
fn manual_transfer_outranks_the_leader_zone_until_the_leader_leaves() {
    three_zones(|cluster| {
        set_leader_zones(cluster, &["a"]);
        await_leaders(cluster, 30, &[1]);
        let now = cluster.store(1).clock.monotonic(cluster.now());
        cluster
            .control_of(1)
            .unwrap()
            .reports()
            .pin(now, cluster.region_of(b"k").id, 2);
        move_leader(cluster, "k", 2);
        assert_steady(cluster, 30);
        assert_eq!(leader_at(cluster, "k"), 2);
        move_leader(cluster, "k", 3);
        await_leaders(cluster, 10, &[1]);
    });
}

#[test]
fn every_region_gets_a_voter_in_the_leader_zone() {
    scenario(&["a", "b", "c", "d"], |cluster| {
        assert!(
            cluster
                .regions()
                .iter()
                .any(|region| cluster.store(4).entry(region.id).is_none())
        );
        set_leader_zones(cluster, &["d"]);
        await_leaders(cluster, 60, &[4]);
        assert_steady(cluster, 30);
    });
}

#[test]
fn timestamps_wait_for_no_commit() {
    three_zones(|cluster| {
        connect_all(cluster, Link::new(100));
        cluster.run_for(5 * SECOND);
        let (count, wait) = (cluster.counters().timestamps, cluster.timestamp_wait());
        cluster.run_for(10 * SECOND);
        // Each request takes the one round trip in which a majority confirms the leader.
        let count = (cluster.counters().timestamps - count) as u32;
        let wait = cluster.timestamp_wait() - wait;
        assert!(count > 35 && wait < ms(105) * count, "{count} in {wait:?}");
    });
}

#[test]
fn reads_that_fill_a_shared_uplink_move_no_leader() {
    for buffer_ms in [100, 180] {
        three_zones(|cluster| {
            narrow_uplinks(cluster);
            let (before, end) = (terms(cluster), cluster.now() + 100 * SECOND);
            let (mut rng, mut longest) = (ChaCha8Rng::seed_from_u64(1), ms(0));
            // Like TCP, the exports fill the buffer and then let part of it drain.
            while cluster.now() < end {
                let (leader, now) = (leader_at(cluster, "k"), cluster.now());
                let wait = cluster.network.send_out(now, leader, 9000, &mut rng);
                longest = longest.max(wait);
                let is_full = wait > ms(buffer_ms);
                cluster.run_for(ms(if is_full {
                    rng.random_range(10..100)
                } else {
                    5
                }));
            }
            assert!(longest > ms(buffer_ms));
            assert_eq!((terms(cluster), problems(cluster)), (before, vec![]));
        });
    }
}

/// Gives every store an uplink of 10 Mbit/s, which its links and its clients share.
fn narrow_uplinks(cluster: &mut Cluster) {
    let uplink = Link {
        kbit: 10_000,
        ..Link::new(0)
    };
    (1..=3).for_each(|id| cluster.network.set_uplink(id, uplink));
}

#[test]
fn regular_bursts_on_a_shared_uplink_move_no_leader() {
    // Each burst of 400 kB takes 320 ms to pass the uplink, and delays the pulses behind it.
    for period_ms in [1_030, 3_030, 15_030] {
        three_zones(|cluster| {
            narrow_uplinks(cluster);
            let (before, end) = (terms(cluster), cluster.now() + 100 * SECOND);
            let mut rng = ChaCha8Rng::seed_from_u64(1);
            while cluster.now() < end {
                let (leader, now) = (leader_at(cluster, "k"), cluster.now());
                assert!(cluster.network.send_out(now, leader, 400_000, &mut rng) > ms(300));
                cluster.run_for(ms(period_ms));
            }
            assert_eq!((terms(cluster), problems(cluster)), (before, vec![]));
        });
    }
}

#[test]
fn further_readers_on_a_nearly_full_uplink_move_no_leader() {
    three_zones(|cluster| {
        narrow_uplinks(cluster);
        let (before, mut rng) = (terms(cluster), ChaCha8Rng::seed_from_u64(1));
        // One reader already fills the uplink. Eight readers therefore add no traffic that could
        // excuse late pulses, but only a longer queue.
        for (readers, seconds) in [(1, 25), (8, 60)] {
            let end = cluster.now() + seconds * SECOND;
            while cluster.now() < end {
                let (leader, now) = (leader_at(cluster, "k"), cluster.now());
                let wait = cluster.network.send_out(now, leader, 16_000, &mut rng);
                cluster.run_for((wait + ms(1)).saturating_sub(ms(13) * (readers - 1)));
            }
        }
        assert_eq!((terms(cluster), problems(cluster)), (before, vec![]));
    });
}

#[test]
fn busy_store_hides_no_bad_link_of_another() {
    let lossy = Link {
        lost_percent: 8,
        ..Link::new(2)
    };
    for link in [Link::new(150), lossy] {
        three_zones(|cluster| {
            // Store 1's read load begins together with the fault of store 3's links, so it could be
            // mistaken for the cause of the delays. Only store 1's good link to store 2 shows that
            // the load is harmless.
            connect(cluster, 3, link);
            let mut rng = ChaCha8Rng::seed_from_u64(1);
            for _ in 0..1_400 {
                let now = cluster.now();
                cluster.network.send_out(now, 1, 50_000, &mut rng);
                cluster.run_for(ms(50));
            }
            assert_eq!(leading(cluster), [1, 2], "{link:?}");
            let trips = topology(cluster).round_trips;
            let real_ms = link.round_trip_ms as u32;
            assert_eq!(
                Vec::from_iter(trips.iter().map(|trip| trip.distance_us / 2000 * 2)),
                [2, real_ms, real_ms]
            );
        });
    }
}

#[test]
fn steady_replication_hides_no_lossy_link() {
    let mut cluster = in_zones(&["a", "b", "c"], 0, Link::new(2));
    set_leader_zones(&mut cluster, &["a"]);
    await_leaders(&mut cluster, 30, &[1]);
    let value = "x".repeat(70_000);
    // Writes so much that each link of store 1 carries more than 64 KiB between two pulses. If that
    // load were new, it would excuse late pulses.
    let write_for = |cluster: &mut Cluster, seconds: u32| {
        let (before, end) = (
            cluster.network.carried_bytes(1, 3),
            cluster.now() + seconds * SECOND,
        );
        while cluster.now() < end {
            cluster.put("k", &value);
            cluster.run_for(ms(80));
        }
        let carried = cluster.network.carried_bytes(1, 3) - before;
        assert!(carried > u64::from(seconds) * 700_000, "{carried}");
    };
    write_for(&mut cluster, 15);
    let lossy = Link {
        lost_percent: 8,
        ..Link::new(2)
    };
    connect(&mut cluster, 3, lossy);
    write_for(&mut cluster, 45);
    assert_eq!(problems(&cluster), [(3, Condition::SlowLink)]);
}

#[test]
fn busy_store_is_blamed_for_a_long_delay_and_stays_blamed_for_loss() {
    let lossy = Link {
        lost_percent: 10,
        ..Link::new(2)
    };
    for (link, idle_seconds) in [(Link::new(300), 0), (lossy, 50)] {
        three_zones(|cluster| {
            connect(cluster, 3, link);
            cluster.run_for(idle_seconds * SECOND);
            let mut rng = ChaCha8Rng::seed_from_u64(1);
            for _ in 0..100 {
                let now = cluster.now();
                cluster.network.send_out(now, 3, 1 << 20, &mut rng);
                cluster.run_for(SECOND);
            }
            assert!(
                problems(cluster).contains(&(3, Condition::SlowLink)),
                "{link:?}"
            );
        });
    }
}

#[test]
fn leader_zone_holds_however_distant_until_its_links_get_much_worse() {
    three_zones(|cluster| {
        cluster.crash_store(2, Crash::Kill);
        connect(cluster, 2, Link::new(220));
        cluster.start_store(2);
        set_leader_zones(cluster, &["b"]);
        await_leaders(cluster, 30, &[2]);
        assert_steady(cluster, 90);
        assert_eq!(problems(cluster), []);
        connect(cluster, 2, Link::new(480));
        let blamed = (vec![1, 3], vec![(2, Condition::SlowLink)]);
        cluster.run_for(60 * SECOND);
        assert_eq!((leading(cluster), problems(cluster)), blamed);
        // The new process has never seen the link any faster.
        cluster.crash_store(3, Crash::Kill);
        cluster.start_store(3);
        cluster.run_for(120 * SECOND);
        assert_eq!((leading(cluster), problems(cluster)), blamed);
    });
}

#[test]
fn leaders_stay_away_from_a_slow_disk_until_it_has_recovered() {
    let slow_reads = |seconds| Disk {
        read: (seconds * SECOND, seconds * SECOND),
        ..Disk::good()
    };
    let slow_syncs = Disk {
        sync: (ms(300), ms(300)),
        ..Disk::good()
    };
    for (disk, verdict) in [
        (slow_syncs, Condition::DiskSlow),
        (slow_reads(2), Condition::DiskSlow),
        (slow_reads(5), Condition::DiskHangs),
    ] {
        three_zones(|cluster| {
            cluster.store_mut(3).disk = disk;
            for _ in 0..75 {
                writes_within(cluster, SECOND);
                cluster.run_for(ms(200));
            }
            // No client uses the disk any more.
            for _ in 0..100 {
                assert_eq!(
                    (leading(cluster), problems(cluster)),
                    (vec![1, 2], vec![(3, verdict)])
                );
                cluster.run_for(SECOND);
            }
            cluster.store_mut(3).disk = Disk::good();
            await_leaders(cluster, 30, &[1, 2, 3]);
        });
    }
}

#[test]
fn each_relapse_doubles_the_wait_for_leaders_whatever_its_cause() {
    let causes: [fn(&mut Cluster); 3] = [
        |cluster| cluster.store_mut(3).disk.sync = (4 * SECOND, 4 * SECOND),
        |cluster| connect(cluster, 3, Link::new(60)),
        |cluster| cluster.fill_disk(3),
    ];
    three_zones(|cluster| {
        for (cause, wait_seconds) in causes.into_iter().zip([0, 55, 115]) {
            cause(cluster);
            await_leaders(cluster, 30, &[1, 2]);
            cluster.run_for(2 * SECOND);
            cluster.store_mut(3).disk = Disk::good();
            cluster.set_free_space(3, 1 << 40);
            connect(cluster, 3, Link::new(2));
            let leads = |cluster: &Cluster| leading(cluster).contains(&3);
            assert!(
                !cluster.run_until(wait_seconds * SECOND, leads),
                "{wait_seconds}"
            );
            await_leaders(cluster, 30, &[1, 2, 3]);
        }
    });
}

#[test]
fn planned_restarts_are_no_relapses() {
    three_zones(|cluster| {
        for _ in 0..3 {
            cluster.restart_gracefully(3, 3 * SECOND, NEWEST_LEVEL);
            await_leaders(cluster, 10, &[1, 2]);
            await_leaders(cluster, 30, &[1, 2, 3]);
        }
    });
}

#[test]
fn healthy_cluster_always_survives_one_node() {
    three_zones(|cluster| {
        cluster.store_mut(3).disk.read = (ms(20), ms(200));
        for _ in 0..100 {
            cluster.run_for(ms(300));
            assert_eq!(topology(cluster).survival.unwrap().nodes, 1);
            assert_eq!(problems(cluster), []);
        }
    });
}

/// Keeps writing, because only the syncs of the log show that a disk is slow.
#[track_caller]
fn lose_leaders_to_a_slow_disk(cluster: &mut Cluster, store: u64) {
    cluster.store_mut(store).disk.sync = (ms(300), ms(300));
    let end = cluster.now() + 30 * SECOND;
    while leading(cluster).contains(&store) {
        assert!(cluster.now() < end, "{:?}", problems(cluster));
        assert!(writes_within(cluster, 10 * SECOND));
    }
    cluster.run_for(5 * SECOND);
}

#[test]
fn relapses_count_although_the_scheduler_follows_the_leader_zone() {
    three_zones(|cluster| {
        set_leader_zones(cluster, &["c"]);
        await_leaders(cluster, 30, &[3]);
        let mut waits = Vec::new();
        for _ in 0..4 {
            lose_leaders_to_a_slow_disk(cluster, 3);
            cluster.store_mut(3).disk = Disk::good();
            let recovered = cluster.now();
            await_leaders(cluster, 300, &[3]);
            waits.push((cluster.now() - recovered).as_secs());
        }
        // Each of the two other stores may have to see a setback of its own first.
        assert!(waits[0] < 30 && waits[3] >= 60, "{waits:?}");
    });
}

#[test]
fn relapses_count_although_the_disks_of_the_leader_zone_are_slow_in_turn() {
    scenario(&["a", "c", "c"], |cluster| {
        set_leader_zones(cluster, &["c"]);
        await_leaders(cluster, 60, &[2, 3]);
        let mut waits = Vec::new();
        for (slow, other) in [(2, 3), (3, 2), (2, 3)] {
            lose_leaders_to_a_slow_disk(cluster, slow);
            assert_eq!(cluster.leader_of(1), Some(other));
            cluster.store_mut(slow).disk = Disk::good();
            let recovered = cluster.now();
            await_leaders(cluster, 300, &[2, 3]);
            waits.push((cluster.now() - recovered).as_secs());
        }
        assert!(waits[0] < 30 && waits[2] >= 60, "{waits:?}");
    });
}
