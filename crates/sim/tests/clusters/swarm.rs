//! Short random scenarios, including some with logs so short that stores need snapshots after a
//! crash.
//!
//! `SIM_SEEDS=A..B` runs other seeds. A failing seed is printed with its violations.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::common::seeds_or;
use strata_sim::Scenario;

/// The default seeds.
const SEEDS: std::ops::Range<u64> = 0..100;
/// The default seeds for scenarios with short logs.
const SHORT_LOG_SEEDS: std::ops::Range<u64> = 0..60;

/// Sums over all seeds.
#[derive(Default)]
struct Sums {
    runs: u64,
    acknowledged: u64,
    snapshots: u64,
}

/// Runs the scenario that `draw` returns for each seed.
fn run_seeds(seeds: std::ops::Range<u64>, draw: impl Fn(u64) -> Scenario) -> Sums {
    let mut failed = Vec::new();
    let mut sums = Sums::default();
    for seed in seeds {
        let scenario = draw(seed);
        match catch_unwind(AssertUnwindSafe(|| scenario.run())) {
            Ok(Ok(report)) => {
                sums.acknowledged += report.acknowledged;
                sums.snapshots += report.snapshots;
                sums.runs += 1;
            }
            Ok(Err(violations)) => {
                let lines: Vec<String> = violations.iter().map(|v| v.to_string()).collect();
                println!("seed {seed} failed: {}\n{scenario:?}", lines.join("\n"));
                failed.push(seed);
            }
            Err(_) => {
                println!("seed {seed} failed with the panic above\n{scenario:?}");
                failed.push(seed);
            }
        }
    }
    println!(
        "{} seeds, {} operations acknowledged, {} snapshots",
        sums.runs, sums.acknowledged, sums.snapshots
    );
    assert!(
        failed.is_empty(),
        "failing seeds: {failed:?}; reproduce with SIM_SEEDS=SEED..SEED+1"
    );
    assert!(
        sums.acknowledged >= sums.runs * 20,
        "the swarm acknowledged too few operations"
    );
    sums
}

#[test]
fn random_scenarios_with_all_faults_have_no_violations() {
    run_seeds(seeds_or(SEEDS), Scenario::drawn);
}

#[test]
fn random_scenarios_with_snapshots_have_no_violations() {
    let sums = run_seeds(seeds_or(SHORT_LOG_SEEDS), Scenario::drawn_with_snapshots);
    assert!(
        sums.snapshots > sums.runs,
        "only {} snapshots in {} runs",
        sums.snapshots,
        sums.runs
    );
}
