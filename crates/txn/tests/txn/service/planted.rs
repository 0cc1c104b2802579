//! Breaks each ordering rule with a planted fault, and checks that the rule's test then fails.

use strata_planted_faults::{Fault, plant};

use super::*;

#[test]
fn planted_fault_in_each_ordering_rule_fails_its_test() {
    let tests: [(Fault, fn()); 8] = [
        (
            Fault::ChangesInAnotherVersion,
            ordering::changes_are_refused_after_an_election_or_split_since_their_snapshot,
        ),
        (
            Fault::InFlightRemovedBeforeApply,
            ordering::a_read_waits_for_an_in_flight_commit_and_then_sees_it,
        ),
        (
            Fault::ObservedWithoutMaxTs,
            timestamps::every_command_that_reads_at_a_timestamp_raises_max_ts,
        ),
        (
            Fault::EnqueuedAfterLatch,
            lock_waits::waiter_does_not_miss_a_release_queued_after_it,
        ),
        (
            Fault::SafePointBeforeSnapshot,
            collection::a_read_is_checked_against_the_safe_point_after_its_snapshot,
        ),
        (
            Fault::RollbackBelowSafePoint,
            rounds::no_lock_or_rollback_record_is_written_at_the_txn_safe_point,
        ),
        (
            Fault::WidenedRegionNotSynced,
            many_regions::commit_after_a_merge_is_later_than_the_sources_reads,
        ),
        (
            Fault::WidenedRangeResolved,
            many_regions::gc_round_searches_the_range_that_a_merge_adds_during_its_pass,
        ),
    ];
    assert_eq!(tests.map(|(fault, _)| fault), Fault::SCRIPTED);
    for (fault, test) in tests {
        test();
        let _planting = plant(Some(fault));
        assert!(
            std::panic::catch_unwind(test).is_err(),
            "not found: {}",
            fault.name()
        );
    }
}
