//! Values expire by the region clock, which advances only through log entries. A value therefore
//! expires at the same log position on every replica, and never reappears.

use crate::common::{SECOND, get_at, leader_at, move_leader, ms, started_with};
use bytes::Bytes;
use strata_proto::stratapb::RawSpace;
use strata_raftstore::{ReadCommand, RegionResponse, RequestBody};
use strata_sim::{AttemptResult, CallOptions, ClientOperation, Cluster, ClusterOptions, Crash};

/// Starts a cluster whose wall clocks agree until the test steps them.
fn with_equal_clocks(stores: u64, seed: u64) -> Cluster {
    let options = ClusterOptions {
        wall_spread_ms: 0,
        ..ClusterOptions::new(stores, seed)
    };
    started_with(options)
}

fn put_expiring(cluster: &mut Cluster, key: &str, value: &str, seconds: u64) {
    let key = key.to_owned().into();
    cluster.must(ClientOperation::PutExpiring(
        key,
        value.to_owned().into(),
        seconds,
    ));
}

fn held(value: &str) -> Option<Bytes> {
    Some(value.to_owned().into())
}

fn region_clock(cluster: &Cluster, store: u64, key: &str) -> u64 {
    let region = cluster.region_of(key.as_bytes()).id;
    let entry = cluster.store(store).entry(region);
    entry.expect("it holds the region").view.numbers().clock_ms
}

fn checksum_at(cluster: &mut Cluster, store: u64, key: &str) -> (u64, u64) {
    let region = cluster.region_of(key.as_bytes()).id;
    let command = ReadCommand::Checksum {
        space: RawSpace::RawV1,
        ranges: vec![(Bytes::new(), Bytes::new())],
    };
    let options = CallOptions {
        replica_read: true,
        ..CallOptions::default()
    };
    let call = cluster.call(store, region, RequestBody::Read(command), &options);
    match cluster.wait_for(call) {
        AttemptResult::Responded(RegionResponse::Checksum { crc64, pairs, .. }) => (crc64, pairs),
        other => panic!("checksum at store {store}: {other:?}"),
    }
}

#[test]
fn ttl_expires_by_the_region_clock() {
    let mut cluster = with_equal_clocks(3, 1);
    let leader = leader_at(&mut cluster, "k");
    put_expiring(&mut cluster, "k", "short", 3);
    cluster.run_for(2 * SECOND);
    assert_eq!(get_at(&mut cluster, leader, "k", false), Ok(held("short")));

    // The wall clock passes the expiry time. The region clock advances only through log entries, so
    // it stands still until a read at the leader appends an entry.
    let before = region_clock(&cluster, leader, "k");
    cluster.run_for(2 * SECOND);
    assert_eq!(region_clock(&cluster, leader, "k"), before);
    assert_eq!(get_at(&mut cluster, leader, "k", false), Ok(None));
    assert!(region_clock(&cluster, leader, "k") >= before + 3_000);
    cluster.finish_clean();
}

#[test]
fn compare_and_swap_checks_ttl_against_the_region_clock() {
    let mut cluster = with_equal_clocks(3, 2);
    put_expiring(&mut cluster, "k", "short", 1);
    cluster.run_for(2 * SECOND);
    // The log entry of the compare-and-swap advances the region clock before the comparison, so the
    // key has expired by then.
    let swap = ClientOperation::CompareAndSwap {
        key: "k".into(),
        expected: None,
        new: Some("new".into()),
    };
    let response = cluster.must(swap);
    let RegionResponse::Written(outcomes) = response else {
        panic!("unexpected response to a swap: {response:?}")
    };
    assert_eq!(
        outcomes,
        [strata_raftstore::CommandOutcome::CompareAndSwap {
            succeeded: true,
            previous: None
        }]
    );
    cluster.finish_clean();
}

#[test]
fn ttl_expiry_is_the_same_on_every_replica() {
    let mut cluster = with_equal_clocks(3, 3);
    // The wall clocks differ by 80 s, but all replicas share the region clock.
    for (store, by) in [(1, -40_000), (3, 40_000)] {
        cluster.store_mut(store).clock.step_wall(by);
    }
    for number in 0..10 {
        put_expiring(&mut cluster, &format!("k{number}"), "short", 1 + number % 3);
    }
    cluster.put("k-stays", "long");
    let converged = cluster.run_until(5 * SECOND, |cluster| cluster.why_unconverged().is_none());
    assert!(converged, "{:?}", cluster.why_unconverged());
    let sums: Vec<_> = (1..=3)
        .map(|store| checksum_at(&mut cluster, store, "k"))
        .collect();
    assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");

    let leader = leader_at(&mut cluster, "k");
    cluster.run_for(5 * SECOND);
    assert_eq!(get_at(&mut cluster, leader, "k0", false), Ok(None));
    let converged = cluster.run_until(5 * SECOND, |cluster| cluster.why_unconverged().is_none());
    assert!(converged, "{:?}", cluster.why_unconverged());
    for store in 1..=3 {
        for number in 0..10 {
            assert_eq!(
                get_at(&mut cluster, store, &format!("k{number}"), true),
                Ok(None)
            );
        }
        assert_eq!(
            get_at(&mut cluster, store, "k-stays", true),
            Ok(held("long"))
        );
        assert_eq!(checksum_at(&mut cluster, store, "k").1, 1);
    }
    cluster.finish_clean();
}

#[test]
fn value_past_its_ttl_never_comes_back_after_failover() {
    for seed in 0..10 {
        let mut cluster = with_equal_clocks(3, 100 + seed);
        move_leader(&mut cluster, "k", 1);
        // The leader's wall clock is a minute ahead of the other stores.
        cluster.store_mut(1).clock.step_wall(60_000);
        cluster.put("k-clock", "moves the region's clock");
        put_expiring(&mut cluster, "k", "short", 2);
        assert_eq!(get_at(&mut cluster, 1, "k", false), Ok(held("short")));
        cluster.run_for(3 * SECOND);
        assert_eq!(get_at(&mut cluster, 1, "k", false), Ok(None));

        // The value stays expired, although the next leader's clock has not reached the expiry
        // time.
        match seed % 3 {
            0 => cluster.crash_store(1, Crash::Power),
            1 => cluster.network.isolate(1, &[1, 2, 3]),
            _ => move_leader(&mut cluster, "k", 2),
        }
        let region = cluster.region_of(b"k").id;
        let moved = cluster.run_until(20 * SECOND, |cluster| {
            cluster.leader_of(region).is_some_and(|leader| leader != 1)
        });
        assert!(moved, "seed {seed}: no new leader is elected");
        for _ in 0..20 {
            let value = cluster.must(ClientOperation::Get("k".into()));
            assert!(
                matches!(value, RegionResponse::Value(None)),
                "seed {seed}: {value:?} came back"
            );
            cluster.run_for(ms(100));
        }
        cluster.finish_clean();
    }
}
