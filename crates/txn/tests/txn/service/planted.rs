//! Breaks each ordering rule with a planted fault, and checks that the rule's test then fails.

use strata_planted_faults::{Fault, assert_tests_detect};

use super::*;

#[test]
fn planted_fault_in_each_ordering_rule_fails_its_test() {
    let tests: [(Fault, fn()); 10] = [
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
        (
            Fault::TentativeSnapshotTrusted,
            ordering::only_a_command_that_writes_needs_no_confirmed_snapshot,
        ),
        (
            Fault::LockCountsOutage,
            leases::lock_does_not_count_an_outage_of_region_1,
        ),
    ];
    assert_tests_detect(Fault::SCRIPTED, &tests);
}

#[test]
fn planted_fault_that_few_seeds_detect_fails_its_test() {
    let tests: [(Fault, fn()); 6] = [
        (
            Fault::NewLeaderNotSynced,
            timestamps::new_leader_commits_above_every_read_that_the_old_leader_served,
        ),
        (
            Fault::RoundWithoutBarrier,
            rounds::gc_round_waits_for_a_prewrite_admitted_under_the_old_safe_point,
        ),
        (
            Fault::RollbackTrustsCaller,
            settling::rollback_request_commits_the_key_if_its_transaction_has_committed,
        ),
        (
            Fault::ResolveTrustsCaller,
            settling::rollback_request_commits_the_key_if_its_transaction_has_committed,
        ),
        (
            Fault::WaiterSurvivesRollback,
            lock_waits::a_rollback_ends_the_waits_of_its_transaction,
        ),
        (
            Fault::MaximumExpiresLiveLock,
            client_gc::client_gc_waits_until_the_locks_expire,
        ),
    ];
    assert_tests_detect(Fault::RARE_IN_TXN, &tests);
}
