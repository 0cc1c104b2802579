//! Reads see every write that was acknowledged before they began. These tests cover lease reads on
//! leaders and ReadIndex reads on replicas, while clocks drift within their bound and the network
//! fails.

use crate::common::{SECOND, get_at, leader_at, move_leader, ms, started, started_with_leases};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_raftstore::{Error, StoreOptions};
use strata_sim::{
    ClientOperation, Cluster, Crash, FaultKind, FilterAction, Mix, RATE_ONE, Scenario, Workload,
};

/// Returns a mix of many reads and few writes.
fn reading() -> Mix {
    Mix {
        get: 10,
        put: 3,
        scan: 2,
        batch_get: 2,
        ..Mix::none()
    }
}

#[test]
fn replica_reads_are_never_stale() {
    let mut served = 0;
    for seed in 0..6 {
        let report = Scenario {
            mix: reading(),
            clients: 6,
            replica_reads: 0.7,
            unreliable: seed % 2 == 1,
            faults: vec![
                FaultKind::Partition,
                FaultKind::Transfer,
                FaultKind::SlowDisk,
            ],
            rounds: 1,
            round: 4 * SECOND,
            ..Scenario::new(seed)
        }
        .run_clean();
        served += report.counters.follower_reads;
    }
    assert!(served >= 100, "only {served} follower reads");
}

#[test]
fn replica_read_waits_until_the_write_is_applied() {
    let mut cluster = started(3, 1);
    let leader = leader_at(&mut cluster, "k");
    let follower = (1..=3)
        .find(|store| *store != leader)
        .expect("three stores");
    cluster.put("k", "first");
    // The follower applies slowly, so its read must wait for the write.
    cluster.store_mut(follower).disk.apply = (ms(400), ms(400));
    cluster.put("k", "second");
    let before = cluster.now();
    let value = get_at(&mut cluster, follower, "k", true);
    assert_eq!(
        value.expect("a replica read").as_deref(),
        Some(&b"second"[..])
    );
    assert!(cluster.now() > before + ms(200), "the read did not wait");
    cluster.finish_clean();
}

#[test]
fn replica_without_a_leader_refuses_reads() {
    let mut cluster = started(3, 2);
    let leader = leader_at(&mut cluster, "k");
    let follower = (1..=3)
        .find(|store| *store != leader)
        .expect("three stores");
    cluster.put("k", "first");
    cluster.network.isolate(follower, &[1, 2, 3]);
    cluster.run_for(2 * SECOND);
    cluster.put("k", "second");
    let refused = get_at(&mut cluster, follower, "k", true);
    assert!(
        matches!(
            refused,
            Err(Error::NotLeader { .. } | Error::DeadlineExceeded)
        ),
        "{refused:?}"
    );
    cluster.finish_clean();
}

/// A follower may apply an entry before the leader does, if the leader's disk is slow.
#[test]
fn lease_read_is_at_least_as_fresh_as_an_earlier_replica_read() {
    leader_is_at_least_as_fresh_as_a_replica(started_with_leases(3, 3));
}

#[test]
fn confirmed_read_is_at_least_as_fresh_as_an_earlier_replica_read() {
    leader_is_at_least_as_fresh_as_a_replica(started(3, 3));
}

fn leader_is_at_least_as_fresh_as_a_replica(mut cluster: Cluster) {
    move_leader(&mut cluster, "k", 1);
    cluster.put("k", "old");
    cluster.run_for(SECOND);
    cluster.store_mut(1).disk.sync = (ms(250), ms(250));
    let region = cluster.region_of(b"k").id;
    let options = strata_sim::CallOptions::default();
    let put = cluster.call(1, region, crate::common::put_body("k", "new"), &options);
    let shown = cluster.run_until(ms(200), |cluster| {
        crate::common::stored(cluster, 2, "k").as_deref() == Some(&b"new"[..])
    });
    assert!(shown, "the followers commit without the leader's disk");
    let replica = get_at(&mut cluster, 2, "k", true).expect("a replica read");
    assert_eq!(replica.as_deref(), Some(&b"new"[..]));
    let leader = get_at(&mut cluster, 1, "k", false).expect("a read on the leader");
    assert_eq!(leader, replica, "the leader's read went back in time");
    cluster.wait_for(put);
}

