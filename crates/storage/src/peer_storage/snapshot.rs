//! A replica's snapshot state. On the sending side, Raft requests a snapshot, which is generated
//! and then handed to Raft. On the receiving side, a snapshot is installed and replaces the whole
//! log.
//!
//! ```text
//! Relaxed --Raft asks--> (request) --begin_generating--> Generating --> Generated --> Relaxed
//! any --restore--> Applying --finish_restore--> Relaxed
//! ```
//! Raft calls [`Storage::snapshot`](strata_raft::Storage::snapshot), which records the request and
//! reports that no snapshot is available yet. The replica's driver then starts the generation. Once
//! that has finished, Raft's next call returns the snapshot.
//!
//! Invariant: in the Applying phase, the replica offers no snapshot and its data must not be read.

use prost::Message;
use strata_proto::eraftpb::{Entry, HardState, Snapshot};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{RaftApplyState, SnapshotMeta};
use strata_raft::StorageError;

use super::PeerStorage;
use crate::batch::WriteBatch;
use crate::engine::Engine;
use crate::snapshot::to_raft;

/// Progress of a replica's snapshot.
#[derive(Debug, Default)]
enum Phase {
    /// No snapshot exists or is being generated.
    #[default]
    Relaxed,
    /// A snapshot is being generated.
    Generating,
    /// A snapshot is ready to send.
    Generated(Box<SnapshotMeta>),
    /// A received snapshot is being installed.
    Applying,
}

/// Snapshot state of a replica.
#[derive(Debug, Default)]
pub(super) struct SnapshotState {
    phase: Phase,
    /// Whether Raft requested a snapshot while none was available.
    requested: bool,
    /// Number of failed generation attempts since the last success.
    failures: u32,
}

impl SnapshotState {
    /// Returns the generated snapshot to Raft. If there is none, records that Raft requested one.
    pub(super) fn offer(&mut self, request_index: u64, to: u64) -> Result<Snapshot, StorageError> {
        if let Phase::Generated(meta) = &self.phase {
            // If the snapshot was generated before the follower joined the region, the follower is
            // not in the snapshot's member list and would refuse the snapshot.
            let region = meta.region.as_ref();
            let is_member = region.is_some_and(|region| region.peer(to).is_some());
            if meta.index >= request_index && is_member {
                return Ok(to_raft(meta));
            }
            self.phase = Phase::Relaxed;
        }
        if matches!(self.phase, Phase::Relaxed) {
            self.requested = true;
        }
        Err(StorageError::SnapshotTemporarilyUnavailable)
    }
}

impl<E: Engine> PeerStorage<E> {
    /// Returns whether Raft has requested a snapshot whose generation has not started yet.
    pub fn has_snapshot_request(&self) -> bool {
        self.snapshot.borrow().requested
    }

    /// Clears the request and records that a snapshot is being generated.
    ///
    /// # Panics
    /// If a snapshot is already being generated, ready to send or being installed.
    pub fn begin_generating(&mut self) {
        let state = self.snapshot.get_mut();
        assert!(
            matches!(state.phase, Phase::Relaxed),
            "region {}: snapshot generation requested in state {:?}",
            self.region.id,
            state.phase
        );
        state.requested = false;
        state.phase = Phase::Generating;
    }

    /// Records the result of snapshot generation. `generated` is `None` if the generation failed.
    /// The result is discarded if an installation has started in the meantime.
    pub fn end_generating(&mut self, generated: Option<SnapshotMeta>) {
        let state = self.snapshot.get_mut();
        state.failures = match &generated {
            Some(_) => 0,
            None => state.failures.saturating_add(1),
        };
        if matches!(state.phase, Phase::Generating) {
            state.phase = generated.map_or(Phase::Relaxed, |meta| Phase::Generated(Box::new(meta)));
        }
    }

    /// Returns the number of failed generation attempts since the last success.
    pub fn snapshot_failures(&self) -> u32 {
        self.snapshot.borrow().failures
    }

    /// Returns the index of the snapshot that is ready to send, if any.
    pub fn generated_index(&self) -> Option<u64> {
        match &self.snapshot.borrow().phase {
            Phase::Generated(meta) => Some(meta.index),
            Phase::Relaxed | Phase::Generating | Phase::Applying => None,
        }
    }

