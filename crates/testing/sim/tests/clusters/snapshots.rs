//! Logs are compacted, and lagging stores catch up from snapshots.
//!
//! The scenarios come from TinyKV project 2C and MIT 6.824 lab 3B.

use std::ops::ControlFlow;
use std::time::Duration;

use crate::common::{
    SECOND, leader_at, ms, random_keys, short_logs, started_with, stored, truncated,
};
use crate::runners::{run_clerks_with_short_logs, run_clients_with_short_logs};
use bytes::Bytes;
use strata_proto::raft_serverpb::PeerState;
use strata_raftstore::StoreOptions;
use strata_sim::{ClientId, ClientOperation, Cluster, ClusterOptions, Crash, FaultKind};
use strata_storage::snapshot::Origin;
use strata_storage::{Cf, Direction, ReadView, keys};

/// Encoded size above which a log is compacted, as in the 6.824 lab.
const LOG_BYTES_MAX: u64 = 1_000;

/// Maximum size of a snapshot that holds one short key, as in the 6.824 lab.
const SNAPSHOT_BYTES_MAX: u64 = 500;

/// Starts a cluster whose logs are compacted at [`LOG_BYTES_MAX`].
fn small_logs(seed: u64) -> Cluster {
    started_with(ClusterOptions {
        store: StoreOptions {
            log_gc_size_limit: LOG_BYTES_MAX,
            ..short_logs(1_000)
        },
        ..ClusterOptions::new(3, seed)
    })
}

/// Returns the encoded size of a region's log entries on a store.
fn log_bytes(cluster: &Cluster, store: u64, region: u64) -> u64 {
    let (start, end) = keys::raft_log_range(region);
    let mut bytes = 0;
    let mut visit = |_: &[u8], value: &[u8]| {
        bytes += value.len() as u64;
        ControlFlow::Continue(())
    };
    let raft = &cluster.store(store).engines.raft;
    raft.scan(
        Cf::RaftLog,
        &start,
        Some(&end),
        Direction::Forward,
        &mut visit,
    )
    .unwrap();
    bytes
}

fn assert_log_is_short(cluster: &Cluster, store: u64, region: u64) {
    let bytes = log_bytes(cluster, store, region);
    assert!(
        bytes <= 8 * LOG_BYTES_MAX,
        "store {store}: the log has {bytes} bytes"
    );
}

/// Runs the cluster until a clerk has finished its operations.
fn finish_orders(cluster: &mut Cluster, clerk: ClientId) {
    let done = cluster.run_until(30 * SECOND, |cluster| cluster.has_finished(clerk));
    assert!(done, "clerk {clerk} is not done\n{}", cluster.trace);
}

fn put(cluster: &mut Cluster, clerk: ClientId, key: &str, value: &str) {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    cluster.order(clerk, ClientOperation::Put(key, value));
    finish_orders(cluster, clerk);
}

/// Followers must compact their logs as leaders do, and delete the compacted entries from their
/// engines. TinyKV's documentation calls a failure to do so "logs were not trimmed".
#[test]
fn followers_logs_are_trimmed_like_the_leaders_log() {
    let mut cluster = started_with(ClusterOptions {
        store: short_logs(20),
        ..ClusterOptions::new(3, 7)
    });
    let region = cluster.region_of(b"k").id;
    for number in 0..200 {
        cluster.put("k", &number.to_string());
    }
    cluster.run_for(SECOND);
    let held = |cluster: &strata_sim::Cluster, store: u64| {
        let (start, end) = keys::raft_log_range(region);
        let mut count = 0;
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            std::ops::ControlFlow::Continue(())
        };
        let raft = &cluster.store(store).engines.raft;
        raft.scan(
            Cf::RaftLog,
            &start,
            Some(&end),
            Direction::Forward,
            &mut visit,
        )
        .unwrap();
        count
    };
    for store in 1..=3 {
        let first = truncated(&cluster, store, region);
        assert!(first > 150, "store {store} is truncated at {first}");
        let entries = held(&cluster, store);
        assert!(entries <= 21, "store {store} holds {entries} entries");
    }
    cluster.run_for(ms(100));
    cluster.finish_clean();
}

