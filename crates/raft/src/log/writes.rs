//! Tracks writes that the driver has received but not yet reported as synced.
//!
//! Each Ready that must be synced has one record, in order. Truncating the log also removes the
//! truncated entries from these records. Those entries may still reach the disk, but a later write
//! replaces them, so they must never count as persisted.

use std::collections::VecDeque;

use crate::types::Index;

/// The write of one Ready.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    number: u64,
    /// Index of the snapshot in this write.
    pub snapshot: Option<Index>,
    /// Index of the last entry in this write that is still part of the log.
    pub last: Option<Index>,
    /// Whether this write contains a new term or vote.
    new_term_or_vote: bool,
}

/// Writes in flight, oldest first.
#[derive(Debug, Default)]
pub(super) struct Writes {
    records: VecDeque<Record>,
}

impl Writes {
    pub fn shrink_to_fit(&mut self) {
        self.records.shrink_to_fit();
    }

    #[inline]
    pub fn add(
        &mut self,
        number: u64,
        snapshot: Option<Index>,
        last: Option<Index>,
        new_term_or_vote: bool,
    ) {
        if let Some(before) = self.records.back() {
            assert!(
                number > before.number,
                "ready {number} after ready {}",
                before.number
            );
        }
        self.records.push_back(Record {
            number,
            snapshot,
            last,
            new_term_or_vote,
        });
    }

    #[inline]
    pub fn get(&self, number: u64) -> Option<Record> {
        // Search from the back, because callers want the newest record.
        self.records
            .iter()
            .rev()
            .find(|record| record.number == number)
            .copied()
    }

    /// Records that the log was truncated after `index`. The writes that are already in flight can
    /// then advance the persisted index only up to `index`.
    pub fn truncate_after(&mut self, index: Index) {
        for record in &mut self.records {
            record.last = record.last.map(|last| last.min(index));
        }
    }

    /// Records that a snapshot has replaced the log. The writes that are already in flight will no
    /// longer advance the persisted index.
    pub fn forget_entries(&mut self) {
        for record in &mut self.records {
            record.last = None;
            record.snapshot = None;
        }
    }

    /// Removes the records of all Readys up to `number`, which are now synced. Returns the highest
    /// log index that those Readys persisted.
    #[inline]
    pub fn synced(&mut self, number: u64) -> Option<Index> {
        let mut reached = None;
        while let Some(record) = self.records.pop_front_if(|record| record.number <= number) {
            reached = reached.max(record.snapshot).max(record.last);
        }
        reached
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    #[inline]
    pub fn has_term_or_vote(&self) -> bool {
        self.records.iter().any(|record| record.new_term_or_vote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_sync_returns_the_highest_persisted_index() {
        let mut writes = Writes::default();
        writes.add(1, None, Some(3), true);
        writes.add(2, None, None, true);
        writes.add(4, None, Some(6), false);
        assert_eq!(writes.synced(0), None);
        assert_eq!(writes.synced(3), Some(3));
        assert!(!writes.has_term_or_vote());
        assert_eq!(writes.synced(9), Some(6));
        assert!(writes.is_empty());
    }

    #[test]
    fn in_flight_write_does_not_persist_truncated_entries() {
        let mut writes = Writes::default();
        writes.add(1, None, Some(10), false);
        writes.truncate_after(7);
        writes.add(2, None, Some(10), false);
        assert_eq!(writes.synced(1), Some(7));
        assert_eq!(writes.synced(2), Some(10));
    }

    #[test]
    fn snapshot_invalidates_earlier_writes() {
        let mut writes = Writes::default();
        writes.add(1, None, Some(10), false);
        writes.forget_entries();
        writes.add(2, Some(20), None, false);
        assert_eq!(writes.synced(1), None);
        assert_eq!(writes.synced(2), Some(20));
    }
}
