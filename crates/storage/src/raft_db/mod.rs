//! The RocksDB Raft engine.
//!
//! RocksDB replays its write-ahead log (WAL) after a crash, but none of its recovery modes is
//! adequate for synced votes and entries. Some modes silently lose data when the WAL is corrupt or
//! has a gap: they drop the rest of the WAL, or skip the corrupt part. The other modes refuse to
//! open the database even if a power cut merely tore the last write. This module therefore tracks
//! which batches were synced, and checks that the WAL contains them before RocksDB opens the
//! database.
//!
//! * Each batch ends with a *mark*, which holds two numbers: the batch's own number, and the number
//!   of the last batch that was synced at the time of writing. Batches are numbered consecutively,
//!   so a gap in the numbers reveals a gap in the WAL. The last mark in the SST files identifies
//!   the last flushed batch. Only the batches after it are needed from the WAL.
//! * A small file, the [synced marker](crate::raft_log::synced_marker), records the last synced
//!   batch. The WAL is synced, then the marker is written, and only then is the sync acknowledged.
//!   After a power cut the marker may be stale, in which case the marks in the WAL may show that
//!   later batches were synced.
//! * On opening, [`reach`] scans the WAL files. If a synced batch is corrupt, opening fails and
//!   changes nothing. If the corruption comes after the last synced batch, the WAL is truncated
//!   there, so that RocksDB finds a valid WAL.
//! * Raft log compaction deletes ranges that start at index 0. If a range has few entries, they are
//!   deleted individually, because a range tombstone slows every read until it is compacted away.
//!
//! There is no background thread.

mod reach;
mod scan;
mod starts;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::WriteOptions;

use crate::batch::{Change, WriteBatch};
use crate::engine::{
    Cf, Direction, Durability, Engine, EngineError, EngineKind, EnginePressure, ReadView, Visitor,
};
use crate::keys;
use crate::raft_log::{DiskDir, DiskFile, SyncedMarker, SyncedPoint};
use crate::rocks::{
    BATCH_NUMBER_KEY, EngineOptions, OpenError, OpenWith, RocksEngine, RocksSnapshot, put_value,
};
use crate::wal::WalDamage;
use reach::Reach;
use starts::{LogStarts, log_range};

pub(crate) use reach::{open_read_only, truncate_at_damage};

/// Maximum number of entries that a batch deletes individually.
const POINT_DELETES_MAX: u64 = 4096;
const MARK_BYTES: usize = 16;
/// Space in a batch for its header and its mark. Without it, adding the mark would copy the batch.
const MARK_RECORD_BYTES: usize = 64;

/// A record at the end of each write batch. Startup uses these records to detect missing batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    /// The batch's number, starting at 1.
    number: u64,
    /// Number of the last batch that had been synced when this batch was written.
    synced: u64,
}

impl Mark {
    fn encode(self) -> [u8; MARK_BYTES] {
        assert!(
            self.synced < self.number,
            "batch {} says that batch {} is synced",
            self.number,
            self.synced
        );
        (u128::from(self.number) << 64 | u128::from(self.synced)).to_be_bytes()
    }

    /// Returns `None` for an invalid mark.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let both = u128::from_be_bytes(bytes.try_into().ok()?);
        let (number, synced) = ((both >> 64) as u64, both as u64);
        // Reject `u64::MAX`, because the next batch number would overflow.
        (synced < number && number < u64::MAX).then_some(Self { number, synced })
    }
}

/// The RocksDB Raft engine. Clones are handles to the same database.
#[derive(Clone)]
pub struct RaftDbEngine {
    pub(crate) db: RocksEngine,
    shared: Arc<Shared>,
}

struct Shared {
    /// Number of the last batch. The lock is held during a write, so that batches enter the WAL in
    /// the order of their numbers.
    last: Mutex<u64>,
    /// Number of the last batch that is known to be synced.
    synced: AtomicU64,
    /// Locked for the duration of a sync, so that only one thread syncs at a time.
    syncing: Mutex<Syncing>,
    /// Total size of the batches written since the engine was opened.
    written_bytes: AtomicU64,
    starts: LogStarts,
    truncated_at: Option<WalDamage>,
}

