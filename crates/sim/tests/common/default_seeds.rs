//! The seeds that `make test` runs without a planted fault, and in which it must find those faults.

#![allow(dead_code)] // Each test binary uses only some of these.

use std::collections::BTreeSet;

use strata_sim::LastingKind;
use strata_sim::swarm::Plan;

/// Number of raw seeds.
pub const RAW: u64 = 400;
/// Number of transactional seeds.
pub const TXN: u64 = 128;
/// Number of seeds with a neighbour that sends arbitrary requests.
pub const NEIGHBOR: u64 = 12;

/// Returns one seed for each combination of three choices: whether the fault hits the scheduler's
/// leader, whether the clients run transactions, and whether there is a spare store.
pub fn liveness(kind: LastingKind) -> Vec<u64> {
    let mut covered = BTreeSet::new();
    let seeds = Vec::from_iter((0..2_000).filter(|seed| {
        let plan = Plan::draw_liveness(*seed);
        let fault = plan.lasting.expect("a lasting fault");
        let has_spare = plan.stores > u64::from(plan.replicas);
        fault.kind == kind && covered.insert((fault.hits_scheduler, plan.txn.is_some(), has_spare))
    }));
    assert_eq!(covered.len(), 8, "{covered:?}");
    seeds
}
