//! The log of one replica: the stored entries, the unstable tail, and the indexes up to which
//! entries are persisted, committed and applied.
//!
//! ```text
//! truncation point .. first .. applied .. applying .. committed .. last
//!                                   persisted: synced in this replica's own log, <= last
//! ```
//!
//! Entries are appended at the end and passed to the driver for writing (`take_write`). Once the
//! driver has written them (`stable`), they are read from the storage. They count as persisted once
//! the driver reports their Ready as synced. Entries that are committed and persisted are passed to
//! the driver to be applied.
//!
//! Invariants (`check_invariants`)
//! * `applied <= applying <= committed <= last` and `persisted <= last`;
//! * `applying <= persisted`, except that `applying` may reach the index of the latest snapshot
//!   before that snapshot is synced;
//! * `first - 1 <= committed`; `committed` never decreases, and committed entries never change.
//!
//! If the log is truncated while a write is in flight, that write does not make the removed entries
//! count as persisted. Entries that are appended in their place must be written by a later Ready,
//! even if they have the same index and term as the removed entries.

mod synced_commit;
mod unstable;
mod writes;

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Entry, EntryType, Snapshot};

use crate::storage::{Storage, StorageError};
use crate::types::{EntryId, Index, PeerId, Term, count_within};
use synced_commit::SyncedCommit;
use unstable::Unstable;
pub(crate) use unstable::snapshot_id;
use writes::Writes;

/// Maximum bytes of entries to read at a time when scanning the log for changes (see `is_change`).
const SCAN_BYTES: u64 = 1 << 20;

/// Why a leader's entries cannot be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendRefusal {
    /// The entry that precedes the new entries does not match the local log.
    PrevMismatch,
    /// A committed entry would be replaced, which a correct leader never requests.
    ConflictWithCommitted,
}

/// A replica's log, with its committed, persisted and applied indexes.
pub(crate) struct RaftLog<S> {
    storage: S,
    unstable: Unstable,
    writes: Writes,
    committed: Index,
    persisted: Index,
    applying: Index,
    applied: Index,
    /// Index of the latest snapshot received from a leader. The snapshot is pending until `applied`
    /// reaches this index.
    restored: Index,
    /// Number of times that a later leader overwrote entries.
    conflicts: u64,
    /// Delays applying a committed change (see `is_change`) until the commit index is synced.
    /// `None` unless [`Config::sync_changes`](crate::Config::sync_changes) is set.
    synced_commit: Option<SyncedCommit>,
}

/// Returns whether the entry is a "change". A change is either a membership change or a command
/// that alters the group's range of data, such as a split. Such a command is marked by a non-empty
/// context ([`RawNode::propose_change`](crate::RawNode::propose_change)).
pub(crate) fn is_change(entry: &Entry) -> bool {
    entry.entry_type != EntryType::EntryNormal as i32 || !entry.context.is_empty()
}

impl<S: Storage> RaftLog<S> {
    /// Opens the log in `storage`. All its entries count as persisted, and the entries up to
    /// `applied` count as applied. The caller has checked that
    /// `first - 1 <= applied <= committed <= last`. For `sync_changes`, see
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

    /// Returns how many times a later leader overwrote entries.
    pub fn conflicts(&self) -> u64 {
        self.conflicts
    }

    pub fn last_index(&self) -> Index {
        self.unstable.last().index
    }

    /// Returns the ID of the last entry.
    pub fn last(&self) -> EntryId {
        self.unstable.last()
    }

    /// Returns the index of the first entry, which is one past the truncation point.
    pub fn first_index(&self) -> Index {
        match self.unstable.snapshot_id() {
            Some(id) => id.index + 1,
            None => must(self.storage.first_index(), "first index"),
        }
    }

