//! Tests of the planted faults that random runs do not detect, and that need a dedicated scenario.

#[path = "../common/mod.rs"]
mod common;
mod scripted;
mod simulator;
mod traps;

use common::feed;
use scripted::READ_FAULTS;
use strata_planted_faults::Fault;
use traps::{CONDITION_FAULTS, MERGE_FAULTS};

#[test]
fn every_fault_that_needs_a_dedicated_scenario_has_a_test() {
    let tested = MERGE_FAULTS.iter().map(|(fault, _)| *fault);
    let others = [
        Fault::QuietLeaderKeepsLease,
        Fault::LeaderlessPeerSleeps,
        Fault::VoteRequestDoesNotWake,
        Fault::BootNumberIgnored,
        Fault::EchoIgnored,
        Fault::DiskSpaceIgnored,
        Fault::AccessEnabledUnconfirmed,
        Fault::MaxTsNotConfined,
        Fault::RebuiltWithoutVerification,
    ];
    assert_eq!(
        Vec::from_iter(
            feed::FAULTS
                .iter()
                .chain(feed::GATEWAY_FAULTS)
                .chain(CONDITION_FAULTS)
                .map(|(fault, _)| *fault)
                .chain(others)
                .chain(tested)
                .chain(READ_FAULTS.iter().map(|(fault, _)| *fault))
        ),
        Fault::DIRECTED
    );
}
