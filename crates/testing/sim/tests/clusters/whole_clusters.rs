//! Tests of clusters with many regions, of the system region, of leader transfers, and of stores
//! that restart or lose their data directory.

use crate::common::{
    SECOND, leader_at, move_leader, ms, short_logs, started, started_with, stored,
};
use strata_proto::stratapb::RawSpace;
use strata_raftstore::{SYSTEM_REGION_ID, StoreOptions};
use strata_sim::{
    ClientOperation, Cluster, ClusterOptions, Crash, FaultKind, Faults, Mix, Scenario, Violation,
    Workload,
};

#[test]
fn many_regions_on_three_stores_survive_restarts() {
    Scenario {
        stores: 3,
        regions: 60,
        mix: Mix::all(),
        crashes: true,
        rounds: 2,
        ..Scenario::new(1)
    }
    .run_clean();
}

#[test]
fn many_regions_on_five_stores_survive_restarts_and_message_loss() {
    Scenario {
        regions: 60,
        mix: Mix::all(),
        unreliable: true,
        crashes: true,
        rounds: 2,
        ..Scenario::new(2)
    }
    .run_clean();
}

#[test]
fn cluster_with_more_stores_than_replicas_survives_a_crash() {
    let options = ClusterOptions {
        replicas: 3,
        regions: 12,
        ..ClusterOptions::new(5, 3)
    };
    let mut cluster = started_with(options);
    for region in cluster.regions() {
        let count = region.peers.len();
        assert_eq!(count, if region.id == SYSTEM_REGION_ID { 5 } else { 3 });
    }
    for number in 0..40u8 {
        cluster.put(&format!("{}key", char::from(b'A' + number)), "v");
    }
    cluster.crash_store(2, Crash::Power);
    for number in 0..40u8 {
        let key = format!("{}key", char::from(b'A' + number));
        assert_eq!(cluster.get(&key).as_deref(), Some(&b"v"[..]));
    }
    cluster.finish_clean();
}

#[test]
fn single_store_keeps_its_data_across_a_power_cut() {
    let mut cluster = started(1, 4);
    cluster.put("k", "v");
    cluster.crash_store(1, Crash::Power);
    cluster.start_store(1);
    assert_eq!(cluster.get("k").as_deref(), Some(&b"v"[..]));
    cluster.finish_clean();
}

#[test]
fn system_region_replicates_its_state_machine() {
    for seed in 0..3 {
        let mut cluster = started(3, seed);
        let mix = Mix {
            system: 1,
            ..Mix::none()
        };
        for _ in 0..4 {
            cluster.add_client(Workload::new(vec![vec!["unused".into()]], mix));
        }
        let kinds = [
            FaultKind::Transfer,
            FaultKind::PowerCut,
            FaultKind::Partition,
        ];
        cluster.start_faults(Faults::new(&kinds, (ms(200), ms(800))));
        cluster.run_for(4 * SECOND);
        let report = cluster.finish_clean();
        assert_eq!(report.keys, 2, "two records were put and read");
        assert!(report.acknowledged > 50, "{report:?}");
    }
}

#[test]
fn api_v2_keyspaces_are_isolated_from_each_other() {
    let options = ClusterOptions {
        space: RawSpace::RawV2,
        ..ClusterOptions::new(3, 5)
    };
    let mut cluster = started_with(options);
    for client in 0..4u64 {
        let groups = [0u8, 1].map(|keyspace| {
            let key = |name: &u8| bytes::Bytes::from(vec![b'r', 0, 0, keyspace, *name]);
            b"abc".iter().map(key).collect()
        });
        let mix = Mix {
            system: 0,
            expiring: 0,
            ..Mix::all()
        };
        let mut workload = Workload::new(groups.to_vec(), mix);
        workload.values = client * 10_000;
        cluster.add_client(workload);
    }
    cluster.start_faults(Faults::new(&[FaultKind::PowerCut], (ms(300), ms(900))));
    cluster.run_for(3 * SECOND);
    let report = cluster.finish_clean();
    assert_eq!(report.keys, 6);
}

/// This scenario comes from TinyKV project 3B.
#[test]
fn leader_can_be_transferred_to_any_store() {
    let mut cluster = started(5, 301);
    for (turn, store) in [3, 1, 5, 2].into_iter().enumerate() {
        move_leader(&mut cluster, "k", store);
        assert_eq!(leader_at(&mut cluster, "k"), store);
        cluster.put("k", &turn.to_string());
    }
    assert_eq!(cluster.get("k").as_deref(), Some(&b"3"[..]));
    cluster.finish_clean();
}

