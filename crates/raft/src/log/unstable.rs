//! The tail of the log that is not in the storage yet.
//!
//! Its entries take precedence over stored entries with the same index. A pending snapshot
//! supersedes the entire storage.
//!
//! Invariants
//! * The first entry follows `prev`, and entries have no gaps.
//! * If there is a snapshot, all entries follow its index.

use strata_proto::eraftpb::{Entry, Snapshot};

use crate::types::{EntryId, Index, Term};

/// Maximum capacity, in entries, that an emptied buffer keeps for reuse.
const KEPT_CAPACITY: usize = 64;

/// Entries and an optional snapshot that are not in the storage yet.
#[derive(Clone, Debug)]
pub(crate) struct Unstable {
    /// The entry that precedes `entries`. If `entries` is empty, this is the log's last entry.
    prev: EntryId,
    entries: Vec<Entry>,
    snapshot: Option<Box<Snapshot>>,
    /// An empty buffer that `copy_entries` reuses.
    spare: Vec<Entry>,
}

impl Unstable {
    /// Creates an empty tail after `last`, the last stored entry.
    pub fn new(last: EntryId) -> Self {
        Self {
            prev: last,
            entries: Vec::new(),
            snapshot: None,
            spare: Vec::new(),
        }
    }

    /// Returns the index of the first unstable entry. If there are no unstable entries, returns the
    /// index of the next entry to be appended.
    #[inline]
    pub fn offset(&self) -> Index {
        self.prev.index + 1
    }