/// Starts new clients. Each one picks a random store, treats it as the leader, and reads from it.
fn read_everywhere(cluster: &mut Cluster, rng: &mut ChaCha8Rng) {
    for _ in 0..6 {
        let store = rng.random_range(1..=3);
        cluster.execute_at(store, ClientOperation::Get("k".into()), ms(30));
    }
}

#[test]
fn lease_reads_stay_fresh_under_bounded_clock_drift() {
    for seed in 0..12 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut cluster = started_with_leases(3, seed);
        for round in 0..4 {
            let leader = leader_at(&mut cluster, "k");
            let now = cluster.now();
            // The leader's clock runs slow, and the other clocks run fast. Their rates differ by 9
            // %.
            for store in 1..=3 {
                let rate = if store == leader { 955 } else { 1045 };
                cluster
                    .store_mut(store)
                    .clock
                    .set_rate(now, RATE_ONE / 1000 * rate);
            }
            cluster.run_for(SECOND);
            cluster.network.isolate(leader, &[1, 2, 3]);
            let others: Vec<u64> = (1..=3).filter(|store| *store != leader).collect();
            // A stale read is most likely when the new leader accepts its first writes.
            for step in 0..12 {
                let value = format!("{round}.{step}").into();
                let put = ClientOperation::Put("k".into(), value);
                cluster.execute_at(others[step % 2], put, ms(120));
                read_everywhere(&mut cluster, &mut rng);
            }
            cluster.network.heal();
            cluster.run_for(SECOND);
        }
        cluster.finish_clean();
    }
}

/// One follower is cut off from the leader and campaigns. To win, it needs the vote of the other
/// follower, which still receives the leader's messages. Meanwhile, clients read at the leader.
fn read_while_a_follower_is_cut_off(seed: u64, voter_restarts: bool) {
    let mut cluster = started_with_leases(3, seed);
    let region = cluster.region_of(b"k").id;
    for round in 0..6 {
        let leader = leader_at(&mut cluster, "k");
        let (cut_off, voter) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        cluster.put("k", &format!("{round}"));
        cluster.run_for(ms(700));
        cluster.network.cut_both(leader, cut_off);
        for step in 0..400 {
            // Write nothing until the cut-off follower becomes leader. A write would leave that
            // follower's log out of date, and it could not win the election.
            let entry = cluster.store(cut_off).entry(region);
            if entry.expect("it holds the region").leads() {
                let put = ClientOperation::Put("k".into(), format!("{round}.{step}").into());
                cluster.execute_at(cut_off, put, ms(50));
            }
            cluster.execute_at(leader, ClientOperation::Get("k".into()), ms(5));
            if voter_restarts && step % 25 == 10 {
                cluster.crash_store(voter, Crash::Power);
                cluster.start_store(voter);
            }
        }
        cluster.network.heal();
        cluster.run_for(SECOND);
    }
    cluster.finish_clean();
}

/// A voter that still receives the leader's messages refuses to vote while that leader may hold a
/// lease.
#[test]
fn lease_reads_stay_fresh_while_a_follower_is_cut_off() {
    for seed in 0..8 {
        read_while_a_follower_is_cut_off(seed, false);
    }
}

/// A voter that has just restarted does not know whether it recently acknowledged a leader. It must
/// therefore assume that a leader may still hold a lease.
#[test]
fn lease_reads_stay_fresh_while_a_voter_restarts() {
    for seed in 0..12 {
        read_while_a_follower_is_cut_off(seed, true);
    }
}

