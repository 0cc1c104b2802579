//! An in-memory storage for tests and examples.
//!
//! Clones share their state, like handles to one disk, so a test can keep one clone and give
//! another to the node. After a simulated crash, the log holds only the entries that were passed to
//! `append`. Compaction discards entries, but remembers the ID of the last one as the truncation
//! point.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use strata_proto::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};

use crate::storage::{RaftState, Storage, StorageError};
use crate::types::{EntryId, Index, PeerId, Term, limit_entries};

#[derive(Debug, Default)]
struct Core {
    state: RaftState,
    /// ID of the entry that precedes `entries`.
    truncated: EntryId,
    entries: Vec<Entry>,
    snapshot: Snapshot,
    /// Number of upcoming `snapshot` calls that return "temporarily unavailable".
    unavailable_snapshots: u32,
}

/// Log, hard state, conf state and snapshot in memory.
#[derive(Clone, Debug, Default)]
pub struct MemStorage {
    core: Arc<Mutex<Core>>,
}

impl MemStorage {
    /// Creates an empty log without members.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty log for a group of `voters` and `learners`.
    pub fn new_with_conf_state(
        voters: impl IntoIterator<Item = PeerId>,
        learners: impl IntoIterator<Item = PeerId>,
    ) -> Self {
        let storage = Self::new();
        storage.set_conf_state(ConfState {
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            ..ConfState::default()
        });
        storage
    }

    fn lock(&self) -> MutexGuard<'_, Core> {
        // Poisoning is harmless: no panic leaves the state partially updated.
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Saves term, vote and commit index.
    pub fn set_hard_state(&self, hard_state: HardState) {
        self.lock().state.hard_state = hard_state;
    }

    /// Saves the membership.
    pub fn set_conf_state(&self, conf_state: ConfState) {
        self.lock().state.conf_state = conf_state;
    }

    /// Returns the saved hard state.
    pub fn hard_state(&self) -> HardState {
        self.lock().state.hard_state
    }

    /// Returns all entries of the log, in order.
    pub fn all_entries(&self) -> Vec<Entry> {
        self.lock().entries.clone()
    }

    /// Writes `entries`, overwriting the log from the first entry's index onwards.
    ///
    /// # Panics
    /// If the entries would leave a gap after the last entry, or overlap the compacted prefix.
    pub fn append(&self, entries: &[Entry]) {
        let Some(first) = entries.first() else {
            return;
        };
        let mut core = self.lock();
        let offset = core.truncated.index + 1;
        assert!(
            first.index >= offset && first.index <= offset + core.entries.len() as u64,
            "append at {} to a log of [{offset}, {})",
            first.index,
            offset + core.entries.len() as u64
        );
        core.entries.truncate((first.index - offset) as usize);
        core.entries.extend_from_slice(entries);
    }

    /// Drops the entries up to `index`, which becomes the truncation point.
    pub fn compact(&self, index: Index) -> Result<(), StorageError> {
        let mut core = self.lock();
        if index <= core.truncated.index {
            return Err(StorageError::Compacted);
        }
        let term = core.term(index)?;
        let dropped = (index - core.truncated.index) as usize;
        core.entries.drain(..dropped);
        core.truncated = EntryId { term, index };
        Ok(())
    }

    /// Replaces the whole log with a snapshot. Fails with `Compacted` if the snapshot is older than
    /// the log's truncation point.
    pub fn apply_snapshot(&self, snapshot: Snapshot) -> Result<(), StorageError> {
        let meta = snapshot.metadata.clone().unwrap_or_default();
        let mut core = self.lock();
        if meta.index < core.truncated.index {
            return Err(StorageError::Compacted);
        }
        core.truncated = EntryId {
            term: meta.term,
            index: meta.index,
        };
        core.entries.clear();
        core.state.hard_state.term = core.state.hard_state.term.max(meta.term);
        core.state.hard_state.commit = core.state.hard_state.commit.max(meta.index);
        core.state.conf_state = meta.conf_state.unwrap_or_default();
        core.snapshot = snapshot;
        Ok(())
    }

    /// Creates a snapshot of the state machine at `index`, and stores it for followers.
    /// `conf_state` defaults to the saved membership. Fails with `Compacted` if a snapshot at
    /// `index` or later is already stored, and with `Unavailable` if the log does not reach
    /// `index`.
    pub fn create_snapshot(
        &self,
        index: Index,
        conf_state: Option<ConfState>,
        data: Bytes,
    ) -> Result<Snapshot, StorageError> {
        let mut core = self.lock();
        if index <= core.snapshot_index() {
            return Err(StorageError::Compacted);
        }
        let term = core.term(index)?;
        let conf_state = conf_state.unwrap_or_else(|| core.state.conf_state.clone());
        core.snapshot = Snapshot {
            data,
            metadata: Some(SnapshotMetadata {
                conf_state: Some(conf_state),
                index,
                term,
            }),
        };
        Ok(core.snapshot.clone())
    }

    /// Returns the snapshot that is stored for followers. Its index is 0 if there is none.
    pub fn kept_snapshot(&self) -> Snapshot {
        self.lock().snapshot.clone()
    }

    /// Makes the next `times` calls of `snapshot` return "temporarily unavailable".
    pub fn make_snapshot_unavailable(&self, times: u32) {
        self.lock().unavailable_snapshots = times;
    }
}

impl Core {
    fn last_index(&self) -> Index {
        self.truncated.index + self.entries.len() as u64
    }

    fn snapshot_index(&self) -> Index {
        self.snapshot.metadata.as_ref().map_or(0, |m| m.index)
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index < self.truncated.index {
            return Err(StorageError::Compacted);
        }
        let at = (index - self.truncated.index - 1) as usize;
        match self.entries.get(at) {
            Some(entry) => Ok(entry.term),
            None => Err(StorageError::Unavailable),
        }
    }
}

impl Storage for MemStorage {
    fn initial_state(&self) -> Result<RaftState, StorageError> {
        Ok(self.lock().state.clone())
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let core = self.lock();
        let offset = core.truncated.index + 1;
        if low < offset {
            return Err(StorageError::Compacted);
        }
        if high > core.last_index() + 1 || low > high {
            return Err(StorageError::Unavailable);
        }
        let range = &core.entries[(low - offset) as usize..(high - offset) as usize];
        let mut entries = range.to_vec();
        limit_entries(&mut entries, max_bytes);
        Ok(entries)
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        self.lock().term(index)
    }

    fn first_index(&self) -> Result<Index, StorageError> {
        Ok(self.lock().truncated.index + 1)
    }

    fn last_index(&self) -> Result<Index, StorageError> {
        Ok(self.lock().last_index())
    }

    fn snapshot(&self, request_index: Index, _to: PeerId) -> Result<Snapshot, StorageError> {
        let mut core = self.lock();
        if core.unavailable_snapshots > 0 {
            core.unavailable_snapshots -= 1;
            return Err(StorageError::SnapshotTemporarilyUnavailable);
        }
        if core.snapshot_index() == 0 || core.snapshot_index() < request_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable);
        }
        Ok(core.snapshot.clone())
    }
}