struct Syncing {
    marker: SyncedMarker<DiskFile>,
    /// Number of the last batch that is recorded as synced in the marker.
    marked: u64,
}

impl RaftDbEngine {
    /// Opens or creates the engine in `dir`. All recovered data is durable when this returns.
    pub(crate) fn open(
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith,
    ) -> Result<Self, OpenError> {
        if with.create {
            std::fs::create_dir_all(dir)
                .map_err(|error| OpenError::unreadable_logs(dir, &error))?;
        }
        let reach = Reach::of(dir, options, &with)?;
        let truncated_at = reach.repair(dir)?;
        // The WAL has been repaired and synced, so record its last batch in the synced marker. This
        // startup fails if RocksDB does not recover up to that batch. The marker ensures that the
        // next startup then fails too.
        let point = SyncedPoint {
            generation: 0,
            sequence: reach.last(),
        };
        let marker = SyncedMarker::open(&DiskDir::new(dir), point)
            .and_then(|marker| marker.sync().map(|()| marker))
            .map_err(|error| OpenError::unreadable_logs(dir, &error))?;
        let db = RocksEngine::open_with(EngineKind::Raft, dir, options, with)?;
        let last = reach::last_number(dir, &db.inner.db)?;
        reach.check(dir, last)?;
        Ok(Self {
            db,
            shared: Arc::new(Shared {
                last: Mutex::new(last),
                synced: AtomicU64::new(last),
                syncing: Mutex::new(Syncing {
                    marker,
                    marked: last,
                }),
                written_bytes: AtomicU64::new(0),
                starts: LogStarts::default(),
                truncated_at,
            }),
        })
    }

    /// Returns the position at which the WAL was truncated when the engine was opened, or `None` if
    /// it was not truncated. The truncation removes a torn, unsynced write.
    #[must_use]
    pub fn truncated_at(&self) -> Option<&WalDamage> {
        self.shared.truncated_at.as_ref()
    }

    /// Blocks until all batches up to `number` are synced and recorded in the marker.
    fn sync_to(&self, number: u64) -> Result<(), EngineError> {
        let mut syncing = self.shared.syncing.lock();
        self.db.inner.check_writable()?;
        if syncing.marked >= number {
            return Ok(());
        }
        // Read the last batch number before the sync, because the sync may not cover batches that
        // are written while it runs.
        let last = *self.shared.last.lock();
        assert!(
            last >= number,
            "the marker would record {last}, but batch {number} must be synced"
        );
        self.db.make_durable()?;
        self.shared.synced.store(last, Ordering::Release);
        let point = SyncedPoint {
            generation: 0,
            sequence: last,
        };
        syncing
            .marker
            .write(point)
            .map_err(|error| self.db.inner.fail(error.to_string()))?;
        syncing.marked = last;
        Ok(())
    }

    fn native_batch(&self, batch: &WriteBatch) -> Result<rocksdb::WriteBatch, EngineError> {
        let mut native =
            rocksdb::WriteBatch::with_capacity_bytes(batch.approximate_bytes() + MARK_RECORD_BYTES);
        let mut singles = POINT_DELETES_MAX;
        for change in batch.changes() {
            let family = self.db.inner.handle(change.cf())?;
            match change {
                Change::Put { key, value, .. } => {
                    // Use range tombstones for any later range deletion in this batch. Point
                    // deletes could miss this put: `remove` lists the keys to delete by reading the
                    // database, which does not contain the put yet.
                    singles = 0;
                    put_value(&mut native, family, key, value);
                }
                Change::Delete { key, .. } => native.delete_cf(family, key),
                Change::DeleteRange { start, end, .. } => {
                    self.remove(&mut native, family, (start, end), &mut singles)?;
                }
            }
        }
        Ok(native)
    }

