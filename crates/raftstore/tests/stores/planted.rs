//! Breaks rules with planted faults, and checks that each rule's test then fails.

use strata_planted_faults::{Fault, assert_tests_detect};

use crate::{membership, sessions, stepped};

#[test]
fn planted_fault_that_few_seeds_detect_fails_its_test() {
    let tests: [(Fault, fn()); 5] = [
        (
            Fault::UnknownSessionAsNew,
            sessions::bad_input_unknown_session_is_refused_as_expired,
        ),
        (
            Fault::VoteForgottenAtCreation,
            membership::created::crash_rule_peer_created_by_message_keeps_vote,
        ),
        (
            Fault::StepWithoutEpochCheck,
            membership::changes::conf_change_with_a_stale_epoch_is_refused,
        ),
        (
            Fault::ChangesInAnotherTerm,
            stepped::changes::changes_from_an_earlier_term_of_the_same_leader_are_refused,
        ),
        (
            Fault::LatchesReleasedAtDeadline,
            stepped::changes::changes_do_not_time_out_once_they_are_proposed,
        ),
    ];
    assert_tests_detect(Fault::RARE_IN_RAFTSTORE, &tests);
}
