//! Breaks rules with planted faults, and checks that each rule's test then fails.

use strata_planted_faults::{Fault, assert_tests_detect};

use crate::{leases, snapshot, transfer};

#[test]
fn planted_fault_that_few_seeds_detect_fails_its_test() {
    let tests: [(Fault, fn()); 5] = [
        (
            Fault::StaleSnapshotApplied,
            snapshot::restore_ignores_a_snapshot_that_the_log_covers,
        ),
        (
            Fault::LeaseForgottenAfterRestart,
            leases::restarted_follower_withholds_its_vote,
        ),
        (
            Fault::LeaseFromResponse,
            leases::lease_starts_when_the_heartbeat_is_sent,
        ),
        (
            Fault::TickBurst,
            leases::burst_of_ticks_does_not_release_a_vote,
        ),
        (
            Fault::LateTimeoutNow,
            transfer::timeout_now_from_an_old_term_or_non_leader_is_ignored,
        ),
    ];
    assert_tests_detect(Fault::RARE_IN_RAFT, &tests);
}