#[test]
fn leader_transfers_under_load_lose_no_writes() {
    let mut cluster = started(3, 6);
    let keys = ["a", "b", "c"];
    for client in 0..4u64 {
        let groups = vec![keys.iter().map(|key| (*key).into()).collect()];
        let mut workload = Workload::new(
            groups,
            Mix {
                append: 2,
                get: 1,
                ..Mix::none()
            },
        );
        workload.values = client * 10_000;
        cluster.add_client(workload);
    }
    for turn in 0..30 {
        move_leader(&mut cluster, "a", turn % 3 + 1);
        assert_eq!(leader_at(&mut cluster, "a"), turn % 3 + 1);
        cluster.run_for(ms(50));
    }
    let report = cluster.finish_clean();
    assert!(report.acknowledged > 200, "{report:?}");
}

#[test]
fn restart_of_all_stores_loses_no_writes() {
    for (seed, crash) in [(7, Crash::Power), (8, Crash::Kill)] {
        let mut cluster = started(3, seed);
        for round in 0..5 {
            for number in 0..10 {
                cluster.put(&format!("k{number}"), &format!("{round}.{number}"));
            }
            for store in 1..=3 {
                cluster.crash_store(store, crash);
            }
            for store in 1..=3 {
                cluster.start_store(store);
            }
            for number in 0..10 {
                let expected = format!("{round}.{number}");
                let value = cluster.get(&format!("k{number}"));
                assert_eq!(value.as_deref(), Some(expected.as_bytes()));
            }
        }
        cluster.finish_clean();
    }
}

#[test]
fn lagging_store_catches_up_from_the_log() {
    let mut cluster = started(3, 9);
    let leader = leader_at(&mut cluster, "k");
    let late = leader % 3 + 1;
    cluster.crash_store(late, Crash::Power);
    for number in 0..500 {
        cluster.put(&format!("k{}", number % 50), &format!("value {number}"));
    }
    cluster.start_store(late);
    let caught_up = cluster.run_until(20 * SECOND, |cluster| cluster.why_unconverged().is_none());
    assert!(caught_up, "{:?}", cluster.why_unconverged());
    assert_eq!(
        stored(&cluster, late, "k49").as_deref(),
        Some(&b"value 499"[..])
    );
    cluster.finish_clean();
}

/// Reconnects a lagging store while clients keep writing to its region. Returns how many snapshots
/// the store installs before it catches up, or `None` if it never catches up. `change` is called
/// before the store is reconnected.
fn snapshots_during_writes(
    store: StoreOptions,
    change: impl FnOnce(&mut Cluster, u64),
) -> Option<u64> {
    let mut cluster = started_with(ClusterOptions {
        store,
        ..ClusterOptions::new(3, 11)
    });
    let region = cluster.region_of(b"k").id;
    let leader = leader_at(&mut cluster, "k");
    let away = leader % 3 + 1;
    cluster.network.isolate(away, &[1, 2, 3]);
    let value = "v".repeat(200);
    // Write enough data that the simulated network and workers need a second to transfer it.
    for number in 0..600 {
        cluster.put(&format!("k{number}"), &value);
    }
    cluster.run_for(SECOND);
    change(&mut cluster, away);
    cluster.network.heal();
    let numbers = |cluster: &Cluster, store: u64| {
        let entry = cluster.store(store).entry(region)?;
        Some(entry.view.numbers())
    };
    let until = cluster.now() + 20 * SECOND;
    let mut number = 0;
    while cluster.now() < until {
        number += 1;
        cluster.put(&format!("k{}", number % 600), &value);
        let (here, there) = (numbers(&cluster, leader)?, numbers(&cluster, away)?);
        if there.applied + 10 > here.applied {
            let core = cluster.store(away).core.as_ref()?;
            let installed = core.metrics().snapshots_installed.get();
            cluster.finish_clean();
            return Some(installed);
        }
    }
    None
}

/// Returns options that compact a log once it reaches 1 KiB. Clients write that much in a few
/// milliseconds.
fn small_logs() -> StoreOptions {
    StoreOptions {
        log_gc_size_limit: 1 << 10,
        ..short_logs(100)
    }
}

#[test]
fn follower_catches_up_with_one_snapshot_during_writes() {
    assert_eq!(snapshots_during_writes(small_logs(), |_, _| {}), Some(1));
}

/// The leader retains at most 4 KiB of log for the lagging store. Clients write more than that
/// while the store installs its snapshot.
#[test]
fn follower_cannot_catch_up_if_too_little_log_is_retained() {
    let store = StoreOptions {
        held_log_bytes_max: 4 << 10,
        ..small_logs()
    };
    assert_eq!(snapshots_during_writes(store, |_, _| {}), None);
}

