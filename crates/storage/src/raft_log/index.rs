//! The log's in-memory index: the location of each entry, and the values of all other records.
//!
//! A region's entries are contiguous, read in ranges and deleted from the front, so each region has
//! a queue of locations in index order. All other values (each region's hard state, and the store's
//! identity) are small and are kept in memory.
//!
//! The index also counts the live values in each file.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use smallvec::SmallVec;

use super::codec::{RECORD_HEADER_BYTES, StoredChange, StoredChanges, Unparsed};
use crate::keys;

/// Bytes added to each value's length to account for its key and record overhead.
const VALUE_OVERHEAD_BYTES: u64 = 48;

/// A region's queue of entry locations is shrunk when the ratio of its capacity to its length
/// exceeds this value.
const CAPACITY_RATIO_MAX: usize = 4;
/// The `CAPACITY_RATIO_MAX` check treats a shorter queue as having this length, so that short
/// queues are not shrunk repeatedly.
const QUEUE_LEN_MIN: usize = 16;

/// The location of a value on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// Number of the file.
    pub file: u32,
    /// Length of the value.
    pub length: u32,
    /// Offset in the file.
    pub offset: u64,
    /// CRC-32 of the value.
    pub checksum: u32,
}

impl Location {
    /// Returns the location of `value`. `at` is the offset of its record in the file, and `begin`
    /// is the offset of the value in that record's payload.
    pub fn of(file: u32, at: u64, begin: usize, value: &[u8]) -> Self {
        Self {
            file,
            // The cast cannot truncate, because a record is smaller than 4 GiB.
            length: value.len() as u32,
            offset: at + (RECORD_HEADER_BYTES + begin) as u64,
            checksum: crc32fast::hash(value),
        }
    }
}

/// A value in memory, or its location on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum IndexedValue {
    /// A log entry, which must be read from a file.
    Entry(Location),
    /// A value that is not a log entry. Such values are kept in memory.
    Record(Bytes),
}

/// A key and its value or location.
pub(super) type Item = (Key, IndexedValue);

/// A key in the index. For a log entry, only the region ID and index are stored, and the key's
/// bytes are built on demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Key {
    /// The region ID and index of a log entry.
    Entry(u64, u64),
    /// The key of a value that is not a log entry.
    Record(Bytes),
}

impl Key {
    /// Calls `visit` with the key's bytes.
    pub fn with<T>(&self, visit: impl FnOnce(&[u8]) -> T) -> T {
        match self {
            Self::Entry(region_id, index) => visit(&keys::raft_log(*region_id, *index)),
            Self::Record(key) => visit(key),
        }
    }
}

/// The number and size of the live values in one file. A value is live until it is overwritten or
/// deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveValues {
    /// Number of values.
    pub values: u64,
    /// Approximate size of the values.
    pub bytes: u64,
}

/// The key of a value other than a log entry. Every such key that the store writes fits in the
/// `SmallVec`'s inline buffer, so a lookup does not have to follow a pointer to the heap.
type RecordKey = SmallVec<u8, 24>;

/// The locations of one region's entries.
#[derive(Clone, Debug, Default)]
struct Entries {
    /// Index of the last entry, cached so that most appends need not read the queue.
    last: Option<u64>,
    /// Index and location of each entry, in index order.
    locations: VecDeque<(u64, Location)>,
}

impl Entries {
    /// Sets an entry's location, and returns the previous one.
    fn put(&mut self, index: u64, location: Location) -> Option<Location> {
        if self.last.is_none_or(|last| last < index) {
            self.locations.push_back((index, location));
            self.last = Some(index);
            return None;
        }
        match self.locations.binary_search_by_key(&index, |(at, _)| *at) {
            Ok(found) => Some(std::mem::replace(&mut self.locations[found].1, location)),
            Err(missing) => {
                self.locations.insert(missing, (index, location));
                None
            }
        }
    }

    /// Returns the queue positions of the entries in `[low, high)`. If `high` is `None`, the range
    /// is unbounded.
    fn positions(&self, low: u64, high: Option<u64>) -> std::ops::Range<usize> {
        let from = self.locations.partition_point(|(index, _)| *index < low);
        let to = match high {
            None => self.locations.len(),
            Some(high) => self.locations.partition_point(|(index, _)| *index < high),
        };
        from..to.max(from)
    }