#[test]
fn lagging_follower_catches_up_from_one_snapshot() {
    let mut cluster = started_with(ClusterOptions {
        store: short_logs(10),
        ..ClusterOptions::new(3, 1)
    });
    let region = cluster.region_of(b"k1").id;
    cluster.put("k1", "v1");
    cluster.put("k2", "v2");
    let leader = leader_at(&mut cluster, "k1");
    let away = (1..=3).find(|store| *store != leader).unwrap();
    let others: Vec<u64> = (1..=3).filter(|store| *store != away).collect();
    assert!(cluster.run_until(5 * SECOND, |cluster| {
        stored(cluster, away, "k2").as_deref() == Some(&b"v2"[..])
    }));
    let before = truncated(&cluster, away, region);

    cluster.network.partition(&[&others, &[away]]);
    for number in 100..115 {
        cluster.put(&format!("k{number}"), &format!("v{number}"));
    }
    cluster.must(strata_sim::ClientOperation::Delete(Bytes::from_static(
        b"k2",
    )));
    // Once the follower has been silent for two election timeouts, the leader stops retaining log
    // entries for it.
    cluster.run_for(2 * SECOND);
    assert_eq!(stored(&cluster, away, "k114"), None);
    let compacted = truncated(&cluster, leader, region);
    assert!(compacted >= before + 15, "{before} -> {compacted}");

    cluster.network.heal();
    let whole = cluster.run_until(10 * SECOND, |cluster| {
        stored(cluster, away, "k114").as_deref() == Some(&b"v114"[..])
    });
    assert!(whole, "store {away} got no snapshot\n{}", cluster.trace);
    assert_eq!(stored(&cluster, away, "k2"), None, "was deleted meanwhile");
    assert_eq!(stored(&cluster, away, "k1").as_deref(), Some(&b"v1"[..]));
    assert!(truncated(&cluster, away, region) >= compacted);

    // A power cut right after the install does not lose the data.
    cluster.crash_store(away, Crash::Power);
    cluster.start_store(away);
    cluster.put("k200", "v200");
    let caught_up = cluster.run_until(10 * SECOND, |cluster| {
        stored(cluster, away, "k200").is_some()
    });
    assert!(caught_up, "store {away} does not follow after its restart");
    let report = cluster.finish_clean();
    assert!(report.snapshots > 0);
}

/// While the third store is cut off, the leader needs a lagging follower for its quorum. The
/// entries that this follower lacks are already compacted, so nothing commits until it has
/// installed a snapshot.
#[test]
fn install_snapshot_rpc_restores_the_quorum() {
    let mut cluster = small_logs(51);
    let region = cluster.region_of(b"k").id;
    let clerk = cluster.add_clerk(None);
    put(&mut cluster, clerk, "ka", "A");
    let leader = leader_at(&mut cluster, "k");
    let followers: Vec<u64> = (1..=3).filter(|store| *store != leader).collect();
    let (lagging, other) = (followers[0], followers[1]);
    let reached = cluster.run_until(5 * SECOND, |cluster| {
        stored(cluster, lagging, "ka").is_some()
    });
    assert!(reached, "store {lagging} does not follow");

    cluster.network.partition(&[&[leader, other], &[lagging]]);
    // The leader retains the log for the lagging follower until that follower has been silent for
    // two election timeouts.
    cluster.run_for(2 * SECOND);
    for number in 0..50 {
        put(
            &mut cluster,
            clerk,
            &format!("k{number}"),
            &number.to_string(),
        );
    }
    put(&mut cluster, clerk, "kb", "B");
    cluster.run_for(SECOND);
    let last = cluster.last_index(lagging, region);
    let compacted = truncated(&cluster, leader, region);
    assert!(
        compacted > last,
        "compacted up to {compacted}, store {lagging} ends at {last}"
    );
    for store in [leader, other] {
        assert_log_is_short(&cluster, store, region);
    }

    cluster.network.heal();
    cluster.network.partition(&[&[leader, lagging], &[other]]);
    put(&mut cluster, clerk, "kc", "C");
    put(&mut cluster, clerk, "kd", "D");
    let begins = truncated(&cluster, lagging, region);
    assert!(
        begins >= compacted,
        "store {lagging} begins at {begins}, the others had compacted up to {compacted}"
    );
    for (key, value) in [("ka", "A"), ("kb", "B"), ("k1", "1"), ("k49", "49")] {
        let found = stored(&cluster, lagging, key);
        assert_eq!(found.as_deref(), Some(value.as_bytes()), "{key}");
    }

    cluster.network.heal();
    put(&mut cluster, clerk, "ke", "E");
    for (key, value) in [("kc", "C"), ("ke", "E"), ("k1", "1")] {
        assert_eq!(cluster.get(key).as_deref(), Some(value.as_bytes()), "{key}");
    }
    let report = cluster.finish_clean();
    assert!(report.snapshots > 0);
}

