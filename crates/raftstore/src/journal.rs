//! The journal, which lists the keys that recent log entries have changed, for the change feed.
//!
//! While a consumer asks for it, each apply task adds one record to its own write batch. The key is
//! (generation, region ID, last index). The value is the first index, followed by the items.
//!
//! A split also records each part's origin, so that a reader can continue from the parent's records.
//! The key is (generation, part's ID, `u64::MAX`, part's version). The value is the parent's ID and
//! version, and the index of the split.
//!
//! Invariants
//! * The journal is only a cache. A reader that misses an index or an origin scans the region instead,
//!   so merges, snapshots and restarts need no code here.
//! * At most [`GENERATIONS`] exist, whatever consumers do.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_storage::bootstrap::first_apply_state;
use strata_storage::{Cf, Change, Direction, EngineError, ReadView, WriteBatch};

use crate::subscriptions::Subscriptions;

/// The column families that hold each key space's changes, in the order of `FeedSpace`.
pub const FEED_FAMILIES: [Cf; 4] = [Cf::Write, Cf::Write2, Cf::Raw, Cf::Raw2];
const GENERATIONS: u64 = 4;
const BYTES_MAX: u64 = 1 << 30;
/// The journal takes at most this fraction of the disk.
const DISK_PARTS: u64 = 50;
/// The limit while the size of the disk is unknown.
const UNMEASURED_BYTES_MAX: u64 = 64 << 20;
/// How long a journal continues after a restart, unless a consumer asks for it.
const RESTART_TIME: Duration = Duration::from_secs(600);
/// A read ends with the record that reaches this size.
const READ_BYTES_MAX: usize = 256 << 10;
/// Maximum number of consecutive splits that a reader follows.
const SPLITS_MAX: usize = 64;
/// The flag of a deleted range in an item's first byte, whose lower bits are the key space.
const RANGE: u8 = 4;

/// The state of a store's journal.
#[derive(Debug, Default)]
pub struct Journal {
    /// The feeds that wait for changes. They are notified whether or not the journal records those
    /// changes.
    pub subscriptions: Subscriptions,
    is_on: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    until: Duration,
    is_disk_short: bool,
    disk_bytes: u64,
    bytes_max: Option<u64>,
    generation: u64,
    /// The size of the current generation.
    bytes: u64,
    written_bytes: u64,
    has_records: bool,
}

/// The changes of consecutive log entries.
#[derive(Debug)]
pub struct JournalRecord {
    /// The index of the first entry.
    pub first_index: u64,
    /// The index of the last entry.
    pub last_index: u64,
    items: Vec<u8>,
}

/// A changed key, or a deleted range of raw keys.
#[derive(Debug, PartialEq, Eq)]
pub struct JournalItem<'a> {
    /// The position of the column family in [`FEED_FAMILIES`].
    pub space: usize,
    /// The engine key, or the start of the range.
    pub key: &'a [u8],
    /// The end of the range.
    pub end: Option<&'a [u8]>,
}

/// Identifies a region's log and range. Every split and merge changes the version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionVersion {
    /// The region's ID.
    pub id: u64,
    /// The version in the region's epoch.
    pub version: u64,
}

impl From<&Region> for RegionVersion {
    fn from(region: &Region) -> Self {
        RegionVersion {
            id: region.id,
            version: region.range_version(),
        }
    }
}

/// Where the changes of a range pass from a region's log to that of one of its parts.
#[derive(Debug)]
pub struct JournalSplit {
    /// The index of the split in the parent's log.
    pub index: u64,
    /// The part.
    pub part: RegionVersion,
    /// The part's applied index just after the split.
    pub part_index: u64,
}

