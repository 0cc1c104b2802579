//! All stores lose power and restart after each round, and no write is lost or repeated.
//!
//! The scenarios come from TinyKV project 2B and MIT 6.824 lab 3A.

use crate::common::random_keys;
use crate::runners::{run_clerks, run_clients};
use strata_sim::FaultKind;

#[test]
fn writes_of_one_client_persist_across_restarts() {
    run_clients(7, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn concurrent_writes_persist_across_restarts() {
    run_clients(8, |scenario| scenario.crashes = true);
}

#[test]
fn concurrent_writes_persist_on_an_unreliable_network() {
    run_clients(9, |scenario| {
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn writes_persist_across_restarts_and_partitions() {
    run_clients(10, |scenario| {
        scenario.partitions = true;
        scenario.crashes = true;
    });
}

#[test]
fn writes_persist_despite_partitions_and_an_unreliable_network() {
    run_clients(11, |scenario| {
        scenario.partitions = true;
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn one_client_appends_exactly_once_across_restarts() {
    run_clerks(40, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn many_clients_append_exactly_once_across_restarts() {
    run_clerks(41, |scenario| scenario.crashes = true);
}

#[test]
fn many_clients_append_exactly_once_across_restarts_and_partitions() {
    run_clerks(42, |scenario| {
        scenario.partitions = true;
        scenario.crashes = true;
    });
}

#[test]
fn random_keys_stay_linearizable_with_partitions_and_unreliable_links() {
    run_clerks(142, |scenario| {
        scenario.mix = random_keys();
        scenario.clients = 7;
        scenario.unreliable = true;
        scenario.partitions = true;
        scenario.crashes = true;
        scenario.faults = vec![
            FaultKind::Kill,
            FaultKind::PowerCut,
            FaultKind::Transfer,
            FaultKind::IsolateLeader,
        ];
    });
}
