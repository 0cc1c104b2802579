//! Tests that each planted fault is detected by two of the default seeds, or has a scripted test.

mod advice;
mod control_plane;
#[path = "../common/default_seeds.rs"]
mod default_seeds;
mod search;
mod split_clock;

// The C library's allocator would take a seventh of a simulation's time.
use strata_allocator as _;

use search::{detects, must_be_found};
use strata_planted_faults::Fault;
use strata_sim::LastingKind;

/// Declares a test for each fault, with the seeds to try first.
macro_rules! planted_faults {
    ($($test:ident $fault:ident $hints:tt,)+) => {
        $(
            #[test]
            fn $test() {
                must_be_found(Fault::$fault, &$hints);
            }
        )+

        /// The faults that have a test.
        const TESTED: &[Fault] = &[$(Fault::$fault),+];
    };
}

planted_faults! {
    planted_fault_acknowledgement_before_sync_is_detected AcknowledgeBeforeSync [0, 1],
    planted_fault_second_vote_after_restart_is_detected VoteTwiceAfterRestart [0, 1],
    planted_fault_lease_read_after_a_transfer_is_detected LeaseReadAfterTransfer [3, 7],
    planted_fault_snapshot_without_sessions_is_detected SnapshotWithoutSessions [1, 2],
    planted_fault_log_deletion_before_data_is_durable_is_detected LogDeletedBeforeDurable [1, 3],
    planted_fault_commit_of_an_old_term_entry_is_detected OldTermCommittedByCounting [0, 2],
    planted_fault_ignored_conf_state_is_detected ConfStateIgnored [4, 5],
    planted_fault_flush_on_the_apply_thread_is_detected FlushOnApplyThread [4, 31],
    planted_fault_compaction_above_the_applied_index_is_detected CompactAboveApplied [3, 4],
    planted_fault_leader_counting_its_unsynced_log_is_detected OwnLogCountedBeforeSync [1, 2],
    planted_fault_apply_before_the_local_sync_is_detected AppliedBeforeOwnSync [1, 3],
    planted_fault_read_without_a_generation_recheck_is_detected ReadWithoutSecondCheck [26, 112],
    planted_fault_proposal_past_its_deadline_is_detected ProposedPastDeadline [6, 7],
    planted_fault_cas_ignoring_the_pending_batch_is_detected CasPastPendingBatch [1, 2],
    planted_fault_expiry_by_the_local_clock_is_detected ExpiryByLocalClock [0, 1],
    planted_fault_unsynced_conf_change_is_detected ConfChangeNotSynced [4, 35],
    planted_fault_snapshot_meta_in_only_one_engine_is_detected SnapshotMetaInOneEngine [3, 4],
    planted_fault_applied_index_ahead_of_the_data_is_detected AppliedAheadOfData [1, 2],
    planted_fault_snapshot_index_taken_from_memory_is_detected SnapshotIndexFromMemory [3, 8],
    planted_fault_resuming_from_the_wrong_snapshot_is_detected ResumeOntoForeignParts [12, 21],
    planted_fault_late_cleanup_erasing_a_new_peers_data_is_detected LateClear [26, 27],
    planted_fault_read_index_before_the_first_commit_is_detected ReadIndexBeforeOwnTerm [11, 12],
    planted_fault_vote_by_a_wiped_store_is_detected WipedStoreVotes [0, 1],
    planted_fault_caching_of_truncated_entries_is_detected TruncatedKeptInMemory [1, 2],
    planted_fault_peer_created_in_an_occupied_range_is_detected CoveredRangeIgnored [3, 4],
    planted_fault_gap_in_the_region_directory_is_detected UncoveredRangeDropped [23, 91],
    planted_fault_promoting_a_lagging_learner_is_detected PromotedBeforeCatchUp [1, 2],
    planted_fault_removing_a_peer_before_adding_its_replacement_is_detected RemovedBeforeAdded [1, 2],
    planted_fault_timestamp_without_a_lease_is_detected TimestampWithoutLease [12, 18],
    planted_fault_unchecked_incarnation_is_detected IncarnationNotChecked [2, 3],
    planted_fault_accepted_clone_is_detected CloneAccepted [9, 10],
    planted_fault_vote_by_a_reverted_store_is_detected RevertNotDetected [14, 15],
    planted_fault_leaders_staying_at_a_cut_link_is_detected LeadersStayAtCutLink [10, 22],
    planted_fault_snapshot_taken_before_latching_is_detected SnapshotBeforeLatches [0, 1],
    planted_fault_read_not_raising_max_ts_is_detected ReadWithoutMaxTs [1, 2],
    planted_fault_read_ignoring_in_flight_locks_is_detected ReadIgnoresInFlight [0, 1],
    planted_fault_snapshot_before_the_lock_wait_is_detected SnapshotBeforeInFlightWait [0, 1],
    planted_fault_reading_max_ts_too_early_is_detected MaxTsBeforeInFlight [3, 14],
    planted_fault_accepting_a_future_timestamp_is_detected FutureTimestampAccepted [1, 2],
    planted_fault_lock_below_the_safe_point_is_detected LockBelowSafePoint [13, 18],
    planted_fault_deletion_before_the_gc_round_ends_is_detected CollectedBeforeRoundEnds [1, 3],
    planted_fault_removing_the_delete_marker_first_is_detected MarkerDeletedFirst [1, 5],
    planted_fault_read_below_the_safe_point_is_detected ReadBelowSafePoint [1, 3],
    planted_fault_rollback_without_a_record_is_detected RollbackWithoutRecord [26, 33],
}

/// This fault also has scripted scenarios, so one detection suffices.
#[test]
fn planted_fault_that_ignores_disk_space_is_detected_in_liveness_mode() {
    let mut seeds = default_seeds::liveness(LastingKind::FullDisk).into_iter();
    assert!(seeds.any(|seed| detects(Fault::DiskSpaceIgnored, seed)));
}

#[test]
fn every_fault_has_a_test() {
    let mut tested = [
        TESTED,
        advice::FAULTS,
        control_plane::FAULTS,
        Fault::RARE_IN_RAFT,
        Fault::RARE_IN_RAFTSTORE,
        Fault::RARE_IN_TXN,
    ]
    .concat();
    tested.push(split_clock::FAULT);
    tested.sort_unstable();
    tested.dedup();
    assert_eq!(tested, Fault::ALL);
}
