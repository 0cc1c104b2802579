//! The default swarm, or its transactional family, finds every planted fault within a bounded number of seeds.
//!
//! `make sim` prints which checker finds each fault, and the median number of seeds over several ranges.
//! The first seeds, on which most faults are found, are also played without a fault.

mod play;

use play::must_be_found;
use strata_raft::planted::{Fault, plant};
use strata_sim::swarm::Plan;

/// Declares a test for each fault, with a seed that finds it.
macro_rules! planted_faults {
    ($($test:ident $fault:ident $seed:literal,)+) => {
        $(
            #[test]
            fn $test() {
                must_be_found(Fault::$fault, $seed);
            }
        )+

        /// The faults that have a test.
        const TESTED: &[Fault] = &[$(Fault::$fault),+];
    };
}

planted_faults! {
    planted_fault_acknowledge_before_sync AcknowledgeBeforeSync 0,
    planted_fault_vote_twice_after_restart VoteTwiceAfterRestart 0,
    planted_fault_lease_read_after_a_transfer LeaseReadAfterTransfer 3,
    planted_fault_skip_the_session_table_in_a_snapshot SnapshotWithoutSessions 1,
    planted_fault_delete_log_before_the_kv_engine_is_durable LogDeletedBeforeDurable 1,
    planted_fault_commit_an_old_term_entry_by_counting OldTermCommittedByCounting 0,
    planted_fault_apply_a_stale_snapshot StaleSnapshotApplied 352,
    planted_fault_ignore_the_conf_state ConfStateIgnored 4,
    planted_fault_compact_above_applied CompactAboveApplied 3,
    planted_fault_count_the_own_log_before_its_sync OwnLogCountedBeforeSync 1,
    planted_fault_apply_before_the_own_sync AppliedBeforeOwnSync 1,
    planted_fault_forget_the_lease_after_a_restart LeaseForgottenAfterRestart 23,
    planted_fault_lease_measured_from_the_answers_time LeaseFromAnswer 61,
    planted_fault_burst_of_missed_ticks TickBurst 9,
    planted_fault_timeout_now_accepted_late LateTimeoutNow 57,
    planted_fault_read_without_the_second_generation_check ReadWithoutSecondCheck 26,
    planted_fault_propose_a_parked_request_past_its_deadline ProposedPastDeadline 6,
    planted_fault_cas_reads_past_the_pending_batch CasPastPendingBatch 2,
    planted_fault_expiry_by_the_local_clock ExpiryByLocalClock 0,
    planted_fault_unknown_session_treated_as_new UnknownSessionAsNew 48,
    planted_fault_kv_state_of_a_conf_change_not_synced ConfChangeNotSynced 19,
    planted_fault_snapshot_meta_in_one_engine_only SnapshotMetaInOneEngine 3,
    planted_fault_vote_forgotten_when_a_peer_is_created_by_a_message VoteForgottenAtCreation 7,
    planted_fault_applied_index_ahead_of_data_after_a_flush AppliedAheadOfData 0,
    planted_fault_snapshots_index_taken_from_memory SnapshotIndexFromMemory 5,
    planted_fault_resume_onto_another_snapshots_parts ResumeOntoForeignParts 30,
    planted_fault_late_clear_over_a_new_peer LateClear 26,
    planted_fault_read_index_before_the_own_terms_entry ReadIndexBeforeOwnTerm 1,
    planted_fault_a_wiped_store_votes WipedStoreVotes 0,
    planted_fault_truncated_entries_stay_in_memory TruncatedKeptInMemory 0,
    planted_fault_clock_lost_by_a_split ClockLostBySplit 58,
    planted_fault_peer_created_in_a_covered_range CoveredRangeIgnored 3,
    planted_fault_directory_drops_what_a_report_does_not_cover UncoveredRangeDropped 13,
    planted_fault_promotion_before_catch_up PromotedBeforeCatchUp 1,
    planted_fault_removal_before_addition RemovedBeforeAdded 1,
    planted_fault_step_without_its_epoch_check StepWithoutEpochCheck 117,
    planted_fault_timestamp_without_a_lease TimestampWithoutLease 9,
    planted_fault_changes_proposed_in_another_term ChangesInAnotherTerm 18,
    planted_fault_latches_released_at_the_deadline LatchesReleasedAtDeadline 60,
    planted_fault_snapshot_before_the_latches SnapshotBeforeLatches 0,
    planted_fault_read_does_not_raise_max_ts ReadWithoutMaxTs 1,
    planted_fault_read_ignores_in_flight_locks ReadIgnoresInFlight 1,
    planted_fault_snapshot_before_the_wait_for_in_flight_locks SnapshotBeforeInFlightWait 2,
    planted_fault_max_ts_read_before_the_locks_are_in_flight MaxTsBeforeInFlight 2,
    planted_fault_new_leader_without_a_timestamp_or_safe_points NewLeaderNotSynced 52,
    planted_fault_future_timestamp_accepted FutureTimestampAccepted 1,
    planted_fault_lock_below_the_safe_point LockBelowSafePoint 2,
    planted_fault_locks_resolved_before_earlier_commands_finish RoundWithoutBarrier 46,
    planted_fault_versions_deleted_before_the_round_is_complete CollectedBeforeRoundEnds 1,
    planted_fault_delete_marker_removed_first MarkerDeletedFirst 1,
    planted_fault_read_below_the_safe_point ReadBelowSafePoint 1,
    planted_fault_rollback_without_a_record RollbackWithoutRecord 5,
    planted_fault_rollback_trusts_its_caller RollbackTrustsCaller 45,
    planted_fault_lock_resolution_trusts_its_caller ResolveTrustsCaller 9,
    planted_fault_waiter_survives_its_rollback WaiterSurvivesRollback 9,
    planted_fault_gc_of_a_client_expires_a_live_lock MaximumExpiresLiveLock 18,
}

#[test]
fn every_fault_has_a_test() {
    assert_eq!(TESTED, Fault::ALL);
}

/// Number of seeds that are played without a fault. Most faults are found in fewer.
const CLEAN_SEEDS: u64 = 60;

#[test]
fn seeds_that_find_planted_faults_are_clean_without_them() {
    let _nothing = plant(None);
    for seed in 0..CLEAN_SEEDS {
        if let Err(failure) = Plan::draw(seed).run() {
            panic!("seed {seed}: {failure}");
        }
    }
}
