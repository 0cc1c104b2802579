//! An in-memory cache of the tail of a Raft log.
//!
//! Healthy groups append and read only recent entries, which are served from this cache. Entries
//! that are not yet on disk exist *only* here, so they must not be evicted until the log writer
//! reports that it has synced them.
//!
//! Invariants
//! * `first` is the first entry's index, or `None` if the cache is empty.
//! * The entries are contiguous, and a non-empty cache ends with the last entry of the log.
//! * The oldest entries are evicted first, and only persisted ones.

use std::collections::VecDeque;

use strata_proto::eraftpb::Entry;
use strata_raft::entry_bytes;

#[derive(Default)]
pub(crate) struct EntryCache {
    entries: VecDeque<Entry>,
    /// Index of the first entry, if any. It is stored separately because every append needs it, and
    /// reading the index from the entry itself would usually cause a CPU cache miss.
    first: Option<u64>,
    /// Index and term of the last evicted entry. An append message to a follower may need these
    /// values as its previous log index and term.
    evicted: Option<(u64, u64)>,
    /// Sum of `entry_bytes` over `entries`.
    bytes: u64,
}

impl EntryCache {
    /// Returns the index of the first cached entry, or `None` if the cache is empty.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.first
    }

    /// Returns the index after the last cached entry.
    fn end(&self) -> Option<u64> {
        Some(self.first? + self.entries.len() as u64)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        let evicted = self.evicted.filter(|(evicted, _)| *evicted == index);
        let cached = self.get(index).map(|entry| entry.term);
        cached.or(evicted.map(|(_, term)| term))
    }

    /// Returns the cached entries in `[low, high)`, or nothing if `low` is not cached.
    pub(crate) fn range(&self, low: u64, high: u64) -> impl Iterator<Item = &Entry> {
        let from = match self.first_index() {
            Some(first) if low >= first => (low - first) as usize,
            _ => self.entries.len(),
        };
        let from = from.min(self.entries.len());
        self.entries
            .range(from..)
            .take_while(move |entry| entry.index < high)
    }

    /// Appends entries, replacing any cached entries from the first new index on.
    ///
    /// # Panics
    /// If this would leave a gap.
    pub(crate) fn append(&mut self, new: &[Entry]) {
        let Some(first_new) = new.first().map(|entry| entry.index) else {
            return;
        };
        self.evicted.take_if(|(index, _)| *index >= first_new);
        while self.end().is_some_and(|end| end > first_new) {
            let entry = self
                .entries
                .pop_back()
                .expect("a cache with an end has entries");
            self.bytes -= entry_bytes(&entry);
            if self.entries.is_empty() {
                self.first = None;
            }
        }
        let end = *self.first.get_or_insert(first_new) + self.entries.len() as u64;
        assert_eq!(end, first_new, "gap in the entry cache");
        for (entry, index) in new.iter().zip(end..) {
            assert_eq!(entry.index, index, "gap in the entries added to the cache");
            self.bytes += entry_bytes(entry);
            self.entries.push_back(entry.clone());
        }
    }

    /// Drops all entries, because a snapshot replaces the log.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Drops the compacted entries, up to and including `index`.
    pub(crate) fn compact_to(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    /// Evicts the oldest entries until the cache holds at most `bytes_max` bytes. Entries after the
    /// index `persisted` are never evicted.
    pub(crate) fn shrink(&mut self, bytes_max: u64, persisted: u64) {
        while self.bytes > bytes_max && self.first_index().is_some_and(|first| first <= persisted) {
            self.evicted = self.entries.front().map(|entry| (entry.index, entry.term));
            self.pop_front();
        }
        if bytes_max == 0 {
            self.entries.shrink_to_fit();
        }
    }

    fn get(&self, index: u64) -> Option<&Entry> {
        let first = self.first_index()?;
        self.entries
            .get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_bytes(&entry);
            self.first = (!self.entries.is_empty()).then_some(entry.index + 1);
        }
        // Release the cache's unused capacity, which is left over from when it held more entries.
        if self.entries.capacity() > 1024 && self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(self.entries.len() * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
        range
            .map(|index| Entry {
                index,
                term,
                data: Bytes::from(vec![0; 100]),
                ..Entry::default()
            })
            .collect()
    }

    fn ids(cache: &EntryCache, low: u64, high: u64) -> Vec<(u64, u64)> {
        cache.range(low, high).map(|e| (e.index, e.term)).collect()
    }

    #[test]
    fn entry_cache_replaces_the_conflicting_tail() {
        let mut cache = EntryCache::default();
        cache.append(&entries(6..=9, 5));
        cache.append(&entries(8..=8, 6));
        assert_eq!(ids(&cache, 6, 20), [(6, 5), (7, 5), (8, 6)]);
        assert_eq!(ids(&cache, 7, 8), [(7, 5)]);
        assert!(ids(&cache, 5, 8).is_empty(), "begins before the cache");
        assert!(ids(&cache, 20, 30).is_empty());
        assert_eq!(cache.term(8), Some(6));
        assert_eq!(cache.term(9), None);
        assert_eq!(cache.term(5), None);
        cache.append(&entries(3..=4, 7));
        assert_eq!(ids(&cache, 3, 20), [(3, 7), (4, 7)]);
    }

    #[test]
    fn entry_cache_evicts_only_persisted_entries() {
        let one = entry_bytes(&entries(1000..=1000, 5)[0]);
        let mut cache = EntryCache::default();
        cache.append(&entries(1001..=1100, 5));
        cache.shrink(10 * one, 1050);
        assert_eq!(cache.first_index(), Some(1051), "the rest is not persisted");
        cache.shrink(10 * one, 1100);
        assert_eq!(cache.first_index(), Some(1091));
        assert_eq!(cache.bytes(), 10 * one);
    }

    #[test]
    fn entry_cache_frees_compacted_entries() {
        let mut cache = EntryCache::default();
        let entries = entries(6..=9, 5);
        cache.append(&entries);
        assert!(!entries[0].data.is_unique());
        cache.compact_to(7);
        assert!(entries[0].data.is_unique(), "no reference keeps it");
        assert!(!entries[3].data.is_unique());
        cache.compact_to(100);
        assert_eq!((cache.first_index(), cache.bytes()), (None, 0));
    }
}