impl Journal {
    /// Continues the journal of the previous process, if it had one.
    pub(crate) fn open(kv: &dyn ReadView, now: Duration) -> Result<Self, EngineError> {
        let (journal, mut last) = (Journal::default(), None);
        let found = kv.scan(
            Cf::Journal,
            b"",
            None,
            Direction::Backward,
            &mut |key, _| {
                last = key.first_chunk().copied().map(u64::from_be_bytes);
                Break(())
            },
        );
        match found {
            // The engine has recorded the damage, and a cache must not keep the store from starting.
            Err(error) if error.damage().is_some() => {}
            other => other?,
        }
        if let Some(generation) = last {
            let mut state = journal.state.lock();
            // The generation's size is unknown, so it counts as full.
            (state.generation, state.bytes, state.has_records) = (generation, u64::MAX, true);
            drop(state);
            journal.keep_until(now + RESTART_TIME);
        }
        Ok(journal)
    }

    /// Enables the journal at least until `deadline`.
    pub fn keep_until(&self, deadline: Duration) {
        let mut state = self.state.lock();
        state.until = state.until.max(deadline);
        self.is_on.store(!state.is_disk_short, Ordering::Relaxed);
    }

    /// Replaces the size limit, so that tests can overflow the journal.
    pub fn set_bytes_max(&self, bytes: u64) {
        self.state.lock().bytes_max = Some(bytes);
    }

    /// Stops the journal after its deadline and while the disk is short of space. Returns the batch
    /// that then deletes it. `disk_bytes` is 0 if the size of the disk is unknown.
    pub fn maintain(
        &self,
        now: Duration,
        disk_bytes: u64,
        is_disk_short: bool,
    ) -> Option<WriteBatch> {
        self.subscriptions.expire(now);
        let mut state = self.state.lock();
        (state.disk_bytes, state.is_disk_short) = (disk_bytes, is_disk_short);
        let is_on = now < state.until && !is_disk_short;
        // Delete only at the next call, when the batches with the last records have been written.
        let was_on = self.is_on.swap(is_on, Ordering::Relaxed);
        if is_on || was_on || !std::mem::take(&mut state.has_records) {
            return None;
        }
        let mut batch = WriteBatch::new();
        state.begin_generation(0, &mut batch);
        Some(batch)
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Returns the size of all records that this process has written.
    pub fn written_bytes(&self) -> u64 {
        self.state.lock().written_bytes
    }

    /// Adds the record of the entries `indexes`, whose changes are those of `batch` from `position` on.
    pub(crate) fn record(
        &self,
        region_id: u64,
        indexes: RangeInclusive<u64>,
        batch: &mut WriteBatch,
        position: usize,
    ) {
        if indexes.is_empty() {
            return;
        }
        let mut value = indexes.start().to_be_bytes().to_vec();
        for change in batch.changes().iter().skip(position) {
            encode_item(change, &mut value);
        }
        let key = |generation| record_key(generation, region_id, *indexes.end());
        self.put(key, value, batch);
    }

    /// Records that the entry `index` of `parent` has produced `part`.
    pub(crate) fn record_split(
        &self,
        parent: &Region,
        index: u64,
        part: &Region,
        batch: &mut WriteBatch,
    ) {
        let RegionVersion { id, version } = parent.into();
        let value = [id, version, index].map(u64::to_be_bytes).concat();
        self.put(
            |generation| origin_key(generation, part.into()),
            value,
            batch,
        );
    }

    fn put(&self, key_in: impl FnOnce(u64) -> Vec<u8>, value: Vec<u8>, batch: &mut WriteBatch) {
        let mut state = self.state.lock();
        if state.bytes >= state.capacity() / GENERATIONS {
            state.begin_generation(GENERATIONS - 1, batch);
        }
        let key = key_in(state.generation);
        let bytes = (key.len() + value.len()) as u64;
        state.bytes += bytes;
        state.written_bytes += bytes;
        state.has_records = true;
        batch.put(Cf::Journal, key, value);
    }

    fn generations(&self) -> RangeInclusive<u64> {
        let newest = self.state.lock().generation;
        newest.saturating_sub(GENERATIONS - 1)..=newest
    }

    /// Returns the split of `ancestor` that leads to `region`, if recorded splits alone connect them.
    /// An unreadable origin counts as missing.
    pub fn split_towards(
        &self,
        view: &dyn ReadView,
        ancestor: RegionVersion,
        region: RegionVersion,
    ) -> Option<JournalSplit> {
        let mut part = region;
        for _ in 0..SPLITS_MAX {
            let get = |generation| view.get(Cf::Journal, &origin_key(generation, part)).ok()?;
            let origin = self.generations().rev().find_map(get)?;
            let numbers: [[u8; 8]; 3] = origin.as_chunks::<8>().0.try_into().ok()?;
            let [id, version, index] = numbers.map(u64::from_be_bytes);
            let parent = RegionVersion { id, version };
            if parent == ancestor {
                let part_index = if part.id == id {
                    index
                } else {
                    first_apply_state(0).applied_index
                };
                return Some(JournalSplit {
                    index,
                    part,
                    part_index,
                });
            }
            part = parent;
        }
        None
    }

    /// Returns the first consecutive records that cover `indexes`. The result is empty if the first
    /// index has no record. Replicas divide their entries differently, so records may exceed `indexes`.
    ///
    /// # Errors
    /// The engine failed.
    pub fn read(
        &self,
        view: &dyn ReadView,
        region_id: u64,
        indexes: RangeInclusive<u64>,
    ) -> Result<Vec<JournalRecord>, EngineError> {
        let (mut next, last) = indexes.into_inner();
        let (mut records, mut bytes, mut is_done) = (Vec::new(), 0, false);
        for generation in self.generations() {
            let start = record_key(generation, region_id, next);
            let end = record_key(generation, region_id, u64::MAX);
            let scanned = view.scan(
                Cf::Journal,
                &start,
                Some(&end),
                Direction::Forward,
                &mut |key, value| {
                    let record = JournalRecord::decode(key, value)
                        .filter(|record| record.first_index <= next || planted!(FeedIgnoresGap));
                    is_done = record.is_none();
                    if let Some(record) = record {
                        next = record.last_index.saturating_add(1);
                        bytes += key.len() + value.len();
                        is_done = next > last || bytes >= READ_BYTES_MAX;
                        records.push(record);
                    }
                    if is_done { Break(()) } else { Continue(()) }
                },
            );
            match scanned {
                Err(error) if error.damage().is_some() => break,
                other => other?,
            }
            if is_done {
                break;
            }
        }
        Ok(records)
    }
}

impl State {
    fn capacity(&self) -> u64 {
        self.bytes_max.unwrap_or(match self.disk_bytes {
            0 => UNMEASURED_BYTES_MAX,
            bytes => BYTES_MAX.min(bytes / DISK_PARTS),
        })
    }

