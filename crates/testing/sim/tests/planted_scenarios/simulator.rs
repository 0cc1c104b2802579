//! Faults that are planted in the simulator itself. The standard checkers must detect each of them.

use strata_planted_faults::{Fault, plant};
use strata_proto::raft_serverpb::PeerState;
use strata_raftstore::{PeerChange, PeerChangeKind, StoreOptions};
use strata_sim::{
    ClientOperation, Cluster, ClusterOptions, Crash, FaultKind, Mix, Planted, RATE_ONE, Scenario,
    Violation,
};

use crate::common::peers::{change_peers, replace_for, settle};
use crate::common::{
    self, SECOND, leader_at, move_leader, ms, random_keys, short_logs, started, started_with,
};

/// Returns the first seed that produces a violation matching `expected`.
fn found(
    run: impl Fn(u64) -> Cluster,
    expected: impl Fn(&Violation) -> bool,
) -> Result<u64, Vec<String>> {
    let mut others = Vec::new();
    for seed in 0..60 {
        let mut cluster = run(seed);
        match cluster.finish() {
            Ok(_) => {}
            Err(violations) => match violations.iter().find(|violation| expected(violation)) {
                Some(violation) => {
                    println!("found at seed {seed}: {violation}");
                    return Ok(seed);
                }
                None => others.extend(violations.iter().map(|v| v.to_string())),
            },
        }
    }
    Err(others)
}

/// Writes are acknowledged before they are synced, because the disks ignore syncs.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_writes() {
    let run = |seed| {
        let mut cluster = started(3, seed);
        cluster.planted.lying_disks = true;
        for number in 0..20 {
            cluster.put(&format!("k{number}"), "acknowledged");
        }
        for store in 1..=3 {
            cluster.crash_store(store, Crash::Power);
        }
        cluster
    };
    let expected = |violation: &Violation| {
        matches!(
            violation,
            Violation::AcknowledgedWriteLost { .. } | Violation::History(_)
        )
    };
    found(run, expected).expect("lost writes were not found");
}

/// One follower skips the commands of one entry.
#[test]
fn planted_fault_stepped_cluster_harness_finds_skipped_command() {
    let run = |seed| {
        let scenario = Scenario {
            stores: 3,
            mix: Mix {
                append: 2,
                get: 1,
                ..Mix::none()
            },
            rounds: 1,
            round: SECOND,
            ..Scenario::new(seed)
        };
        let mut cluster = scenario.run_rounds();
        cluster.planted = Planted {
            skip_apply: Some((2, 5)),
            ..Planted::default()
        };
        for number in 0..10 {
            cluster.must(ClientOperation::Append(
                "k".into(),
                format!("{number};").into(),
            ));
        }
        assert_eq!(cluster.planted, Planted::default(), "nothing was skipped");
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::ReplicasDiffer { .. });
    found(run, expected).expect("a replica that differs was not found");
}

/// A leader serves reads under its lease while its clock is far slower than the allowed drift.
#[test]
fn planted_fault_stepped_cluster_harness_finds_excess_clock_drift() {
    let run = |seed| {
        let mut cluster = common::started_with_leases(3, seed);
        move_leader(&mut cluster, "k", 1);
        cluster.put("k", "old");
        // Wait for a round of heartbeats, which starts the lease.
        cluster.run_for(ms(500));
        let now = cluster.now();
        cluster.store_mut(1).clock.set_rate(now, RATE_ONE / 20);
        // The leader, whose clock is slow, is cut off. The other stores elect a new leader, which
        // accepts a write.
        cluster.run_for(ms(60));
        cluster.network.isolate(1, &[1, 2, 3]);
        cluster.run_for(2 * SECOND);
        cluster.put("k", "new");
        cluster.must(ClientOperation::Get("k".into()));
        let _ = read_at_1(&mut cluster);
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::History(_));
    found(run, expected).expect("a stale read was not found");
}

/// Reads through a client that assumes store 1 is the leader, so that the history records the
/// response.
fn read_at_1(cluster: &mut Cluster) -> bool {
    cluster
        .execute_at(1, ClientOperation::Get("k".into()), SECOND)
        .is_some()
}

/// Runs a clerk workload with short logs and power cuts. Because the logs are short, lagging stores
/// need snapshots. After each power cut, the restarted stores must read their logs.
fn run_short_logs(seed: u64, planted: Planted) -> Cluster {
    let scenario = Scenario {
        stores: 3,
        clerks: true,
        mix: random_keys(),
        faults: vec![FaultKind::PowerCut],
        rounds: 2,
        store: short_logs(5),
        ..Scenario::new(seed)
    };
    scenario.run_rounds_with(|cluster| {
        cluster.planted = planted;
        cluster.run_for(4 * SECOND);
    })
}

/// Runs a scenario in which peers are removed and re-added through snapshots, and stores lose
/// power. Disk reads are slow, so replica reads stay pending for a long time.
fn run_membership_changes(seed: u64, planted: Planted) -> Cluster {
    let scenario = Scenario {
        mix: Mix {
            get: 3,
            put: 1,
            ..Mix::none()
        },
        replica_reads: 0.8,
        faults: vec![FaultKind::PowerCut],
        rounds: 2,
        store: StoreOptions {
            peer_stale_time: SECOND,
            ..short_logs(5)
        },
        ..Scenario::new(seed)
    };
    let mut new_ids = 1_000_000;
    let mut cluster = scenario.run_rounds_with(|cluster| {
        cluster.planted = planted;
        cluster.options.membership_changes = true;
        for store in cluster.store_ids() {
            cluster.store_mut(store).disk.read = (ms(0), ms(300));
        }
        replace_for(cluster, 24, &mut new_ids);
    });
    settle(&mut cluster, &mut new_ids);
    cluster
}

