//! Clients get linearizable, timely results while all stores are up and connected.
//!
//! The scenarios come from TinyKV project 2B and MIT 6.824 lab 3A.

use crate::common::{SECOND, check_appends, started};
use crate::runners::run_clients;
use bytes::Bytes;
use strata_raftstore::StoreOptions;
use strata_sim::ClientOperation;

#[test]
fn basic_workload_with_one_client_is_linearizable() {
    run_clients(1, |scenario| scenario.clients = 1);
}

#[test]
fn concurrent_clients_get_linearizable_results() {
    run_clients(2, |scenario| scenario.clients = 5);
}

#[test]
fn results_stay_linearizable_on_an_unreliable_network() {
    run_clients(3, |scenario| scenario.unreliable = true);
}

/// On average, an operation takes less than a third of a heartbeat interval, which shows that
/// replication does not wait for heartbeats.
#[test]
fn ops_complete_fast_enough_without_waiting_for_heartbeats() {
    let mut cluster = started(3, 44);
    let clerk = cluster.add_clerk(None);
    let count = 1_000;
    let key = Bytes::from_static(b"k");
    for number in 0..count {
        let piece = format!("{clerk}.{number};");
        cluster.order(clerk, ClientOperation::Append(key.clone(), piece.into()));
    }
    let begun = cluster.now();
    let done = cluster.run_until(60 * SECOND, |cluster| cluster.has_finished(clerk));
    assert!(done, "{count} operations take longer than a minute");
    let each = (cluster.now() - begun) / count;
    let options = StoreOptions::default();
    let heartbeat = options.tick_interval * options.heartbeat_ticks as u32;
    assert!(each < heartbeat / 3, "an operation takes {each:?}");
    assert_eq!(check_appends(&mut cluster), count as usize);
    cluster.finish_clean();
}
