//! Tests thousands of clients, each with its own connection. The cluster must serve a light load,
//! and refuse load that exceeds the capacity of its disks.

use crate::overload::{DEADLINE, SLOW_SYNC, assert_excess_is_refused, slow_disks};
use std::time::Duration;
use strata_tests::steps::overload::{
    CONNECTION_MEMORY_MAX, MEMORY_MAX, assert_memory, clients_that_fit, direct_puts, terms,
};
use strata_tests::{Cluster, open_loop};

/// Calls per second during the light load, summed over all clients. The cluster must serve all of
/// these calls.
const RATE: f64 = 250.0;

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_5000_clients_refuses_only_excess_load() {
    let clients = clients_that_fit();
    assert!(clients >= 100, "too few descriptors to show anything");
    let mut cluster = Cluster::start_with(slow_disks(SLOW_SYNC)).await;
    let puts = direct_puts(&cluster, b"many", clients, DEADLINE).await;
    let leader = puts.context.peer.as_ref().expect("the leader").store_id;
    let before = terms(&cluster).await;
    let connected = cluster.node(leader).peak_memory() >> 20;
    let time = Duration::from_secs_f64(clients as f64 / RATE);
    let responses = open_loop(RATE, time, move |number| puts.put(number)).await;
    let bytes_max = MEMORY_MAX + clients as u64 * CONNECTION_MEMORY_MAX;
    let memory = assert_memory(&mut cluster, bytes_max);
    println!(
        "{clients} clients: {}; {connected} MiB when all were connected, at most {memory} MiB",
        responses.summary()
    );
    assert_eq!(before, terms(&cluster).await, "there was an election");
    let refused = responses.busy.len() + responses.unsent;
    assert!(
        refused == 0 && responses.other.is_empty(),
        "{refused} refused, {:?}",
        responses.other
    );
    assert_eq!(responses.acknowledged.len(), clients, "each calls once");
    drop(cluster);
    assert_excess_is_refused(clients, bytes_max).await;
}
