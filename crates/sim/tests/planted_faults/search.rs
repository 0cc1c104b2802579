//! Runs seeds with a planted fault until a checker reports a violation.

use strata_planted_faults::{Fault, plant};
use strata_sim::Violation;
use strata_sim::swarm::Plan;

/// Each fault must be detected within this many seeds.
const SEEDS_MAX: u64 = 2000;

/// Asserts that some seed detects the fault, and that the same seed has no violation without the
/// fault. The `pinned` seed is tried first. If it no longer detects the fault, this function
/// searches other seeds and prints the new seed to pin.
pub fn must_be_found(fault: Fault, pinned: u64) {
    let planting = plant(Some(fault));
    let found = std::iter::once(pinned)
        .chain(0..SEEDS_MAX)
        .find_map(|seed| {
            let failure = Plan::draw_for(fault, seed).run().err()?;
            // A panic of the simulator itself does not count as a detection of the fault.
            let stopped = matches!(failure.violations[0], Violation::RunStopped(_));
            (!stopped).then_some((seed, failure))
        });
    drop(planting);
    let name = fault.name();
    let Some((seed, failure)) = found else {
        panic!("{name}: not found in {SEEDS_MAX} seeds");
    };
    println!("{fault:?} {seed}: {}", failure.violations[0]);
    let plan = Plan::draw_for(fault, seed);
    let has_own_test = seed < crate::CLEAN_SEEDS && plan == Plan::draw(seed);
    if !has_own_test && let Err(failure) = plan.run() {
        panic!("seed {seed} is not clean without {name}: {failure}");
    }
}