    /// Returns the metadata of the snapshot that is ready to send, if any.
    pub fn generated(&self) -> Option<SnapshotMeta> {
        match &self.snapshot.borrow().phase {
            Phase::Generated(meta) => Some((**meta).clone()),
            Phase::Relaxed | Phase::Generating | Phase::Applying => None,
        }
    }

    /// Discards the generated snapshot and any pending request.
    pub fn drop_generated(&mut self) {
        let state = self.snapshot.get_mut();
        state.requested = false;
        if matches!(state.phase, Phase::Generated(_)) {
            state.phase = Phase::Relaxed;
        }
    }

    /// Returns whether a snapshot is being installed.
    pub fn is_applying(&self) -> bool {
        matches!(self.snapshot.borrow().phase, Phase::Applying)
    }

    /// Puts the replica back in the Applying phase. Called at startup if the region's stored state
    /// is Applying, so that the interrupted installation can be repeated.
    pub fn resume_applying(&mut self) {
        self.snapshot.get_mut().phase = Phase::Applying;
    }

    /// Handles the snapshot in Ready `number`. After this call, reads see the snapshot's region,
    /// log position and apply state, and the log holds only `entries`, which come from the same
    /// Ready. `batch` must already contain the changes that clear the old log. This call appends
    /// the new entries and Raft state to `batch`.
    ///
    /// # Panics
    /// If the snapshot's index is not above the applied index, the replica has writes in flight, or
    /// the hard state regresses.
    pub fn restore(
        &mut self,
        number: u64,
        region: Region,
        apply_state: RaftApplyState,
        hard_state: &HardState,
        entries: &[Entry],
        batch: &mut WriteBatch,
    ) {
        let region_id = self.region.id;
        assert_eq!(region.id, region_id, "region id changed");
        assert!(
            apply_state.applied_index > self.apply_state.applied_index,
            "region {region_id}: snapshot at {}, applied is {}",
            apply_state.applied_index,
            self.apply_state.applied_index
        );
        assert!(
            self.unpersisted.is_empty(),
            "region {region_id}: a snapshot follows {} writes that are still in flight",
            self.unpersisted.len()
        );
        *self.snapshot.get_mut() = SnapshotState {
            phase: Phase::Applying,
            ..SnapshotState::default()
        };
        self.region = region;
        self.apply_state = apply_state;
        self.last_index = apply_state.truncated_index;
        self.last_term = apply_state.truncated_term;
        self.log_bytes = 0;
        self.cache.clear();
        self.fetches.get_mut().invalidate();
        // Mark the snapshot's own index as unpersisted until the batch is synced.
        self.unpersisted.push_back((number, self.last_index));
        // Raise the commit index to the snapshot's index. Startup uses the stored commit index to
        // determine whether this batch reached the Raft engine.
        let hard_state = HardState {
            commit: hard_state.commit.max(self.last_index),
            ..*hard_state
        };
        self.append(number, entries, Some(&hard_state), batch);
    }

    /// Records that the installation is complete: the snapshot's data is in place, and the region
    /// state `Normal` has been synced.
    pub fn finish_restore(&mut self) {
        let state = self.snapshot.get_mut();
        assert!(
            matches!(state.phase, Phase::Applying),
            "region {}: an install ended in state {:?}",
            self.region.id,
            state.phase
        );
        state.phase = Phase::Relaxed;
    }

    /// Returns the encoded size of the log after the truncated index. It is an estimate, because
    /// compacted or replaced entries are assumed to be of average size.
    pub fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// Reduces the estimated log size proportionally, after `removed` entries were removed from a
    /// log of `before` entries.
    pub(super) fn shrink_log_bytes(&mut self, before: u64, removed: u64) {
        if let Some(kept) = before.checked_sub(removed).filter(|_| before > 0) {
            let share = u128::from(self.log_bytes) * u128::from(kept) / u128::from(before);
            self.log_bytes = share as u64;
        }
    }

    /// Adds the size of `entries` to the log size.
    pub(super) fn grow_log_bytes(&mut self, entries: &[Entry]) {
        let added = entries.iter().map(|entry| entry.encoded_len() as u64);
        self.log_bytes += added.sum::<u64>();
    }
}