    /// Begins a generation, and deletes all earlier ones except the last `kept`.
    fn begin_generation(&mut self, kept: u64, batch: &mut WriteBatch) {
        (self.generation, self.bytes) = (self.generation.saturating_add(1), 0);
        let oldest = self.generation.saturating_sub(kept);
        batch.delete_range(Cf::Journal, record_key(0, 0, 0), record_key(oldest, 0, 0));
    }
}

impl JournalRecord {
    /// Returns `None` for a corrupt record, which then counts as missing.
    fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let (first_index, items) = value.split_first_chunk()?;
        let mut rest = items;
        while !rest.is_empty() {
            take_item(&mut rest)?;
        }
        Some(JournalRecord {
            first_index: u64::from_be_bytes(*first_index),
            last_index: u64::from_be_bytes(*key.last_chunk()?),
            items: items.to_vec(),
        })
    }

    /// Returns the items in the order of their changes.
    pub fn items(&self) -> impl Iterator<Item = JournalItem<'_>> {
        let mut rest = &self.items[..];
        std::iter::from_fn(move || take_item(&mut rest))
    }
}

fn record_key(generation: u64, region_id: u64, index: u64) -> Vec<u8> {
    [generation, region_id, index]
        .map(u64::to_be_bytes)
        .concat()
}

fn origin_key(generation: u64, part: RegionVersion) -> Vec<u8> {
    [generation, part.id, u64::MAX, part.version]
        .map(u64::to_be_bytes)
        .concat()
}

