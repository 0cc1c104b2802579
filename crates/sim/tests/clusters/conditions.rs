//! Conditional writes and locks.

use std::collections::BTreeMap;

use strata_mutator::by_tier;
use strata_sim::swarm::Plan;

use crate::common::seeds_or;

#[test]
fn checks_and_locks_hold_under_all_faults() {
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in seeds_or(0..by_tier(6, 16)) {
        let mut cluster = Plan::draw_with_conditions(seed).run_unchecked();
        cluster.finish_clean();
        for (name, count) in cluster.condition_counts() {
            *reached.entry(name).or_default() += count;
        }
    }
    println!("{reached:?}");
    for name in [
        "checked versions",
        "checked absences",
        "failed checks",
        "unknown outcomes",
        "fenced writes",
        "refused tokens",
        "held locks",
        "expired locks",
        "renewals",
        "refused renewals",
        "releases",
    ] {
        assert!(reached.contains_key(name), "no {name}: {reached:?}");
    }
}
