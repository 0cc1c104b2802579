//! The log of one replica: the stored part, the unstable end over it, and how far each
//! stage has come.
//!
//! ```text
//! truncation point .. first .. applied .. applying .. committed .. last
//!                                   persisted: synced in this replica's own log, <= last
//! ```
//!
//! Entries are appended at the end, given to the driver to be written (`take_write`), read from the
//! storage from `stable` on, and counted as persisted when the driver reports that their Ready is
//! synced. Committed and persisted entries are given to the driver to be applied.
//!
//! Invariants (`check_invariants`)
//! * `applied <= applying <= committed <= last` and `persisted <= last`;
//! * `applying <= persisted`, except up to the index of the latest snapshot, while that is not
//!   synced;
//! * `first - 1 <= committed`; `committed` never decreases and what it covers never changes.
//!
//! When the log is truncated, a write in flight counts only up to the new end: a later Ready writes
//! the entries behind it again, even if index and term are the same.

mod synced_commit;
mod unstable;
mod writes;

use strata_proto::eraftpb::{Entry, EntryType, Snapshot};

use crate::storage::{Storage, StorageError};
use crate::types::{EntryId, Index, PeerId, Term, count_within};
use synced_commit::SyncedCommit;
use unstable::Unstable;
pub(crate) use unstable::snapshot_id;
use writes::Writes;

/// Bytes of entries looked at in one go for changes.
const SCAN_BYTES: u64 = 1 << 20;

/// Why entries from a leader do not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendRefusal {
    /// The entry before the first new one is not the same here.
    PrevMismatch,
    /// A committed entry would be replaced: no correct leader asks for that.
    ConflictWithCommitted,
}

/// The log; see the module.
pub(crate) struct RaftLog<S> {
    storage: S,
    unstable: Unstable,
    writes: Writes,
    committed: Index,
    persisted: Index,
    applying: Index,
    applied: Index,
    /// Index of the latest snapshot from a leader; it waits while it is above `applied`.
    restored: Index,
    /// How often entries were replaced by a later leader's.
    conflicts: u64,
    /// `None` without [`Config::sync_changes`](crate::Config::sync_changes).
    synced_commit: Option<SyncedCommit>,
}

/// True for an entry that changes the group's membership or the data that it holds. A command of the
/// latter kind has a context ([`RawNode::propose_change`](crate::RawNode::propose_change)).
pub(crate) fn is_change(entry: &Entry) -> bool {
    entry.entry_type != EntryType::EntryNormal as i32 || !entry.context.is_empty()
}

impl<S: Storage> RaftLog<S> {
    /// The log that `storage` holds: everything in it is persisted, everything up to
    /// `applied` is applied. The caller has checked
    /// `first - 1 <= applied <= committed <= last`. `sync_changes`: see
    /// [`Config`](crate::Config::sync_changes).
    pub fn new(
        storage: S,
        committed: Index,
        applied: Index,
        sync_changes: bool,
    ) -> Result<Self, StorageError> {
        let index = storage.last_index()?;
        let term = storage.term(index)?;
        let log = Self {
            storage,
            unstable: Unstable::new(EntryId { term, index }),
            writes: Writes::default(),
            committed,
            persisted: index,
            applying: applied,
            applied,
            restored: 0,
            conflicts: 0,
            synced_commit: sync_changes.then(SyncedCommit::default),
        };
        log.check_invariants();
        Ok(log)
    }

    pub fn storage(&self) -> &S {
        &self.storage
    }

    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    pub fn committed(&self) -> Index {
        self.committed
    }

    pub fn persisted(&self) -> Index {
        self.persisted
    }

    pub fn applied(&self) -> Index {
        self.applied
    }

    pub fn applying(&self) -> Index {
        self.applying
    }

    /// How often entries were replaced by a later leader's.
    pub fn conflicts(&self) -> u64 {
        self.conflicts
    }

    pub fn last_index(&self) -> Index {
        self.unstable.last().index
    }

    /// Id of the last entry.
    pub fn last(&self) -> EntryId {
        self.unstable.last()
    }

    /// Index of the first entry; one past the truncation point.
    pub fn first_index(&self) -> Index {
        match self.unstable.snapshot_id() {
            Some(id) => id.index + 1,
            None => must(self.storage.first_index(), "first index"),
        }
    }

