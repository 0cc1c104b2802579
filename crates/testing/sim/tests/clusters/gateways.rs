//! The watches and waits of the HTTP API, served by the production gateway.

use std::collections::BTreeMap;

use strata_mutator::by_tier;
use strata_sim::swarm::Plan;

#[test]
fn gateways_report_each_commit_once_and_in_order_under_all_faults() {
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in 0..by_tier(8, 100) {
        let mut cluster = Plan::draw_with_gateways(seed).run_unchecked();
        if let Err(found) = cluster.finish() {
            panic!("seed {seed}: {found:?}");
        }
        for (kind, times) in cluster.feed_record().served {
            *reached.entry(kind).or_default() += times;
        }
    }
    println!("{reached:?}");
    for kind in ["changes", "snapshots", "resumptions", "read", "unchanged"] {
        assert!(reached.get(kind) >= Some(&10), "{kind}: {reached:?}");
    }
}

/// A gateway uses tokio's channels, some of which wake their tasks in a random order.
#[test]
fn run_with_gateways_is_repeatable() {
    let run = || Plan::draw_with_gateways(1).run_unchecked().trace.hash();
    assert_eq!(run(), run());
}