    /// Removes the entries in `[low, high)`, and returns their locations.
    fn remove(&mut self, low: u64, high: Option<u64>) -> Vec<Location> {
        let removed = self.locations.drain(self.positions(low, high));
        let removed = removed.map(|(_, location)| location).collect();
        self.last = self.locations.back().map(|(index, _)| *index);
        if self.locations.capacity() > CAPACITY_RATIO_MAX * self.locations.len().max(QUEUE_LEN_MIN)
        {
            // Release the queue's unused capacity, which is left over from when the log was longer.
            self.locations.shrink_to(2 * self.locations.len());
        }
        removed
    }

    fn get(&self, index: u64) -> Option<Location> {
        // Most logs have no gaps, so first try the position that the entry would have in a log
        // without gaps.
        let guess = index.checked_sub(self.locations.front()?.0)?;
        match self.locations.get(usize::try_from(guess).ok()?) {
            Some((at, location)) if *at == index => Some(*location),
            _ => {
                let found = self
                    .locations
                    .binary_search_by_key(&index, |(at, _)| *at)
                    .ok()?;
                Some(self.locations[found].1)
            }
        }
    }
}

/// The in-memory index of all keys in the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    regions: BTreeMap<u64, Entries>,
    records: BTreeMap<RecordKey, (Location, Bytes)>,
    /// Live values by file number. Files without live values are omitted.
    live: BTreeMap<u32, LiveValues>,
    /// Total size of the values in `live`.
    live_bytes: u64,
}

impl Index {
    /// Returns the approximate size of all live values.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the number and size of a file's live values.
    pub fn live_of(&self, file: u32) -> LiveValues {
        self.live.get(&file).copied().unwrap_or_default()
    }

    /// Applies the changes of the record at offset `at` in `file`.
    ///
    /// # Errors
    /// If the payload cannot be parsed. The changes before the error have been applied.
    pub fn apply_record(&mut self, file: u32, at: u64, payload: &[u8]) -> Result<(), Unparsed> {
        for change in StoredChanges::of(payload) {
            match change? {
                StoredChange::Put(key, value, begin) => {
                    self.put(key, value, Location::of(file, at, begin, value));
                }
                StoredChange::Delete(key) => self.delete(key),
                StoredChange::DeleteRange(start, end) => self.delete_range(start, end),
            }
        }
        Ok(())
    }

    /// Indexes a value that is stored at `location`.
    pub fn put(&mut self, key: &[u8], value: &[u8], location: Location) {
        let before = match keys::parse_raft_log(key) {
            Some((region_id, index)) => {
                let entries = self.regions.entry(region_id).or_default();
                entries.put(index, location)
            }
            None => {
                // Copy the value, because a slice would keep the whole batch in memory.
                let held = (location, Bytes::copy_from_slice(value));
                match self.records.get_mut(key) {
                    Some(found) => Some(std::mem::replace(found, held).0),
                    None => {
                        self.records.insert(RecordKey::from(key), held);
                        None
                    }
                }
            }
        };
        let bytes = u64::from(location.length) + VALUE_OVERHEAD_BYTES;
        let live = self.live.entry(location.file).or_default();
        live.values += 1;
        live.bytes += bytes;
        self.live_bytes += bytes;
        if let Some(before) = before {
            self.release(before);
        }
    }

    /// Removes a key; nothing happens if it is absent.
    pub fn delete(&mut self, key: &[u8]) {
        let removed = match keys::parse_raft_log(key) {
            Some((region_id, index)) => self.delete_entries(region_id, index, index.checked_add(1)),
            None => self
                .records
                .remove(key)
                .into_iter()
                .map(|(location, _)| location)
                .collect(),
        };
        removed
            .into_iter()
            .for_each(|location| self.release(location));
    }

    /// Removes all keys in `[start, end)`.
    pub fn delete_range(&mut self, start: &[u8], end: &[u8]) {
        if start >= end {
            return;
        }
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let found = self.records.range::<[u8], _>(bounds);
        let records: Vec<RecordKey> = found.map(|(key, _)| key.clone()).collect();
        for key in records {
            if let Some((location, _)) = self.records.remove(&key) {
                self.release(location);
            }
        }
        for (region_id, low, high) in self.parts(start, Some(end)) {
            let removed = self.delete_entries(region_id, low, high);
            removed
                .into_iter()
                .for_each(|location| self.release(location));
        }
    }

    fn delete_entries(&mut self, region_id: u64, low: u64, high: Option<u64>) -> Vec<Location> {
        let Some(entries) = self.regions.get_mut(&region_id) else {
            return Vec::new();
        };
        let removed = entries.remove(low, high);
        if entries.locations.is_empty() {
            self.regions.remove(&region_id);
        }
        removed
    }