    /// Adds the deletion of a range to the batch `native`. `singles` is the batch's remaining
    /// budget of point deletes. If the range lies within one region's log and fits in that budget,
    /// its entries are deleted individually. Otherwise a range tombstone is written. No other
    /// thread may write to the range concurrently.
    fn remove(
        &self,
        native: &mut rocksdb::WriteBatch,
        family: &crate::rocks::Family,
        (start, end): (&[u8], &[u8]),
        singles: &mut u64,
    ) -> Result<(), EngineError> {
        if *singles > 0
            && let Some((region_id, start_index, end_index)) = log_range(start, end)
        {
            let from = match start_index {
                0 => self.shared.starts.get(region_id),
                index => index,
            };
            let from = keys::raft_log(region_id, from);
            let mut first = None;
            let mut visit = |key: &[u8], _: &[u8]| {
                first = keys::parse_raft_log(key).map(|(_, index)| index);
                ControlFlow::Break(())
            };
            self.scan_once(Cf::RaftLog, &from, Some(end), &mut visit)?;
            let Some(first) = first else {
                return Ok(());
            };
            let count = end_index - first;
            if count <= *singles {
                *singles -= count;
                for index in first..end_index {
                    native.delete_cf(family, keys::raft_log(region_id, index));
                }
                return Ok(());
            }
        }
        native.delete_range_cf(family, start, end);
        Ok(())
    }
}

impl ReadView for RaftDbEngine {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.db.get(cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.db.scan(cf, start, end, direction, visit)
    }

    fn scan_once(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.db.scan_once(cf, start, end, visit)
    }
}

impl Engine for RaftDbEngine {
    type Snapshot = RocksSnapshot;

    fn kind(&self) -> EngineKind {
        EngineKind::Raft
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        let inner = &self.db.inner;
        inner.check_writable()?;
        if batch.is_empty() {
            return match durability {
                Durability::Unsynced => Ok(()),
                Durability::Synced => self.make_durable(),
            };
        }
        let mut native = self.native_batch(batch)?;
        let number = {
            let mut last = self.shared.last.lock();
            // Another thread's write may have failed while this thread waited for the lock.
            inner.check_writable()?;
            let number = *last + 1;
            let family = inner.handle(Cf::RaftLog)?;
            let synced = self.shared.synced.load(Ordering::Acquire);
            let mark = Mark { number, synced };
            native.put_cf(family, BATCH_NUMBER_KEY, mark.encode());
            let written = inner.db.write_opt(native, &WriteOptions::default());
            written.map_err(|error| inner.fail(error.into_string()))?;
            self.shared.starts.record(batch);
            *last = number;
            number
        };
        let bytes = batch.approximate_bytes() as u64;
        self.shared
            .written_bytes
            .fetch_add(bytes, Ordering::Relaxed);
        match durability {
            Durability::Unsynced => Ok(()),
            Durability::Synced => self.sync_to(number),
        }
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        let last = *self.shared.last.lock();
        self.sync_to(last)
    }

    /// Returns the number of bytes written since the engine was opened. This is a substitute for
    /// the size of the live data, which RocksDB does not report.
    fn held_bytes(&self) -> u64 {
        self.shared.written_bytes.load(Ordering::Relaxed)
    }

    fn reclaim(&self, expects_deletions: bool) -> Result<bool, EngineError> {
        self.db.flush_log_early(expects_deletions).map(|()| false)
    }

    /// Frees the space of deleted log entries, which stay in the tables until they are compacted.
    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        self.db.compact_deleted(free_bytes)
    }

    fn pressure(&self) -> EnginePressure {
        self.db.pressure()
    }

    fn end_background_work(&self) {
        self.db.end_background_work();
    }

    fn snapshot(&self) -> RocksSnapshot {
        self.db.snapshot()
    }
}

impl std::fmt::Debug for RaftDbEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RaftDbEngine")
    }
}