/// The size of a snapshot depends only on its data, which here is one key and one session. It does
/// not grow with the number of writes.
#[test]
fn snapshot_size_is_reasonable_after_many_overwrites() {
    let mut cluster = small_logs(52);
    let region = cluster.region_of(b"k").id;
    let clerk = cluster.add_clerk(None);
    for phase in 0..4 {
        let leader = leader_at(&mut cluster, "k");
        let away = leader % 3 + 1;
        cluster.network.isolate(away, &[1, 2, 3]);
        cluster.run_for(2 * SECOND);
        for _ in 0..50 {
            put(&mut cluster, clerk, "k", "0");
            put(&mut cluster, clerk, "k", "1");
        }
        cluster.run_for(SECOND);
        let leader = leader_at(&mut cluster, "k");
        let compacted = truncated(&cluster, leader, region);
        cluster.network.heal();
        let whole = cluster.run_until(10 * SECOND, |cluster| {
            truncated(cluster, away, region) >= compacted
        });
        assert!(whole, "phase {phase}: store {away} got no snapshot");
        // Wait for the follower to catch up. Until it has, the leader retains the log entries after
        // the snapshot's index.
        cluster.run_for(5 * SECOND);
        for store in 1..=3 {
            assert_log_is_short(&cluster, store, region);
        }
        let core = cluster.store(leader).core.as_ref().expect("it is up");
        let sizes: Vec<u64> = core
            .snapshots()
            .list()
            .into_iter()
            .filter(|info| info.key.region_id == region && info.key.origin == Origin::Generated)
            .map(|info| info.bytes)
            .collect();
        println!("phase {phase}: snapshots of {sizes:?} bytes");
        assert!(!sizes.is_empty(), "store {leader} generated no snapshot");
        assert!(
            sizes.iter().all(|size| *size <= SNAPSHOT_BYTES_MAX),
            "phase {phase}: snapshots of {sizes:?} bytes"
        );
    }
    assert_eq!(cluster.get("k").as_deref(), Some(&b"1"[..]));
    let report = cluster.finish_clean();
    assert!(report.snapshots >= 4);
}

/// A follower loses power during a snapshot install, at a slightly later point in each run.
#[test]
fn crash_rule_snapshot_install_survives_a_power_cut_in_any_phase() {
    let mut installed = 0;
    for step in 0..60u64 {
        let mut cluster = started_with(ClusterOptions {
            store: short_logs(10),
            ..ClusterOptions::new(3, 100 + step)
        });
        let leader = leader_at(&mut cluster, "k");
        let away = (1..=3).find(|store| *store != leader).unwrap();
        let others: Vec<u64> = (1..=3).filter(|store| *store != away).collect();
        cluster.network.partition(&[&others, &[away]]);
        for number in 0..15 {
            cluster.put("k", &number.to_string());
            cluster.put(&format!("k{number}"), "v");
        }
        cluster.run_for(2 * SECOND);
        cluster.network.heal();
        // Wait for the snapshot install to begin, which takes a few tens of milliseconds after the
        // first heartbeat.
        let region = cluster.region_of(b"k").id;
        cluster.run_until(10 * SECOND, |cluster| {
            let kv = &cluster.store(away).engines.kv;
            let state = strata_storage::read_region_state(kv, region).unwrap();
            state.is_some_and(|state| state.state() == PeerState::Applying)
        });
        cluster.run_for(Duration::from_micros(step * 150));
        cluster.crash_store(away, Crash::Power);
        cluster.run_for(ms(200));
        cluster.start_store(away);
        let whole = cluster.run_until(20 * SECOND, |cluster| {
            stored(cluster, away, "k14").is_some()
        });
        assert!(whole, "step {step}: no data after the restart");
        installed += cluster.finish_clean().snapshots;
    }
    assert!(installed >= 60, "{installed} installs in 60 runs");
}

