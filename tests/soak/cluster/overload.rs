//! Tests which writes are refused under overload. These tests do not depend on timing;
//! `tests/soak/latency` checks the time limits.

use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use strata_client::Scan;
use strata_tests::steps::overload::{
    CONNECTION_MEMORY_MAX, MEMORY_MAX, assert_memory, clients_that_fit, direct_puts, terms,
};
use strata_tests::{
    CallResponse, Cluster, ClusterOptions, DEADLINE, DirectPuts, SyncShim, eventually_sync,
};
use tokio::task::JoinSet;

/// Number of pending writes that a region always accepts, even if its disk is slow.
const ALWAYS_ACCEPTED: u64 = 512;
/// Number of closed-loop clients. It is below `ALWAYS_ACCEPTED`, so all of their writes must be
/// accepted.
const CLOSED_CLIENTS: usize = 255;

async fn assert_acknowledged(puts: &DirectPuts, numbers: Range<u64>) {
    let mut calls = JoinSet::new();
    for number in numbers {
        if calls.len() == CLOSED_CLIENTS {
            calls.join_next().await.unwrap().unwrap();
        }
        let put = puts.put(number);
        calls.spawn(async move { assert_eq!(put.await, CallResponse::Acknowledged) });
    }
    calls.join_all().await;
}

async fn assert_excess_is_refused(connections: usize) {
    let directory = tempfile::tempdir().unwrap();
    let stall = directory.path().join("stall");
    let options = ClusterOptions {
        environment: SyncShim::build().stalling_environment(&stall),
        ..ClusterOptions::default()
    };
    let options = options
        .stable()
        .with("STRATA_STORE_MAX_WRITE_WAIT", "100ms")
        // An accepted write must not expire in the queue.
        .with("STRATA_SERVER_PARK_TIME", "10s");
    let mut cluster = Cluster::start_with(options).await;
    let puts = direct_puts(&cluster, b"overload", connections, DEADLINE).await;
    let served = connections as u64;
    assert_acknowledged(&puts, 0..served).await;

    std::fs::write(&stall, "").unwrap();
    let put = |number| {
        let put = puts.put(number);
        async move { (number, put.await) }
    };
    let mut next = 2 * served + ALWAYS_ACCEPTED;
    let mut calls: JoinSet<_> = (served..next).map(put).collect();
    let first = eventually_sync("a response while the disks are stalled", || {
        calls.spawn(put(next));
        next += 1;
        calls.try_join_next().ok_or("none")
    });
    assert_eq!(first.await.unwrap().1, CallResponse::Busy);
    std::fs::remove_file(&stall).unwrap();

    let mut acknowledged: BTreeSet<u64> = (0..served).collect();
    for (number, response) in calls.join_all().await {
        if response != CallResponse::Busy {
            assert_eq!(response, CallResponse::Acknowledged);
            acknowledged.insert(number);
        }
    }
    assert!(acknowledged.len() as u64 >= served + ALWAYS_ACCEPTED);
    // All acknowledged writes must be stored, and all refused writes must be absent.
    let stored = cluster.client().await.scan(Scan::default()).await.unwrap();
    let number = |key: &Bytes| u64::from_be_bytes(*key.last_chunk().unwrap());
    assert!(stored.iter().map(|(key, _)| number(key)).eq(acknowledged));
    assert_acknowledged(&puts, next..next + 1000).await;
    assert_memory(&mut cluster, MEMORY_MAX + served * CONNECTION_MEMORY_MAX);
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_causes_excess_writes_to_be_refused_without_waiting_for_the_disk() {
    assert_excess_is_refused(8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_5000_connections_are_served_and_excess_load_is_refused() {
    assert_excess_is_refused(clients_that_fit()).await;
}

/// The table of retries in `docs/clients.md` warns about this behaviour.
#[tokio::test(flavor = "multi_thread")]
async fn overload_makes_the_published_rust_client_return_busy_without_a_retry() {
    let directory = tempfile::tempdir().unwrap();
    let stall = directory.path().join("stall");
    let options = ClusterOptions {
        nodes: 1,
        environment: SyncShim::build().stalling_environment(&stall),
        ..ClusterOptions::default()
    };
    let options = options.with("STRATA_STORE_MAX_WRITE_WAIT", "100ms");
    let cluster = Cluster::start_with(options.stable()).await;
    let puts = direct_puts(&cluster, b"overload", 8, DEADLINE).await;
    let config = tikv_client::Config::default().with_timeout(DEADLINE);
    let client = tikv_client::RawClient::new_with_config(cluster.endpoints(), config);
    let client = client.await.unwrap();
    assert_acknowledged(&puts, 0..8).await;

    std::fs::write(&stall, "").unwrap();
    let (mut load, mut deletes) = (JoinSet::new(), JoinSet::new());
    load.extend((8..8 + 2 * ALWAYS_ACCEPTED).map(|number| puts.put(number)));
    // Send deletes, because the node's metrics count them separately from the puts. If the node
    // accepts a delete, that delete blocks on the stalled disk. The first response to arrive must
    // therefore be a refusal.
    let first = eventually_sync("a response while the disk is stalled", || {
        let client = client.clone();
        deletes.spawn(async move { client.delete(b"overload".to_vec()).await });
        deletes.try_join_next().ok_or("none")
    });
    let first = first.await.unwrap();
    std::fs::remove_file(&stall).unwrap();
    let results = deletes.join_all().await.into_iter().chain([first]);
    let errors: Vec<_> = results.filter_map(Result::err).collect();
    for error in &errors {
        assert!(format!("{error:?}").contains("ServerIsBusy"), "{error:?}");
    }
    let refusals = "strata_request_duration_seconds_count{call=\"raw_delete\",outcome=\"busy\"}";
    assert_eq!(cluster.metric(1, refusals), errors.len() as f64);
    assert!(!errors.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn small_writes_succeed_while_maximum_size_values_are_written() {
    let options = ClusterOptions::default().with("STRATA_STORE_MAX_WRITE_WAIT", "1m");
    let mut cluster = Cluster::start_with(options.stable()).await;
    let small = direct_puts(&cluster, b"large", 8, DEADLINE).await;
    let mut large = direct_puts(&cluster, b"large-one", 1, DEADLINE).await;
    // Leave space for the entry's overhead.
    large.value = vec![b'L'; (8 << 20) - 1024].into();
    assert_acknowledged(&small, 0..1000).await;
    // Let the followers catch up before reading the terms, because a lagging follower may not know
    // the current term yet.
    cluster.assert_replicas_equal().await;
    let before = terms(&cluster).await;
    for number in 0..4 {
        let put = tokio::spawn(large.put(number));
        while !put.is_finished() {
            assert_acknowledged(&small, 0..1000).await;
        }
        assert_eq!(put.await.unwrap(), CallResponse::Acknowledged);
    }
    assert_eq!(before, terms(&cluster).await, "there was an election");
    assert_memory(&mut cluster, 3 * MEMORY_MAX);
}
