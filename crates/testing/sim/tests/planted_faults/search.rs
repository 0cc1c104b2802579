//! Runs the default seeds with a planted fault until checkers report violations.

use strata_planted_faults::{Fault, plant};
use strata_sim::swarm::Plan;
use strata_sim::{LastingKind, Violation};

use crate::default_seeds;

/// A single detection may be luck, which the next change of behaviour ends.
const DETECTIONS_MIN: usize = 2;

/// Asserts that enough default seeds detect the fault. The `hints` only change the order of the
/// search, and better ones are printed.
pub fn must_be_found(fault: Fault, hints: &[u64]) {
    let mut seeds = match fault {
        Fault::LeadersStayAtCutLink => [LastingKind::CutLink, LastingKind::OneWay]
            .map(default_seeds::liveness)
            .concat(),
        _ if Plan::draw_for(fault, 0).txn.is_some() => Vec::from_iter(0..default_seeds::TXN),
        _ => Vec::from_iter(0..default_seeds::RAW),
    };
    seeds.sort_by_key(|seed| !hints.contains(seed));
    let detecting = seeds.into_iter().filter(|seed| detects(fault, *seed));
    let mut found = Vec::from_iter(detecting.take(DETECTIONS_MIN));
    assert_eq!(
        found.len(),
        DETECTIONS_MIN,
        "{fault:?} needs a scripted scenario: only the default seeds {found:?} detect it"
    );
    found.sort_unstable();
    if found != hints {
        println!("new hints: {fault:?} {found:?}");
    }
}

/// Returns whether a checker reports a violation when the seed runs with the fault.
pub fn detects(fault: Fault, seed: u64) -> bool {
    let plan = Plan::draw_for(fault, seed);
    let planting = plant(Some(fault));
    let Some(violation) = plan.first_violation() else {
        return false;
    };
    println!("{fault:?} {seed}: {violation}");
    drop(planting);
    // The violation must come from the fault. Other tests show that for the sample.
    if seed >= default_seeds::SAMPLE || plan.lasting.is_some() {
        let found = plan.first_violation();
        assert!(found.is_none(), "seed {seed} without {fault:?}: {found:?}");
    }
    // A panic of the simulator itself does not count as a detection of the fault.
    !matches!(violation, Violation::RunStopped(_))
}