#[test]
fn stores_with_short_logs_recover_with_one_client() {
    run_clients_with_short_logs(2, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn stores_with_short_logs_recover_with_many_clients() {
    run_clients_with_short_logs(3, |scenario| {
        scenario.clients = 20;
        scenario.crashes = true;
    });
}

#[test]
fn compaction_loses_no_writes_on_an_unreliable_network() {
    run_clients_with_short_logs(4, |scenario| scenario.unreliable = true);
}

#[test]
fn stores_with_short_logs_recover_on_an_unreliable_network() {
    run_clients_with_short_logs(5, |scenario| {
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn stores_recover_despite_concurrent_partitions_and_unreliable_links() {
    // Whether a run needs a snapshot depends on which stores are down, and when.
    let needs_snapshot = (142..152).any(|seed| {
        let report = run_clients_with_short_logs(seed, |scenario| {
            scenario.unreliable = true;
            scenario.crashes = true;
            scenario.partitions = true;
        });
        report.snapshots > 0
    });
    assert!(needs_snapshot, "no store needed a snapshot");
}

#[test]
fn one_client_appends_exactly_once_across_restarts_and_snapshots() {
    run_clerks_with_short_logs(53, |scenario| scenario.clients = 1);
}

#[test]
fn many_clients_append_exactly_once_across_restarts_and_snapshots() {
    run_clerks_with_short_logs(54, |scenario| scenario.clients = 12);
}

#[test]
fn clerks_append_exactly_once_with_snapshots_and_unreliable_links() {
    run_clerks_with_short_logs(155, |scenario| {
        scenario.crashes = false;
        scenario.unreliable = true;
    });
}

#[test]
fn clerks_append_exactly_once_with_restarts_and_unreliable_links() {
    run_clerks_with_short_logs(56, |scenario| scenario.unreliable = true);
}

#[test]
fn clerks_append_exactly_once_with_partitions_and_unreliable_links() {
    run_clerks_with_short_logs(57, |scenario| {
        scenario.unreliable = true;
        scenario.partitions = true;
    });
}

/// The history of fifteen clerks on shared keys is linearizable.
#[test]
fn random_keys_survive_restarts_partitions_and_unreliable_links() {
    run_clerks_with_short_logs(58, |scenario| {
        scenario.mix = random_keys();
        scenario.clients = 15;
        scenario.stores = 7;
        scenario.unreliable = true;
        scenario.partitions = true;
        scenario.faults.push(FaultKind::Transfer);
        scenario.faults.push(FaultKind::IsolateLeader);
    });
}

/// The leader retains its log while a follower recovers from a snapshot, and that follower then
/// becomes leader. The new leader's own log is too short to need compaction, but it must still
/// compact the long logs of the other replicas.
#[test]
fn leader_that_started_from_a_snapshot_compacts_the_longer_logs_of_its_followers() {
    lead_after_a_snapshot(|_| {});
}

#[test]
fn leader_that_restarted_after_a_snapshot_compacts_the_longer_logs_of_its_followers() {
    lead_after_a_snapshot(|cluster| {
        cluster.crash_store(3, Crash::Kill);
        cluster.start_store(3);
        cluster.run_for(SECOND);
    });
}

fn lead_after_a_snapshot(before_leading: fn(&mut Cluster)) {
    let mut cluster = started_with(ClusterOptions {
        store: StoreOptions {
            log_gc_threshold: 20,
            log_gc_tick_interval: 5 * SECOND,
            ..short_logs(20)
        },
        ..ClusterOptions::new(3, 1)
    });
    let region = cluster.region_of(b"k").id;
    crate::common::move_leader(&mut cluster, "k", 1);
    cluster.crash_store(3, Crash::Power);
    let write = |cluster: &mut Cluster| (0..150).for_each(|n| cluster.put("k", &n.to_string()));
    write(&mut cluster);
    assert!(cluster.run_until(10 * SECOND, |cluster| truncated(cluster, 1, region) > 100));
    write(&mut cluster);
    cluster.start_store(3);
    assert!(cluster.run_until(3 * SECOND, |cluster| cluster.why_unconverged().is_none()));
    before_leading(&mut cluster);
    crate::common::move_leader(&mut cluster, "k", 3);
    let lead = truncated(&cluster, 3, region) - truncated(&cluster, 2, region);
    assert!(lead > 100, "store 2 holds only {lead} more entries");
    cluster.finish_clean();
}