/// A snapshot is installed without its sessions, so that a write may be executed twice.
#[test]
fn planted_fault_stepped_cluster_harness_finds_lost_sessions() {
    let planted = Planted {
        no_sessions_installed: true,
        ..Planted::default()
    };
    let expected = |violation: &Violation| {
        matches!(
            violation,
            Violation::ReplicasDiffer { .. } | Violation::History(_)
        )
    };
    found(|seed| run_short_logs(seed, planted), expected).expect("lost sessions were not found");
}

/// Log entries are deleted before the truncated index is durable.
#[test]
fn planted_fault_stepped_cluster_harness_finds_early_log_deletion() {
    let planted = Planted {
        early_log_deletion: true,
        ..Planted::default()
    };
    let expected = |violation: &Violation| matches!(violation, Violation::StoreStopped { .. });
    found(|seed| run_short_logs(seed, planted), expected).expect("a torn log was not found");
}

/// A read is served from a range that was cleared after the read arrived.
#[test]
fn planted_fault_stepped_cluster_harness_finds_read_of_cleared_data() {
    let planted = Planted {
        reads_of_discarded_data: true,
        ..Planted::default()
    };
    let expected = |violation: &Violation| matches!(violation, Violation::History(_));
    found(|seed| run_membership_changes(seed, planted), expected)
        .expect("a read of cleared data was not found");
}

/// A membership change is acknowledged and acted on before its commit index is synced.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_conf_change() {
    let _planting = plant(Some(Fault::ConfChangeNotSynced));
    let expected =
        |violation: &Violation| matches!(violation, Violation::MembershipTakenBack { .. });
    found(
        |seed| run_membership_changes(seed, Planted::default()),
        expected,
    )
    .expect("an unsynced change of peers was not found");
}

/// A snapshot install clears the log before its `Applying` state is synced, and the store loses
/// power soon afterwards.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_install() {
    let run = |seed| {
        let mut cluster = started_with(ClusterOptions {
            store: short_logs(10),
            ..ClusterOptions::new(3, seed)
        });
        cluster.planted.unsynced_state = Some(PeerState::Applying);
        let leader = leader_at(&mut cluster, "k");
        let away = leader % 3 + 1;
        cluster.network.isolate(away, &[1, 2, 3]);
        for number in 0..30 {
            cluster.put("k", &number.to_string());
        }
        cluster.run_for(2 * SECOND);
        cluster.network.heal();
        let region = cluster.region_of(b"k").id;
        let begun = cluster.run_until(10 * SECOND, |cluster| {
            let kv = &cluster.store(away).engines.kv;
            let state = strata_storage::read_region_state(kv, region).unwrap();
            state.is_some_and(|state| state.state() == PeerState::Applying)
        });
        assert!(begun, "seed {seed}: store {away} needs no snapshot");
        cluster.run_for(std::time::Duration::from_micros(seed * 500));
        cluster.crash_store(away, Crash::Power);
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::StoreStopped { .. });
    found(run, expected).expect("an unsynced start of an install was not found");
}

/// A peer's log is deleted before its tombstone is synced, and the store loses power soon after.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_tombstone() {
    let run = |seed| {
        let mut cluster = started_with(ClusterOptions {
            membership_changes: true,
            ..ClusterOptions::new(3, seed)
        });
        cluster.planted.unsynced_state = Some(PeerState::Tombstone);
        cluster.put("k", "v");
        let leader = leader_at(&mut cluster, "k");
        let region = cluster.region_of(b"k").clone();
        let mut followers = region.peers.iter().filter(|peer| peer.store_id != leader);
        let peer = *followers.next().expect("three peers");
        let kind = PeerChangeKind::Remove;
        let changes = vec![PeerChange { kind, peer }];
        assert!(change_peers(&mut cluster, leader, region.id, changes));
        let gone = cluster.run_until(10 * SECOND, |cluster| {
            let raft = &cluster.store(peer.store_id).engines.raft;
            let state = strata_storage::read_raft_state(raft, region.id);
            state.unwrap().is_none()
        });
        assert!(gone, "seed {seed}: the log stays");
        cluster.crash_store(peer.store_id, Crash::Power);
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::StoreStopped { .. });
    found(run, expected).expect("an unsynced tombstone was not found");
}

/// The same scenarios are clean without a planted fault.
#[test]
fn scenarios_have_no_violations_without_planted_faults() {
    let mut cluster = started(3, 5);
    move_leader(&mut cluster, "k", 1);
    cluster.put("k", "old");
    cluster.run_for(ms(60));
    cluster.network.isolate(1, &[1, 2, 3]);
    cluster.run_for(2 * SECOND);
    cluster.put("k", "new");
    let _ = read_at_1(&mut cluster);
    for store in 1..=3 {
        cluster.crash_store(store, Crash::Power);
    }
    cluster.strike(FaultKind::Weather);
    let leader = {
        cluster.heal();
        leader_at(&mut cluster, "k")
    };
    assert!((1..=3).contains(&leader));
    cluster.finish_clean();
    for seed in 0..5 {
        run_short_logs(seed, Planted::default()).finish_clean();
        run_membership_changes(seed, Planted::default()).finish_clean();
    }
}
