//! Tests that the simulator's random scenarios (the default swarm, or its transactional variant)
//! detect every planted fault within a bounded number of seeds.
//!
//! For each fault, `make sim` prints the checker that detects it and the number of seeds needed
//! (the median over several seed ranges). The first seeds, which detect most faults, are also run
//! without a planted fault.

mod search;
mod split_clock;

// The C library's allocator would take a seventh of a simulation's time.
use strata_allocator as _;

use search::must_be_found;
use strata_planted_faults::{Fault, plant};
use strata_sim::swarm::Plan;

/// Declares a test for each fault, with a seed that detects it.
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
    planted_fault_acknowledgement_before_sync_is_detected AcknowledgeBeforeSync 0,
    planted_fault_second_vote_after_restart_is_detected VoteTwiceAfterRestart 0,
    planted_fault_lease_read_after_a_transfer_is_detected LeaseReadAfterTransfer 7,
    planted_fault_snapshot_without_sessions_is_detected SnapshotWithoutSessions 1,
    planted_fault_log_deletion_before_data_is_durable_is_detected LogDeletedBeforeDurable 1,
    planted_fault_commit_of_an_old_term_entry_is_detected OldTermCommittedByCounting 0,
    planted_fault_applying_a_stale_snapshot_is_detected StaleSnapshotApplied 27,
    planted_fault_ignored_conf_state_is_detected ConfStateIgnored 4,
    planted_fault_flush_on_the_apply_thread_is_detected FlushOnApplyThread 31,
    planted_fault_compaction_above_the_applied_index_is_detected CompactAboveApplied 3,
    planted_fault_leader_counting_its_unsynced_log_is_detected OwnLogCountedBeforeSync 1,
    planted_fault_apply_before_the_local_sync_is_detected AppliedBeforeOwnSync 1,
    planted_fault_lease_forgotten_after_restart_is_detected LeaseForgottenAfterRestart 133,
    planted_fault_lease_starting_at_the_response_is_detected LeaseFromResponse 79,
    planted_fault_replaying_missed_ticks_in_a_burst_is_detected TickBurst 63,
    planted_fault_accepting_a_late_timeout_now_is_detected LateTimeoutNow 10,
    planted_fault_read_without_a_generation_recheck_is_detected ReadWithoutSecondCheck 43,
    planted_fault_proposal_past_its_deadline_is_detected ProposedPastDeadline 6,
    planted_fault_cas_ignoring_the_pending_batch_is_detected CasPastPendingBatch 1,
    planted_fault_expiry_by_the_local_clock_is_detected ExpiryByLocalClock 0,
    planted_fault_unknown_session_treated_as_new_is_detected UnknownSessionAsNew 45,
    planted_fault_unsynced_conf_change_is_detected ConfChangeNotSynced 3,
    planted_fault_snapshot_meta_in_only_one_engine_is_detected SnapshotMetaInOneEngine 3,
    planted_fault_vote_forgotten_on_peer_creation_is_detected VoteForgottenAtCreation 4,
    planted_fault_applied_index_ahead_of_the_data_is_detected AppliedAheadOfData 0,
    planted_fault_snapshot_index_taken_from_memory_is_detected SnapshotIndexFromMemory 1,
    planted_fault_resuming_from_the_wrong_snapshot_is_detected ResumeOntoForeignParts 21,
    planted_fault_late_cleanup_erasing_a_new_peers_data_is_detected LateClear 26,
    planted_fault_read_index_before_the_first_commit_is_detected ReadIndexBeforeOwnTerm 11,
    planted_fault_vote_by_a_wiped_store_is_detected WipedStoreVotes 0,
    planted_fault_caching_of_truncated_entries_is_detected TruncatedKeptInMemory 0,
    planted_fault_peer_created_in_an_occupied_range_is_detected CoveredRangeIgnored 3,
    planted_fault_gap_in_the_region_directory_is_detected UncoveredRangeDropped 13,
    planted_fault_promoting_a_lagging_learner_is_detected PromotedBeforeCatchUp 1,
    planted_fault_removing_a_peer_before_adding_its_replacement_is_detected RemovedBeforeAdded 1,
    planted_fault_scheduler_step_without_an_epoch_check_is_detected StepWithoutEpochCheck 4,
    planted_fault_timestamp_without_a_lease_is_detected TimestampWithoutLease 12,
    planted_fault_unchecked_incarnation_is_detected IncarnationNotChecked 2,
    planted_fault_accepted_clone_is_detected CloneAccepted 9,
    planted_fault_vote_by_a_reverted_store_is_detected RevertNotDetected 14,
    planted_fault_level_raised_without_the_silent_stores_is_detected LevelIgnoresSilentStores 76,
    planted_fault_evacuation_to_a_stopping_store_is_detected EvacuatedToStoppingStore 55,
    planted_fault_leaders_staying_at_a_cut_link_is_detected LeadersStayAtCutLink 10,
    planted_fault_proposal_in_another_term_is_detected ChangesInAnotherTerm 33,
    planted_fault_latch_release_at_the_deadline_is_detected LatchesReleasedAtDeadline 40,
    planted_fault_snapshot_taken_before_latching_is_detected SnapshotBeforeLatches 1,
    planted_fault_read_not_raising_max_ts_is_detected ReadWithoutMaxTs 2,
    planted_fault_read_ignoring_in_flight_locks_is_detected ReadIgnoresInFlight 2,
    planted_fault_snapshot_before_the_lock_wait_is_detected SnapshotBeforeInFlightWait 2,
    planted_fault_reading_max_ts_too_early_is_detected MaxTsBeforeInFlight 3,
    planted_fault_new_leader_with_stale_timestamps_is_detected NewLeaderNotSynced 14,
    planted_fault_accepting_a_future_timestamp_is_detected FutureTimestampAccepted 1,
    planted_fault_lock_below_the_safe_point_is_detected LockBelowSafePoint 1,
    planted_fault_gc_round_without_a_barrier_is_detected RoundWithoutBarrier 9,
    planted_fault_deletion_before_the_gc_round_ends_is_detected CollectedBeforeRoundEnds 1,
    planted_fault_removing_the_delete_marker_first_is_detected MarkerDeletedFirst 1,
    planted_fault_read_below_the_safe_point_is_detected ReadBelowSafePoint 1,
    planted_fault_rollback_without_a_record_is_detected RollbackWithoutRecord 1,
    planted_fault_unverified_rollback_is_detected RollbackTrustsCaller 6,
    planted_fault_unverified_lock_resolution_is_detected ResolveTrustsCaller 30,
    planted_fault_waiter_surviving_its_rollback_is_detected WaiterSurvivesRollback 25,
    planted_fault_client_gc_expiring_a_live_lock_is_detected MaximumExpiresLiveLock 18,
}

#[test]
fn planted_fault_that_ignores_disk_space_is_detected_in_liveness_mode() {
    must_be_found(Fault::DiskSpaceIgnored, 16);
}

#[test]
fn every_fault_has_a_test() {
    let searched = Fault::ALL
        .iter()
        .filter(|fault| **fault != split_clock::FAULT);
    assert_eq!(TESTED, Vec::from_iter(searched.copied()));
}

/// Number of seeds that are run without a planted fault. Most faults are detected by one of these
/// seeds.
const CLEAN_SEEDS: u64 = 60;

#[test]
fn first_seeds_have_no_violations_without_planted_faults() {
    let _nothing = plant(None);
    for seed in 0..CLEAN_SEEDS {
        if let Err(failure) = Plan::draw(seed).run() {
            panic!("seed {seed}: {failure}");
        }
    }
}