#[test]
fn lease_reads_stay_fresh_while_processes_pause() {
    let (mut served, mut faults) = (0, 0);
    for seed in 0..6 {
        let report = Scenario {
            stores: 3,
            store: StoreOptions {
                lease_reads: true,
                ..StoreOptions::default()
            },
            mix: reading(),
            clients: 6,
            faults: vec![
                FaultKind::Pause,
                FaultKind::Drift,
                FaultKind::IsolateLeader,
                FaultKind::Partition,
            ],
            rounds: 1,
            round: 4 * SECOND,
            ..Scenario::new(seed)
        }
        .run_clean();
        served += report.counters.lease_reads;
        faults += report.counters.faults;
    }
    assert!(served >= 100, "only {served} lease reads");
    assert!(faults >= 6, "only {faults} faults");
}

#[test]
fn old_leader_serves_no_stale_read_after_a_transfer() {
    for seed in 0..8 {
        let mut cluster = started_with_leases(3, seed);
        move_leader(&mut cluster, "k", 1);
        cluster.put("k", "old");
        cluster.run_for(SECOND);
        // Drop all messages to the old leader, so that it never learns of the new leader. The old
        // leader's lease was renewed recently, and would outlast the transfer. The transfer must
        // therefore invalidate the lease.
        let cut_off = cluster.network.add_filter(|envelope| {
            if envelope.to == 1 {
                FilterAction::Drop
            } else {
                FilterAction::Pass
            }
        });
        let region = cluster.region_of(b"k").id;
        let body = strata_raftstore::RequestBody::TransferLeader { to_store_id: 2 };
        cluster.call(1, region, body, &strata_sim::CallOptions::default());
        let moved = cluster.run_until(2 * SECOND, |c| {
            let entry = c.store(2).entry(region);
            entry.expect("it holds the region").leads()
        });
        assert!(moved, "seed {seed}: store 2 does not take over");
        let put = ClientOperation::Put("k".into(), "new".into());
        cluster.execute_at(2, put, ms(50)).expect("store 2 leads");
        let read = cluster.execute_at(1, ClientOperation::Get("k".into()), ms(300));
        if let Some(strata_raftstore::RegionResponse::Value(value)) = read {
            assert_eq!(
                value.as_deref(),
                Some(&b"new"[..]),
                "seed {seed}: a stale read"
            );
        }
        cluster.network.remove_filter(cut_off);
        cluster.finish_clean();
    }
}

/// Within one region, write batches and scans are both atomic.
#[test]
fn scans_never_see_a_partial_batch() {
    for seed in 0..4 {
        let mut cluster = started(3, seed);
        let keys: Vec<bytes::Bytes> = (0..5).map(|key| format!("b{key}").into()).collect();
        for client in 0..3u64 {
            let mix = Mix {
                batch_put: 1,
                ..Mix::none()
            };
            let mut workload = Workload::new(vec![keys.clone()], mix);
            workload.values = client * 1_000;
            // Every batch writes all keys, so a non-atomic scan would return values from two
            // batches.
            workload.whole_batches = true;
            cluster.add_client(workload);
        }
        cluster.start_faults(strata_sim::Faults::new(
            &[FaultKind::Transfer, FaultKind::SlowDisk],
            (ms(100), ms(400)),
        ));
        for _ in 0..200 {
            let scan = ClientOperation::Scan {
                start: "b".into(),
                end: "c".into(),
                limit: 100,
                reverse: false,
            };
            let response = cluster.must(scan);
            let strata_raftstore::RegionResponse::Pairs(pairs) = response else {
                panic!("unexpected response to a scan: {response:?}");
            };
            let whole = pairs.windows(2).all(|two| two[0].1 == two[1].1);
            assert!(
                whole && matches!(pairs.len(), 0 | 5),
                "seed {seed}: torn batch {pairs:?}"
            );
        }
        cluster.finish_clean();
    }
}