    /// The snapshot to be installed.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.unstable.snapshot()
    }

    pub fn has_snapshot(&self) -> bool {
        self.unstable.snapshot().is_some()
    }

    /// Whether a snapshot from a leader is not reported as applied yet.
    pub fn awaits_snapshot(&self) -> bool {
        self.applied < self.restored
    }

    /// Term of the entry at `index`, also at the truncation point. `Compacted` before it,
    /// `Unavailable` behind the last entry.
    pub fn term(&self, index: Index) -> Result<Term, StorageError> {
        if let Some(term) = self.unstable.term(index) {
            return Ok(term);
        }
        if index > self.last_index() {
            return Err(StorageError::Unavailable);
        }
        if self.has_snapshot() {
            return Err(StorageError::Compacted);
        }
        match self.storage.term(index) {
            Err(StorageError::Other(text)) => must(Err(StorageError::Other(text)), "term"),
            response => response,
        }
    }

    /// Whether the log holds the entry `id`.
    pub fn matches(&self, id: EntryId) -> bool {
        self.term(id.index).is_ok_and(|term| term == id.term)
    }

    /// Whether a log that ends in `last` is at least as new as this one (section 5.4.1).
    pub fn is_up_to_date(&self, last: EntryId) -> bool {
        last >= self.last()
    }

    /// Entries in `[low, high)`, as many from the beginning as fit into `max_bytes`, at
    /// least one if there is one.
    pub fn entries(
        &self,
        low: Index,
        high: Index,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let offset = self.unstable.offset();
        if low >= high {
            return Ok(Vec::new());
        }
        if low >= offset {
            let range = self.unstable.slice(low, high);
            return Ok(range[..count_within(range, max_bytes)].to_vec());
        }
        if self.has_snapshot() {
            return Err(StorageError::Compacted);
        }
        let stored_end = high.min(offset);
        let mut entries = match self.storage.entries(low, stored_end, max_bytes) {
            Err(StorageError::Other(text)) => must(Err(StorageError::Other(text)), "entries"),
            response => response?,
        };
        assert!(
            !entries.is_empty() && entries[0].index == low,
            "storage returned {} entries for [{low}, {stored_end})",
            entries.len()
        );
        if high > offset && entries.len() as u64 == stored_end - low {
            let used: u64 = entries.iter().map(crate::types::entry_bytes).sum();
            if used < max_bytes {
                let range = self.unstable.slice(offset, high);
                let mut bytes = used;
                for entry in range {
                    bytes = bytes.saturating_add(crate::types::entry_bytes(entry));
                    if bytes > max_bytes {
                        break;
                    }
                    entries.push(entry.clone());
                }
            }
        }
        Ok(entries)
    }

    /// As [`Storage::prefetch`].
    pub fn prefetch(&self, reader: PeerId, low: Index, calls: usize) -> bool {
        low >= self.unstable.offset() || self.storage.prefetch(reader, low, calls)
    }

    /// Appends an entry that a leader makes.
    pub fn push(&mut self, entry: Entry) {
        self.unstable.push(entry);
    }

    /// Takes a leader's entries behind `prev` and returns the index of the last of them. Entries
    /// that match stay as they are; the log is truncated before the first that conflicts (section
    /// 5.3). The caller has checked that indices follow one another.
    pub fn append_from_leader(
        &mut self,
        prev: EntryId,
        mut entries: Vec<Entry>,
    ) -> Result<Index, AppendRefusal> {
        if !self.matches(prev) {
            return Err(AppendRefusal::PrevMismatch);
        }
        let last_new = entries.last().map_or(prev.index, |entry| entry.index);
        let known = entries
            .iter()
            .take_while(|entry| self.matches(EntryId::of(entry)))
            .count();
        if known == entries.len() {
            return Ok(last_new);
        }
        let first_new = entries[known].index;
        if first_new <= self.committed {
            return Err(AppendRefusal::ConflictWithCommitted);
        }
        if first_new <= self.last_index() {
            self.truncate_behind(first_new - 1);
            self.conflicts += 1;
        }
        entries.drain(..known);
        self.unstable.extend(entries);
        self.check_invariants();
        Ok(last_new)
    }

    fn truncate_behind(&mut self, index: Index) {
        let term = must(self.term(index), "term at the truncation point");
        self.unstable.truncate_behind(EntryId { term, index });
        self.persisted = self.persisted.min(index);
        self.writes.truncate_behind(index);
    }

    /// Raises the commit index; returns whether it moved.
    pub fn commit_to(&mut self, index: Index) -> bool {
        if index <= self.committed {
            return false;
        }
        assert!(
            index <= self.last_index(),
            "commit {index} is beyond the last index {}",
            self.last_index()
        );
        self.committed = index;
        true
    }

    /// Replaces the log by a snapshot newer than the commit index.
    pub fn restore(&mut self, snapshot: Snapshot) {
        let id = snapshot_id(&snapshot);
        assert!(
            id.index > self.committed,
            "snapshot at {} is not after commit {}",
            id.index,
            self.committed
        );
        self.writes.forget_entries();
        self.persisted = self.persisted.min(self.committed);
        self.committed = id.index;
        self.restored = id.index;
        if let Some(synced) = &mut self.synced_commit {
            synced.forget();
        }
        self.unstable.restore(snapshot);
        self.check_invariants();
    }

    /// The largest index up to `index` whose term is at most `term`, with its term if it is known;
    /// the highest place at which two logs can match (section 5.3, fast back-up).
    pub fn find_conflict_by_term(&self, index: Index, term: Term) -> (Index, Option<Term>) {
        let mut at = index;
        if at > self.last_index() {
            return (at, None);
        }
        loop {
            match self.term(at) {
                Ok(here) if here > term => at -= 1,
                Ok(here) => return (at, Some(here)),
                Err(_) => return (at, None),
            }
        }
    }

    // Exchange with the driver.

    /// Whether there is a snapshot or an entry to be written.
    pub fn has_write(&self) -> bool {
        self.has_snapshot() || !self.unstable.entries().is_empty()
    }

    /// Takes the entries that Ready `number` writes, and notes its snapshot. `stable` must follow
    /// before the next call. `promises`: the Ready also holds a new term or vote.
    pub fn take_write(&mut self, number: u64, promises: bool) -> Vec<Entry> {
        let entries = self.unstable.copy_entries();
        let snapshot = self.unstable.snapshot_id().map(|id| id.index);
        if let Some(index) = snapshot {
            assert!(
                index > self.applying,
                "the snapshot at {index} is taken after {}",
                self.applying
            );
            self.applying = index;
        }
        if self.has_write() || promises {
            let last = self.unstable.last().index;
            let last = (!entries.is_empty()).then_some(last);
            self.writes.add(number, snapshot, last, promises);
        }
        entries
    }

    /// The storage now has the entries and the snapshot of Ready `number`, as far as they still
    /// belong to the log.
    pub fn stable(&mut self, number: u64) {
        if let Some(write) = self.writes.get(number) {
            if let Some(index) = write.snapshot {
                self.unstable.stable_snapshot(index);
            }
            if let Some(last) = write.last {
                self.unstable.stable_to(last);
            }
        }
    }

    /// The driver has written `entries`: their memory is used again.
    pub fn take_back(&mut self, entries: &mut Vec<Entry>) {
        self.unstable.take_back(entries);
    }

    /// Whether the next Ready must sync the commit index, even if nothing else changed.
    pub fn needs_commit_sync(&self) -> bool {
        self.synced_commit
            .as_ref()
            .is_some_and(SyncedCommit::needs_sync)
    }

    /// Ready `number` must be synced and holds the present commit index.
    pub fn on_commit_written(&mut self, number: u64) {
        if let Some(synced) = &mut self.synced_commit {
            synced.on_write(number, self.committed);
        }
    }

    /// The commit index of this leader has moved up from `before`. It is not sent to others while
    /// it covers a change that needs a sync.
    pub fn withhold_changes(&mut self, before: Index) {
        if self.synced_commit.is_none() {
            return;
        }
        let last = self.last_change(before + 1, self.committed + 1);
        if let (Some(change), Some(synced)) = (last, &mut self.synced_commit) {
            synced.withhold(change, before);
        }
    }

    /// The last change in `[low, high)`; the end of the range if that cannot be read.
    fn last_change(&self, mut low: Index, high: Index) -> Option<Index> {
        let mut last = None;
        while low < high {
            let Ok(entries) = self.entries(low, high, SCAN_BYTES) else {
                return Some(high - 1);
            };
            let change = entries.iter().rev().find(|entry| is_change(entry));
            last = change.map(|entry| entry.index).or(last);
            low += entries.len() as u64;
        }
        last
    }

    /// Whether a change is committed and not applied, or may be.
    pub fn has_unapplied_change(&self) -> bool {
        self.last_change(self.applied + 1, self.committed + 1)
            .is_some()
    }

    /// The commit index to send to others.
    pub fn commit_to_send(&self) -> Index {
        let synced = self.synced_commit.as_ref();
        synced.map_or(self.committed, |synced| {
            synced.commit_to_send(self.committed)
        })
    }

    /// Readys up to `number` are synced. Returns whether the persisted index has moved.
    pub fn on_persist(&mut self, number: u64) -> bool {
        if let Some(synced) = &mut self.synced_commit {
            synced.on_persist(number);
        }
        let before = self.persisted;
        if let Some(reached) = self.writes.synced(number) {
            self.persisted = self.persisted.max(reached);
        }
        self.check_invariants();
        self.persisted > before
    }

    /// Whether a Ready that must be synced is not reported as synced.
    pub fn has_unsynced(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Whether a new term or vote is not reported as synced.
    pub fn has_unsynced_promise(&self) -> bool {
        self.writes.has_promise()
    }

    /// Index up to which entries may be applied: committed, persisted here, and before any change
    /// that waits for a synced commit index.
    fn applicable_index(&self) -> Index {
        // Planted: what is applied is synced here (rule `apply-after-sync`).
        let last = match planted!(AppliedBeforeOwnSync) {
            true => self.committed,
            false => self.committed.min(self.persisted),
        };
        let synced = self.synced_commit.as_ref();
        synced.map_or(last, |synced| synced.applicable_index(last))
    }

    /// Whether there are entries to apply.
    pub fn has_committed(&self) -> bool {
        !self.has_snapshot() && self.applying < self.applicable_index()
    }

    /// Takes the next entries to apply, up to `max_bytes`.
    pub fn take_committed(&mut self, max_bytes: u64) -> Vec<Entry> {
        if !self.has_committed() {
            return Vec::new();
        }
        let end = self.applicable_index() + 1;
        let mut entries = must(
            self.entries(self.applying + 1, end, max_bytes),
            "committed entries",
        );
        if let Some(synced) = &mut self.synced_commit {
            // Planted: a change is applied when its commit index is synced (rule
            // `change-committed-for-good`).
            let waits = |entry: &Entry| {
                let is_covered = synced.covers(entry.index) || planted!(ConfChangeNotSynced);
                is_change(entry) && !is_covered
            };
            if let Some(at) = entries.iter().position(waits) {
                synced.hold(entries[at].index);
                entries.truncate(at);
            }
        }
        self.applying += entries.len() as u64;
        self.check_invariants();
        entries
    }

    /// The driver has applied everything up to `index`.
    pub fn applied_to(&mut self, index: Index) {
        assert!(
            self.applied <= index && index <= self.applying,
            "applied {} -> {index}, applying {}",
            self.applied,
            self.applying
        );
        self.applied = index;
    }

    /// Panics if the stages are out of order.
    pub fn check_invariants(&self) {
        let last = self.last_index();
        assert!(
            self.applied <= self.applying && self.applying <= self.committed,
            "applied {} applying {} committed {}",
            self.applied,
            self.applying,
            self.committed
        );
        assert!(
            self.committed <= last && self.persisted <= last,
            "committed {} persisted {} last {last}",
            self.committed,
            self.persisted
        );
        assert!(
            self.applying <= self.persisted.max(self.restored) || planted!(AppliedBeforeOwnSync),
            "applying {} persisted {} snapshot {}",
            self.applying,
            self.persisted,
            self.restored
        );
        let first = self.first_index();
        assert!(
            first <= self.committed + 1,
            "first {first} committed {}",
            self.committed
        );
    }
}

/// Unwraps an answer without which the replica cannot go on.
fn must<T>(response: Result<T, StorageError>, what: &str) -> T {
    match response {
        Ok(value) => value,
        Err(error) => panic!("cannot read the {what} from storage: {error}"),
    }
}

#[cfg(test)]
mod tests;