    #[inline]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the pending snapshot.
    #[inline]
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_deref()
    }

    /// Returns the index and term of the pending snapshot.
    pub fn snapshot_id(&self) -> Option<EntryId> {
        self.snapshot().map(snapshot_id)
    }

    /// Returns the ID of the last entry of the whole log.
    #[inline]
    pub fn last(&self) -> EntryId {
        self.entries.last().map_or(self.prev, EntryId::of)
    }

    /// Returns the term at `index`, if it is known without reading the storage.
    #[inline]
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.prev.index {
            return Some(self.prev.term);
        }
        if index > self.prev.index {
            let at = (index - self.offset()) as usize;
            return self.entries.get(at).map(|entry| entry.term);
        }
        self.snapshot_id()
            .filter(|id| id.index == index)
            .map(|id| id.term)
    }

    /// Returns the entries in `[low, high)`, which must all be unstable.
    #[inline]
    pub fn slice(&self, low: Index, high: Index) -> &[Entry] {
        let end = self.offset() + self.entries.len() as u64;
        assert!(
            self.offset() <= low && low <= high && high <= end,
            "unstable range [{low}, {high}) out of [{}, {end})",
            self.offset()
        );
        &self.entries[(low - self.offset()) as usize..(high - self.offset()) as usize]
    }

    /// Appends an entry, which must directly follow the last entry.
    #[inline]
    pub fn push(&mut self, entry: Entry) {
        let EntryId { term, index: last } = self.last();
        assert_eq!(
            entry.index,
            last + 1,
            "entry {} does not follow last index {last}",
            entry.index
        );
        assert!(
            entry.term >= term,
            "entry {} of term {} follows one of term {term}",
            entry.index,
            entry.term
        );
        self.entries.push(entry);
    }

    /// Appends consecutive entries, which must directly follow the last entry.
    #[inline]
    pub fn extend(&mut self, mut entries: Vec<Entry>) {
        let (Some(first), EntryId { term, index: last }) = (entries.first(), self.last()) else {
            return;
        };
        assert_eq!(
            first.index,
            last + 1,
            "entries from {} do not follow last index {last}",
            first.index
        );
        assert!(
            first.term >= term,
            "entries from {} of term {} follow one of term {term}",
            first.index,
            first.term
        );
        if self.entries.is_empty() {
            let mut emptied = std::mem::replace(&mut self.entries, entries);
            self.recycle(&mut emptied);
        } else {
            self.entries.append(&mut entries);
        }
    }

    /// Returns a copy of the entries, reusing the spare buffer.
    pub fn copy_entries(&mut self) -> Vec<Entry> {
        if self.entries.is_empty() {
            return Vec::new();
        }
        let mut copy = std::mem::take(&mut self.spare);
        copy.extend_from_slice(&self.entries);
        copy
    }

    /// Keeps the allocation of `used` for `copy_entries` to reuse. Does nothing if a spare buffer
    /// already exists or `used` is too large.
    #[inline]
    pub fn recycle(&mut self, used: &mut Vec<Entry>) {
        if self.spare.capacity() == 0 && used.capacity() <= KEPT_CAPACITY {
            used.clear();
            std::mem::swap(&mut self.spare, used);
        }
    }

    pub fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
        self.spare = Vec::new();
    }

    /// Removes all entries after `last`. The entry `last` may already be in the storage.
    pub fn truncate_after(&mut self, last: EntryId) {
        if let Some(id) = self.snapshot_id() {
            assert!(
                last.index >= id.index,
                "log truncated after {}, but its snapshot is at {}",
                last.index,
                id.index
            );
        }
        if last.index <= self.prev.index {
            self.prev = last;
            self.entries.clear();
        } else {
            self.entries
                .truncate((last.index - self.prev.index) as usize);
        }
        self.shrink();
    }

    /// Replaces the whole log with a snapshot.
    pub fn restore(&mut self, snapshot: Snapshot) {
        self.prev = snapshot_id(&snapshot);
        self.entries.clear();
        self.shrink();
        self.snapshot = Some(Box::new(snapshot));
    }

    /// Drops the entries up to `index`, which the storage now has.
    #[inline]
    pub fn stable_to(&mut self, index: Index) {
        if index <= self.prev.index {
            return;
        }
        let count = ((index - self.prev.index) as usize).min(self.entries.len());
        if let Some(last) = self.entries[..count].last() {
            self.prev = EntryId::of(last);
        }
        self.entries.drain(..count);
        self.shrink();
    }

    /// Records that the storage has the snapshot at `index`. Drops the pending snapshot if it has
    /// that index.
    pub fn stable_snapshot(&mut self, index: Index) {
        if self.snapshot_id().is_some_and(|id| id.index == index) {
            self.snapshot = None;
        }
    }

    /// Frees excess capacity after a burst of entries.
    #[inline]
    fn shrink(&mut self) {
        if self.entries.capacity() > KEPT_CAPACITY
            && self.entries.len() < self.entries.capacity() / 4
        {
            self.entries.shrink_to(KEPT_CAPACITY);
        }
    }
}

/// Returns the ID of the last entry that `snapshot` covers.
pub(crate) fn snapshot_id(snapshot: &Snapshot) -> EntryId {
    snapshot
        .metadata
        .as_ref()
        .map_or(EntryId::default(), |meta| EntryId {
            term: meta.term,
            index: meta.index,
        })
}

#[cfg(test)]
mod tests {
    use strata_proto::eraftpb::SnapshotMetadata;

    use super::*;

    fn id(term: Term, index: Index) -> EntryId {
        EntryId { term, index }
    }

    fn entry(term: Term, index: Index) -> Entry {
        Entry {
            term,
            index,
            ..Entry::default()
        }
    }

    fn from_5(terms: &[Term]) -> Unstable {
        let mut unstable = Unstable::new(id(1, 4));
        for (at, &term) in terms.iter().enumerate() {
            unstable.push(entry(term, 5 + at as u64));
        }
        unstable
    }

    #[test]
    fn term_is_unknown_outside_the_unstable_range() {
        let unstable = from_5(&[1, 2]);
        assert_eq!(unstable.term(3), None);
        assert_eq!(unstable.term(4), Some(1));
        assert_eq!(unstable.term(6), Some(2));
        assert_eq!(unstable.term(7), None);
        assert_eq!(unstable.last(), id(2, 6));
    }

