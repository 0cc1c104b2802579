//! Runs the fixed seeds of the default swarm.
//!
//! No seed may have a violation. The sample of `make test` must reach each rare situation in
//! `Counters`, and in `make soak`, the first 200 seeds must reach each often enough. A failing seed
//! is printed with the command that reproduces it.

use std::ops::Range;

use crate::common::{default_seeds, seeds_or};
use strata_mutator::by_tier;
use strata_sim::swarm::{Failure, Plan};
use strata_sim::{Counters, FaultKind, Mix, Scenario};

/// Number of seeds per test in `make soak`.
const SEEDS: u64 = default_seeds::RAW / 2;
/// The minimum number of times that each rare situation in `Counters` must occur, summed over the
/// fixed seeds.
const REACHED_MIN: u64 = 100;
/// The situations that occur at most a few times per seed. Each needs to occur only `RAREST_MIN`
/// times, summed over the fixed seeds.
const RAREST: &[&str] = &[
    "merges abandoned",
    "stores joined",
    "stores upgraded under faults",
    "data directories returned",
    "data directories reverted",
];
const RAREST_MIN: u64 = 50;
/// Maximum average time between two faults, in simulated seconds.
const SECONDS_BETWEEN_FAULTS: f64 = 5.0;
/// Minimum number of acknowledged operations per simulated second.
const OPERATIONS_MIN: f64 = 40.0;

/// Prints a failing seed, and its plan after shrinking.
fn show(seed: u64, failure: Box<Failure>) {
    println!("seed {seed} failed: {failure}");
    println!("again with: strata-dev sim --seeds {seed}..{}", seed + 1);
    let shrunk = strata_sim::swarm::shrink(failure, 60);
    println!(
        "shrunk to {}\n{}",
        shrunk.failure.plan.to_json(),
        shrunk.failure
    );
}

/// Runs the seeds and asserts that none has a violation. Returns the totals of their counters,
/// acknowledged operations and simulated seconds.
fn run_seeds(seeds: Range<u64>) -> (Counters, u64, f64) {
    let (mut counters, mut seconds, mut acknowledged) = (Counters::default(), 0.0, 0);
    let mut failed = Vec::new();
    for seed in seeds {
        match Plan::draw(seed).run() {
            Ok(report) => {
                counters.add(&report.counters);
                seconds += report.length.as_secs_f64();
                acknowledged += report.acknowledged;
            }
            Err(failure) => {
                failed.push(seed);
                show(seed, failure);
            }
        }
    }
    for (words, times) in counters.rows() {
        println!("{times:>9} {words}");
    }
    let rate = acknowledged as f64 / seconds;
    println!("{seconds:.0} simulated seconds, {rate:.0} operations acknowledged in each");
    assert!(
        failed.is_empty(),
        "failing seeds: {failed:?}; reproduce with: strata-dev sim --seeds SEED..SEED+1"
    );
    (counters, acknowledged, seconds)
}

#[test]
fn default_swarm_finds_no_violation_in_additional_seeds() {
    run_seeds(seeds_or(SEEDS..SEEDS + by_tier(1, SEEDS)));
}

/// The swarm draws at least three stores.
#[test]
fn single_store_survives_crashes() {
    for seed in seeds_or(0..by_tier(2, 8)) {
        let scenario = Scenario {
            stores: 1,
            mix: Mix::all(),
            crashes: true,
            ..Scenario::new(seed)
        };
        assert!(scenario.run_clean().acknowledged > 0);
    }
}

#[test]
fn default_swarm_reaches_every_rare_situation() {
    let seeds = by_tier(default_seeds::SAMPLE, SEEDS);
    let (counters, acknowledged, seconds) = run_seeds(0..seeds);
    let missed = counters.rows().into_iter().find(|(words, times)| {
        let often = if RAREST.contains(words) {
            RAREST_MIN
        } else {
            REACHED_MIN
        };
        *times < by_tier(1, often)
    });
    assert_eq!(missed, None, "reached too rarely");
    let snapshots = counters.snapshots_installed;
    assert!(
        snapshots > seeds,
        "only {snapshots} snapshots in {seeds} runs"
    );
    let rate = acknowledged as f64 / seconds;
    // A few seeds contribute most operations, so the rate of a sample varies widely.
    assert!(
        rate >= by_tier(OPERATIONS_MIN / 4.0, OPERATIONS_MIN),
        "only {rate:.0} operations a second"
    );
    let between = seconds / counters.faults as f64;
    assert!(
        between <= SECONDS_BETWEEN_FAULTS,
        "{between:.1} simulated seconds between two faults"
    );
}

/// `Counters` does not show these.
#[test]
fn fixed_seeds_change_the_replica_count_and_delay_flushes_during_moves_or_merges() {
    use FaultKind::{Merge, MovePeers, SetReplicas, SlowFlushes};
    let plans = Vec::from_iter((0..SEEDS).map(|seed| Plan::draw(seed).kinds()));
    let has = |wanted: &[FaultKind]| {
        plans
            .iter()
            .any(|kinds| wanted.iter().all(|kind| kinds.contains(kind)))
    };
    assert!(has(&[SetReplicas]));
    assert!(has(&[SlowFlushes, MovePeers]) || has(&[SlowFlushes, Merge]));
}
