//! The seeds in which `make test` must find the planted faults. Without a planted fault, it runs a
//! sample of them, and `make soak-searches` runs them all.

#![allow(dead_code)] // Each test binary uses only some of these.

use std::collections::BTreeSet;

use strata_sim::LastingKind;
use strata_sim::swarm::Plan;

/// Number of raw seeds.
pub const RAW: u64 = 400;
/// Number of transactional seeds.
pub const TXN: u64 = 128;
/// Number of raw seeds, and of transactional ones, that `make test` runs without a planted fault.
pub const SAMPLE: u64 = 32;
/// Number of seeds with a neighbour that sends arbitrary requests.
pub const NEIGHBOR: u64 = 12;

/// Returns three choices of a liveness plan: whether the fault hits the scheduler's
/// leader, whether the clients run transactions, and whether there is a spare store.
pub fn choices(plan: &Plan) -> [bool; 3] {
    let fault = plan.lasting.expect("a lasting fault");
    let has_spare = plan.stores > u64::from(plan.replicas);
    [fault.hits_scheduler, plan.txn.is_some(), has_spare]
}

/// Returns one seed for each combination of the [`choices`].
pub fn liveness(kind: LastingKind) -> Vec<u64> {
    let mut covered = BTreeSet::new();
    let seeds = Vec::from_iter((0..2_000).filter(|seed| {
        let plan = Plan::draw_liveness(*seed);
        plan.lasting.is_some_and(|fault| fault.kind == kind) && covered.insert(choices(&plan))
    }));
    assert_eq!(covered.len(), 8, "{covered:?}");
    seeds
}