    fn release(&mut self, location: Location) {
        let bytes = u64::from(location.length) + VALUE_OVERHEAD_BYTES;
        let live = self.live.get_mut(&location.file);
        let live = live.expect("a value is counted for its file");
        live.values -= 1;
        live.bytes -= bytes;
        if live.values == 0 {
            assert_eq!(
                live.bytes, 0,
                "file {} has no live values, and {} live bytes",
                location.file, live.bytes
            );
            self.live.remove(&location.file);
        }
        self.live_bytes -= bytes;
    }

    /// Returns the location of a key's value. The value may be a log entry or any other record.
    pub fn location_of(&self, key: &[u8]) -> Option<Location> {
        match keys::parse_raft_log(key) {
            Some((region_id, index)) => self.entry(region_id, index),
            None => self.records.get(key).map(|(location, _)| *location),
        }
    }

    /// Looks up `key`. Returns the location on disk for a log entry, and the value itself for any
    /// other key.
    pub fn get(&self, key: &[u8]) -> Option<IndexedValue> {
        match keys::parse_raft_log(key) {
            Some((region_id, index)) => self.entry(region_id, index).map(IndexedValue::Entry),
            None => self
                .records
                .get(key)
                .map(|(_, value)| IndexedValue::Record(value.clone())),
        }
    }

    fn entry(&self, region_id: u64, index: u64) -> Option<Location> {
        self.regions.get(&region_id)?.get(index)
    }

    /// Returns all items in `[start, end)` in key order. If `end` is `None`, the range is
    /// unbounded.
    pub fn range(&self, start: &[u8], end: Option<&[u8]>) -> Vec<Item> {
        if end.is_some_and(|end| end <= start) {
            return Vec::new();
        }
        let upper = end.map_or(Bound::Unbounded, Bound::Excluded);
        let mut records = self
            .records
            .range::<[u8], _>((Bound::Included(start), upper))
            .peekable();
        let item = |(key, (_, value)): (&RecordKey, &(Location, Bytes))| {
            let key = Key::Record(Bytes::copy_from_slice(key));
            (key, IndexedValue::Record(value.clone()))
        };
        let mut found = Vec::new();
        for (region_id, low, high) in self.parts(start, end) {
            let prefix = keys::raft_log_range(region_id).0;
            while let Some(record) = records.next_if(|(key, _)| ***key < *prefix) {
                found.push(item(record));
            }
            let entries = &self.regions[&region_id];
            for (index, location) in entries.locations.range(entries.positions(low, high)) {
                // First add the non-entry records whose keys sort before this entry. A record can
                // sort between two consecutive entries, if the first entry's key is a prefix of the
                // record's key.
                while let Some(record) =
                    records.next_if(|(key, _)| ***key < *keys::raft_log(region_id, *index))
                {
                    found.push(item(record));
                }
                found.push((
                    Key::Entry(region_id, *index),
                    IndexedValue::Entry(*location),
                ));
            }
        }
        found.extend(records.map(item));
        found
    }

    /// Converts the key range `[start, end)` to a range of log indexes for each region, as
    /// `(region ID, low, high)`. `high` is exclusive, and `None` means the end of the log.
    fn parts(&self, start: &[u8], end: Option<&[u8]>) -> Vec<(u64, u64, Option<u64>)> {
        let first = keys::region_of_raft_key(start).unwrap_or(0);
        let last = end.and_then(keys::region_of_raft_key).unwrap_or(u64::MAX);
        let regions = match first <= last {
            true => self.regions.range(first..=last),
            // The range is inverted: `start` belongs to a later region than `end`.
            false => return Vec::new(),
        };
        let parts = regions.filter_map(|(region_id, _)| {
            let prefix = keys::raft_log_range(*region_id).0;
            // `None` means that `start` is after all of the region's entries.
            let low = first_index_from(&prefix, start)?;
            let high = end.and_then(|end| first_index_from(&prefix, end));
            (high != Some(0)).then_some((*region_id, low, high))
        });
        parts.collect()
    }
}

/// Returns the lowest log index whose key is at or after `bound`, or `None` if there is no such
/// index. `prefix` is the common prefix of the region's entry keys.
fn first_index_from(prefix: &[u8], bound: &[u8]) -> Option<u64> {
    let Some(rest) = bound.strip_prefix(prefix) else {
        return (bound <= prefix).then_some(0);
    };
    let mut index = [0; 8];
    let common = rest.len().min(8);
    index[..common].copy_from_slice(&rest[..common]);
    let index = u64::from_be_bytes(index);
    // If `bound` is the key of entry `index` followed by more bytes, it sorts after that entry.
    if rest.len() > 8 {
        index.checked_add(1)
    } else {
        Some(index)
    }
}