    #[test]
    #[should_panic = "entry 7 of term 1 follows one of term 2"]
    fn pushing_an_entry_of_a_lower_term_panics() {
        from_5(&[1, 2, 1]);
    }

    #[test]
    fn log_can_be_truncated_in_its_unstable_or_stored_part() {
        let mut unstable = from_5(&[1, 1, 1]);
        unstable.truncate_after(id(1, 5));
        assert_eq!(unstable.last(), id(1, 5));
        unstable.truncate_after(id(1, 2));
        assert_eq!((unstable.last(), unstable.offset()), (id(1, 2), 3));
        unstable.push(entry(3, 3));
        assert_eq!(unstable.last(), id(3, 3));
    }

    #[test]
    fn entries_leave_the_unstable_log_once_they_are_stored() {
        let mut unstable = from_5(&[1, 1, 2]);
        unstable.stable_to(3);
        assert_eq!(unstable.entries().len(), 3);
        unstable.stable_to(6);
        assert_eq!((unstable.prev, unstable.entries().len()), (id(1, 6), 1));
        unstable.stable_to(99);
        assert_eq!((unstable.prev, unstable.entries().len()), (id(2, 7), 0));
    }

    #[test]
    fn snapshot_replaces_all_entries() {
        let mut unstable = from_5(&[1, 1, 2]);
        unstable.restore(Snapshot {
            metadata: Some(SnapshotMetadata {
                index: 20,
                term: 4,
                ..SnapshotMetadata::default()
            }),
            ..Snapshot::default()
        });
        assert_eq!((unstable.last(), unstable.offset()), (id(4, 20), 21));
        unstable.push(entry(4, 21));
        unstable.stable_to(21);
        assert_eq!(unstable.term(20), Some(4));
        unstable.stable_snapshot(19);
        assert!(unstable.snapshot().is_some());
        unstable.stable_snapshot(20);
        assert!(unstable.snapshot().is_none());
        assert_eq!(unstable.term(20), None);
    }

    #[test]
    fn buffer_shrinks_after_a_burst() {
        let mut unstable = from_5(&[1; 5000]);
        unstable.stable_to(5 + 4999);
        assert!(unstable.entries.capacity() <= KEPT_CAPACITY);
    }

    #[test]
    fn recycled_buffer_contains_only_the_new_entries() {
        let mut unstable = from_5(&[1, 1]);
        let mut used = unstable.copy_entries();
        assert_eq!(used, unstable.entries());
        let memory = used.as_ptr();
        unstable.stable_to(6);
        assert!(
            unstable.copy_entries().is_empty(),
            "nothing is left to copy"
        );
        unstable.recycle(&mut used);
        unstable.push(entry(2, 7));
        let copy = unstable.copy_entries();
        assert_eq!((copy.as_ptr(), copy), (memory, vec![entry(2, 7)]));
        unstable.recycle(&mut Vec::with_capacity(KEPT_CAPACITY + 1));
        assert_eq!(unstable.spare.capacity(), 0, "too large to be kept");
    }

    #[test]
    fn extend_appends_after_existing_entries() {
        let mut unstable = from_5(&[]);
        unstable.extend(vec![entry(1, 5), entry(1, 6)]);
        unstable.extend(vec![entry(2, 7)]);
        unstable.extend(Vec::new());
        let ids: Vec<EntryId> = unstable.entries().iter().map(EntryId::of).collect();
        assert_eq!(ids, [id(1, 5), id(1, 6), id(2, 7)]);
    }

    #[test]
    #[should_panic(expected = "entries from 7 do not follow last index 5")]
    fn extending_with_a_gap_panics() {
        from_5(&[1]).extend(vec![entry(1, 7), entry(1, 8)]);
    }

    #[test]
    #[should_panic(expected = "entry 9 does not follow last index 5")]
    fn pushing_with_a_gap_panics() {
        from_5(&[1]).push(entry(1, 9));
    }
}