    /// Returns the snapshot that is waiting to be installed.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.unstable.snapshot()
    }

    pub fn has_snapshot(&self) -> bool {
        self.unstable.snapshot().is_some()
    }

    /// Returns whether this replica has received a snapshot that the driver has not yet reported as
    /// applied.
    pub fn awaits_snapshot(&self) -> bool {
        self.applied < self.restored
    }

    /// Returns the term at `index`, which may be the truncation point. Fails with `Compacted`
    /// before that point, and with `Unavailable` after the last entry.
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
            result => result,
        }
    }

    /// Returns whether the log contains the entry `id`.
    pub fn matches(&self, id: EntryId) -> bool {
        self.term(id.index).is_ok_and(|term| term == id.term)
    }

    /// Returns whether a log that ends with `last` is at least as up-to-date as this log (section
    /// 5.4.1).
    pub fn is_up_to_date(&self, last: EntryId) -> bool {
        last >= self.last()
    }

    /// Returns the longest prefix of the entries in `[low, high)` that fits in `max_bytes`. The
    /// first entry is returned even if it exceeds that limit.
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
            result => result?,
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

    /// Returns whether the entries from `low` can be read without waiting for the disk, like
    /// [`Storage::prefetch`]. Unstable entries are in memory, so reading them never waits.
    pub fn prefetch(&self, reader: PeerId, low: Index, calls: usize) -> bool {
        low >= self.unstable.offset() || self.storage.prefetch(reader, low, calls)
    }

    /// Appends an entry that this replica created as leader.
    pub fn push(&mut self, entry: Entry) {
        self.unstable.push(entry);
    }

    /// Appends a leader's entries after `prev`, and returns the index of the last entry received.
    /// Local entries that match the leader's are kept, and the log is truncated at the first
    /// conflict (section 5.3). The caller has checked that the indexes are consecutive.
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
            self.truncate_after(first_new - 1);
            self.conflicts += 1;
        }
        entries.drain(..known);
        self.unstable.extend(entries);
        self.check_invariants();
        Ok(last_new)
    }

    fn truncate_after(&mut self, index: Index) {
        let term = must(self.term(index), "term at the truncation point");
        self.unstable.truncate_after(EntryId { term, index });
        self.persisted = self.persisted.min(index);
        self.writes.truncate_after(index);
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

    /// Replaces the log with a snapshot that is newer than the commit index.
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

    /// Finds the last entry at or before `index` whose term is at most `term`. Returns that entry's
    /// index, and its term if known. This is used for fast backtracking (section 5.3), where
    /// `index` and `term` identify an entry in another replica's log. The entries that the search
    /// skips cannot match that log, because their terms are too high.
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

    // Interface to the driver.

    /// Returns whether a snapshot or an entry needs to be written.
    pub fn has_write(&self) -> bool {
        self.has_snapshot() || !self.unstable.entries().is_empty()
    }

    /// Returns the entries that Ready `number` must write. Also records that the write of those
    /// entries, and of any pending snapshot, is in flight. The caller must call `stable` before it
    /// calls this function again. `new_term_or_vote` is set if the Ready also contains a new term
    /// or vote.
    pub fn take_write(&mut self, number: u64, new_term_or_vote: bool) -> Vec<Entry> {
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
        if self.has_write() || new_term_or_vote {
            let last = self.unstable.last().index;
            let last = (!entries.is_empty()).then_some(last);
            self.writes.add(number, snapshot, last, new_term_or_vote);
        }
        entries
    }

    /// Records that the storage now has the entries and snapshot of Ready `number`. Entries that
    /// were truncated in the meantime are ignored.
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

    /// Keeps the allocation of `entries` for reuse, after the driver has written them.
    pub fn recycle(&mut self, entries: &mut Vec<Entry>) {
        self.unstable.recycle(entries);
    }

    pub fn shrink_to_fit(&mut self) {
        self.unstable.shrink_to_fit();
        self.writes.shrink_to_fit();
    }

    /// Returns whether the next Ready must sync the commit index, even if nothing else changed.
    pub fn needs_commit_sync(&self) -> bool {
        self.synced_commit
            .as_ref()
            .is_some_and(SyncedCommit::needs_sync)
    }

    /// Records that Ready `number` contains the current commit index and will be synced.
    pub fn on_commit_written(&mut self, number: u64) {
        if let Some(synced) = &mut self.synced_commit {
            synced.on_write(number, self.committed);
        }
    }

    /// Delays telling followers that a change (see `is_change`) is committed. A leader calls this
    /// when its commit index has advanced from `before`. If the newly committed entries include a
    /// change, followers are not sent the new commit index until the leader has synced it.
    pub fn withhold_changes(&mut self, before: Index) {
        if self.synced_commit.is_none() {
            return;
        }
        let last = self.last_change(before + 1, self.committed + 1);
        if let (Some(change), Some(synced)) = (last, &mut self.synced_commit) {
            synced.withhold(change, before);
        }
    }

    /// Returns the index of the last change (see `is_change`) in `[low, high)`. If the range cannot
    /// be read, returns `high - 1`, as if the last entry were a change.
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

    /// Returns whether a change (see `is_change`) is committed but not applied yet. An entry that
    /// cannot be read counts as a change.
    pub fn has_unapplied_change(&self) -> bool {
        self.last_change(self.applied + 1, self.committed + 1)
            .is_some()
    }

    /// Returns the commit index to send to other replicas.
    pub fn commit_to_send(&self) -> Index {
        let synced = self.synced_commit.as_ref();
        synced.map_or(self.committed, |synced| {
            synced.commit_to_send(self.committed)
        })
    }

    /// Records that Readys up to `number` are synced. Returns whether the persisted index advanced.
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

    /// Returns whether any Ready is still waiting for its sync.
    pub fn has_unsynced(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns whether a new term or vote is still waiting for its sync.
    pub fn has_unsynced_term_or_vote(&self) -> bool {
        self.writes.has_term_or_vote()
    }

    /// Returns the highest index that may be applied. Entries must be committed and locally
    /// persisted. If a change is waiting for the commit index to be synced, the result is below the
    /// index of that change.
    fn applicable_index(&self) -> Index {
        // The planted fault applies entries before they are synced locally (rule
        // `apply-after-sync`).
        let last = match planted!(AppliedBeforeOwnSync) {
            true => self.committed,
            false => self.committed.min(self.persisted),
        };
        let synced = self.synced_commit.as_ref();
        synced.map_or(last, |synced| synced.applicable_index(last))
    }

    /// Returns whether there are entries to apply.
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
            // The planted fault applies a change before its commit index is synced (rule
            // `commit-before-change`).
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

    /// Records that the driver has applied all entries up to `index`.
    pub fn applied_to(&mut self, index: Index) {
        assert!(
            self.applied <= index && index <= self.applying,
            "applied {} -> {index}, applying {}",
            self.applied,
            self.applying
        );
        self.applied = index;
    }

    /// Panics if the log's indexes violate the module's invariants.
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

/// Unwraps the result of an essential storage read. Panics if the read failed, because the replica
/// cannot continue.
fn must<T>(result: Result<T, StorageError>, what: &str) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("cannot read the {what} from storage: {error}"),
    }
}

#[cfg(test)]
mod tests;