fn encode_item(change: &Change, out: &mut Vec<u8>) {
    let Some(space) = FEED_FAMILIES.iter().position(|cf| *cf == change.cf()) else {
        return;
    };
    let (flag, key, end) = match change {
        Change::Put { key, .. } => (0, key, None),
        // Only garbage collection and erasures delete versions.
        _ if matches!(change.cf(), Cf::Write | Cf::Write2) => return,
        Change::Delete { key, .. } => (0, key, None),
        Change::DeleteRange { start, end, .. } => (RANGE, start, Some(end)),
    };
    out.push(space as u8 | flag);
    for key in std::iter::once(key).chain(end) {
        out.extend_from_slice(&(key.len() as u32).to_be_bytes());
        out.extend_from_slice(key);
    }
}

fn take_item<'a>(rest: &mut &'a [u8]) -> Option<JournalItem<'a>> {
    let tag = *rest.split_off_first().filter(|tag| **tag < 2 * RANGE)?;
    let mut take_key = || {
        let length = u32::from_be_bytes(rest.split_off(..4)?.try_into().ok()?);
        rest.split_off(..length as usize)
    };
    Some(JournalItem {
        space: usize::from(tag & !RANGE),
        key: take_key()?,
        end: if tag & RANGE == 0 {
            None
        } else {
            Some(take_key()?)
        },
    })
}

#[cfg(test)]
mod tests {
    use strata_storage::{Durability, Engine, MemEngine};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Writes a record of 50 bytes.
    fn write(journal: &Journal, kv: &MemEngine, index: u64) {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, "zthirteen key", "value");
        journal.record(2, index..=index, &mut batch, 0);
        kv.write(&batch, Durability::Unsynced).unwrap();
    }

    fn stored(kv: &MemEngine) -> usize {
        let mut count = 0;
        let mut visit = |_: &[u8], _: &[u8]| {
            count += 1;
            Continue(())
        };
        kv.scan_once(Cf::Journal, b"", None, &mut visit).unwrap();
        count
    }

    #[test]
    fn journal_stays_within_its_share_of_the_disk_across_restarts() {
        let kv = MemEngine::new_pair().kv;
        for first in (1..1000).step_by(25) {
            let journal = Journal::open(&kv, SECOND).unwrap();
            assert_eq!(journal.is_on(), first > 1);
            journal.keep_until(2 * SECOND);
            assert_eq!(journal.maintain(SECOND, 40 * 50 * DISK_PARTS, false), None);
            (first..first + 25).for_each(|index| write(&journal, &kv, index));
            assert!(stored(&kv) <= 40);
            let found = |from| journal.read(&kv, 2, from..=first + 24).unwrap().len();
            if first > 1 {
                assert_eq!((found(first - 1), found(1)), (26, 0));
            }
        }
    }

    #[test]
    fn journal_is_deleted_after_its_deadline_or_when_space_is_short() {
        for (now, is_short) in [(2 * SECOND, false), (SECOND, true)] {
            let (kv, journal) = (MemEngine::new_pair().kv, Journal::default());
            journal.keep_until(2 * SECOND);
            write(&journal, &kv, 1);
            let batches = Vec::from_iter((0..5).filter_map(|_| journal.maintain(now, 0, is_short)));
            assert_eq!((batches.len(), journal.is_on()), (1, false));
            kv.write(&batches[0], Durability::Unsynced).unwrap();
            assert_eq!(stored(&kv), 0);
            journal.keep_until(3 * SECOND);
            assert_eq!(journal.is_on(), !is_short);
        }
    }

    #[test]
    fn truncated_journal_record_counts_as_missing() {
        let (start, end, mut value) = ("za".into(), "zb".into(), vec![0; 8]);
        encode_item(
            &Change::DeleteRange {
                cf: Cf::Raw2,
                start,
                end,
            },
            &mut value,
        );
        for length in 0..=value.len() {
            let record = JournalRecord::decode(&record_key(0, 2, 1), &value[..length]);
            assert_eq!(record.is_some(), [8, value.len()].contains(&length));
        }
    }
}