/// When the leader retains entries for a follower that installs a snapshot, all other replicas keep
/// those entries too. The fullest disk therefore limits how much log is retained.
#[test]
fn fullest_disk_limits_the_log_retained_for_a_snapshot() {
    let full = |cluster: &mut Cluster, away: u64| {
        let leader = leader_at(cluster, "k");
        let other = 6 - leader - away;
        let core = cluster.store(other).core.as_ref().expect("it runs");
        core.held_logs().set_free_space(8 << 10);
    };
    assert_eq!(snapshots_during_writes(small_logs(), full), None);
}

#[test]
fn wiped_store_does_not_vote() {
    let mut cluster = started(3, 10);
    move_leader(&mut cluster, "k", 1);
    cluster.network.isolate(3, &[1, 2, 3]);
    // Only stores 1 and 2 hold this write.
    cluster.put("k", "acknowledged");
    cluster.crash_store(2, Crash::Power);
    cluster.wipe_store(2);
    cluster.start_store(2);
    cluster.network.heal();
    cluster.network.isolate(1, &[1, 2, 3]);
    // Store 2 has lost the write. If it voted, store 3 could become leader without the write.
    let region = cluster.region_of(b"k").id;
    let led = cluster.run_until(10 * SECOND, |cluster| {
        [2, 3].iter().any(|store| {
            let entry = cluster.store(*store).entry(region);
            entry.expect("it holds the region").leads()
        })
    });
    assert!(!led, "a store that lost its log has voted");
    cluster.network.heal();
    assert_eq!(cluster.get("k").as_deref(), Some(&b"acknowledged"[..]));
}

/// If the wiped store votes, a write is lost and the checkers detect the loss. This shows that
/// `wiped_store_does_not_vote` can fail.
#[test]
fn wiped_store_that_votes_loses_a_write() {
    let mut cluster = started(3, 10);
    move_leader(&mut cluster, "k", 1);
    cluster.network.isolate(3, &[1, 2, 3]);
    cluster.put("k", "acknowledged");
    cluster.crash_store(2, Crash::Power);
    cluster.wipe_store(2);
    cluster.store_mut(2).options.admitted = true;
    cluster.network.heal();
    cluster.network.isolate(1, &[1, 2, 3]);
    cluster.start_store(2);
    cluster.must(ClientOperation::Get("k".into()));
    cluster.crash_store(1, Crash::Power);
    cluster.wipe_store(1);
    cluster.store_mut(1).options.admitted = true;
    let violations = cluster.finish().expect_err("a write was lost");
    assert!(
        violations
            .iter()
            .any(|v| matches!(v, Violation::History(_))),
        "{violations:?}"
    );
}

#[test]
fn crash_rule_applied_entries_are_synced_on_every_store() {
    for seed in 0..8 {
        let mut cluster: Cluster = started(3, 200 + seed);
        for store in 1..=3 {
            // Make applying much faster than syncing. Without the rule `apply-after-sync`, entries
            // would then be applied before they are synced.
            let disk = &mut cluster.store_mut(store).disk;
            disk.sync = (ms(5), ms(40));
            disk.apply = (ms(0), ms(0));
        }
        for _ in 0..4 {
            let groups = vec![vec!["a".into(), "b".into()]];
            cluster.add_client(Workload::new(
                groups,
                Mix {
                    append: 1,
                    ..Mix::none()
                },
            ));
        }
        for _ in 0..12 {
            cluster.run_for(ms(137));
            for store in 1..=3 {
                cluster.crash_store(store, Crash::Power);
            }
            assert_eq!(cluster.checker.violations(), []);
            for store in 1..=3 {
                cluster.start_store(store);
            }
            cluster.run_for(ms(900));
        }
        cluster.finish_clean();
    }
}

/// An election needs two consecutive syncs. On these disks, the two syncs take longer than an
/// election timeout.
#[test]
fn leaders_are_elected_on_slow_disks() {
    for (seed, sync_ms) in [(1, 300), (2, 300), (3, 1_000), (4, 1_000)] {
        let mut options = ClusterOptions::new(3, seed);
        options.disk.sync = (ms(sync_ms), ms(sync_ms + 50));
        let mut cluster = started_with(options);
        cluster.put("a", "1");
        let region = cluster.region_of(b"a").id;
        let leader = leader_at(&mut cluster, "a");
        cluster.crash_store(leader, Crash::Power);
        let moved = cluster.run_until(30 * SECOND, |cluster| {
            cluster.leader_of(region).is_some_and(|next| next != leader)
        });
        assert!(moved, "seed {seed}: no new leader is elected");
        cluster.start_store(leader);
        cluster.put("a", "2");
        cluster.finish_clean();
    }
}
