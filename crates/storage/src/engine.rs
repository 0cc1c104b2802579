//! The engine interface: an ordered key-value store with column families.
//!
//! A node has two engines. The *Raft engine* holds the logs and hard states of all its regions.
//! Votes and entries must survive a power cut, so they are synced before they are acknowledged.
//! Commit index updates and deletions of compacted entries need no sync. The *data engine* (`kv`)
//! holds data and apply states. Most of its writes are not synced, because lost writes are replayed
//! from the logs.
//!
//! Data is written as an atomic [`WriteBatch`], and read through a [`ReadView`]: either the engine
//! itself (the latest state) or a snapshot of it.
//!
//! Invariants
//! * An engine's batches are totally ordered, and a crash preserves a prefix of them. A synced
//!   write therefore also makes all earlier writes to the same engine durable.
//! * After a write or sync fails, the engine refuses all further writes and never retries (rule
//!   `failed-write-ends-the-process`). The caller must terminate the process.
//!
//! Implementations: `raft_log` (the `log` Raft engine), `rocks` (RocksDB), `disk` (a wrapper around
//! either of those) and `mem` (the simulator's in-memory engine).

mod column_family;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::damage::Damage;
use crate::expiry::{ExpiredRange, ExpiryLookup};

pub use crate::engine_range::Direction;
pub use column_family::{Cf, EngineKind};

/// How durable a write is at the time that the write call returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The write survives a process crash, but may be lost in a power cut.
    Unsynced,
    /// The write and all earlier writes to the engine survive a power cut.
    Synced,
}

/// Why an engine operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// A write or sync failed. The state on disk is unknown, so the process must exit (rule
    /// `failed-write-ends-the-process`). The engine refuses all further writes.
    #[error("{engine} engine: write failed, the process must exit: {detail}")]
    WriteFailed {
        /// The engine.
        engine: EngineKind,
        /// The underlying error message.
        detail: String,
    },
    /// A write was refused without being attempted, because an earlier write failed.
    #[error("{engine} engine: refused after an earlier failed write: {first}")]
    Poisoned {
        /// The engine.
        engine: EngineKind,
        /// The original failure.
        first: String,
    },
    /// A read failed. Nothing was changed, and earlier reads remain valid.
    #[error("{engine} engine: read failed: {detail}")]
    ReadFailed {
        /// The engine.
        engine: EngineKind,
        /// The underlying error message.
        detail: String,
    },
    /// The space of dead values could not be freed. Nothing was changed, and it will be retried.
    #[error("kv engine: cannot reclaim blob files: {0}")]
    ReclamationFailed(String),
    /// Data on disk does not match its checksum, or one of the data engine's files is missing.
    #[error("{engine} engine: corrupt data: {detail}")]
    Corruption {
        /// The engine.
        engine: EngineKind,
        /// The underlying error message.
        detail: String,
    },
    /// The engine has no such column family. This is a bug in the caller; nothing was changed.
    #[error("{engine} engine: has no column family {cf}")]
    ForeignColumnFamily {
        /// The engine.
        engine: EngineKind,
        /// The requested column family.
        cf: Cf,
    },
    /// A search for a key was abandoned because it would have had to skip too many tombstones.
    #[error("{engine} engine: too many deleted keys precede the next key")]
    TooManyDeleted {
        /// The engine.
        engine: EngineKind,
    },
    /// A cache-only read failed because the data must be read from disk.
    #[error("the data is not in memory")]
    NotCached,
    /// The node that this handle belonged to has crashed (simulator only).
    #[error("{engine} engine: handle of a crashed node")]
    Crashed {
        /// The engine.
        engine: EngineKind,
    },
}

impl EngineError {
    /// If this error means that a read of the data engine hit a corrupt or missing file, returns
    /// the description of that damage. In that case, the engine has already recorded the damage,
    /// and other keys can still be read and written.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        match self {
            Self::Corruption {
                engine: EngineKind::Kv,
                detail,
            } => Some(detail),
            _ => None,
        }
    }

    /// Returns whether the process must stop, because the disk may lack acknowledged data.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::WriteFailed { .. } | Self::Poisoned { .. } => true,
            Self::Corruption { .. } => self.damage().is_none(),
            Self::ReadFailed { .. }
            | Self::ReclamationFailed(_)
            | Self::ForeignColumnFamily { .. }
            | Self::TooManyDeleted { .. }
            | Self::NotCached
            | Self::Crashed { .. } => false,
        }
    }
}

/// Called with each key and value of a scan; `Break` ends the scan.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Called with a key and its value. Returns the key to seek to next, or `None` to stop.
pub type Seeker<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Option<Vec<u8>>;

/// Read access to an engine or one of its snapshots.
pub trait ReadView {
    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    /// `ForeignColumnFamily`, `ReadFailed`, `Corruption`.
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Like [`ReadView::get`], but a data engine returns `NotCached` instead of reading from disk.
    ///
    /// # Errors
    /// The errors of `get`, and `NotCached`.
    fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get(cf, key)
    }

    /// Visits the keys in `[start, end)` in the given direction. If `end` is `None`, the range is
    /// unbounded. An empty or inverted range visits nothing. A scan of the engine itself sees a
    /// consistent state, as of the start of the scan.
    ///
    /// # Errors
    /// `ForeignColumnFamily`, `ReadFailed`, `Corruption`. Keys visited before the error are valid.
    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError>;

    /// Like [`ReadView::scan`], but avoids blocking if the view is a snapshot of the data engine.
    /// Such a view returns `NotCached` instead of reading from disk or skipping many tombstones.
    ///
    /// # Errors
    /// The errors of `scan`, and `NotCached`, possibly after some keys were visited.
    fn scan_cached(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.scan(cf, start, end, direction, visit)
    }

    /// Scans a range forward without filling the block cache, so that a one-off bulk read neither
    /// grows the cache nor evicts frequently read data.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`].
    fn scan_once(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.scan(cf, start, end, Direction::Forward, visit)
    }

    /// Like [`ReadView::scan_once`], but the view may pass an empty value instead of reading it from
    /// a blob file.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`].
    fn scan_inline(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.scan_once(cf, start, end, visit)
    }

    /// Iterates over `[start, end)` by seeking, starting at the first key. Each call of `visit`
    /// returns a seek target, and the first key at or after that target is visited next. This is
    /// cheaper than one scan per seek. However, the iteration may stop early when it meets
    /// tombstones, and the caller must then continue with [`ReadView::scan`].
    ///
    /// # Errors
    /// The errors of `scan`.
    fn seek_each(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Seeker<'_>,
    ) -> Result<(), EngineError> {
        let mut next = Some(start.to_vec());
        while let Some(from) = next.take() {
            self.scan(
                cf,
                &from,
                Some(end),
                Direction::Forward,
                &mut |key, value| {
                    next = visit(key, value);
                    ControlFlow::Break(())
                },
            )?;
        }
        Ok(())
    }
}

impl std::fmt::Debug for dyn ReadView + Send + Sync {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReadView")
    }
}

/// A view for threads that must not block: a read that needs the disk fails with `NotCached`.
pub struct Cached<'a, V: ?Sized>(pub &'a V);

impl<V: ReadView + ?Sized> ReadView for Cached<'_, V> {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get_cached(cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.0.scan_cached(cf, start, end, direction, visit)
    }
}

/// Returns the first key that a scan visits.
pub(crate) fn first_of(
    scan: impl FnOnce(Visitor<'_>) -> Result<(), EngineError>,
) -> Result<Option<Bytes>, EngineError> {
    let mut found = None;
    scan(&mut |key, _| {
        found = Some(Bytes::copy_from_slice(key));
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// An ordered key-value store. Clones are handles to the same store.
pub trait Engine: ReadView + Clone + Send + Sync + 'static {
    /// A consistent point-in-time view of all column families, shared by its clones. An open
    /// snapshot pins disk space and delays the compaction filter.
    type Snapshot: ReadView + Clone + Send + Sync + 'static;

    /// Returns whether this is the data engine or the Raft engine.
    fn kind(&self) -> EngineKind;

    /// Writes the batch atomically. An empty batch with [`Durability::Synced`] is equivalent to
    /// [`Engine::make_durable`]. While a batch deletes a range, no other thread may write to that
    /// range, because the engine may first list the keys in the range and then delete them
    /// individually.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned` are fatal. After `ForeignColumnFamily`, nothing has changed.
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError>;

    /// Writes the batch without a sync if the write would not block, and returns whether the batch
    /// was written. The batch is written only if writes are not throttled, no other writer is
    /// waiting for the disk, and writing the batch requires no reads. The call can still block if
    /// another writer starts waiting for the disk at the same moment.
    ///
    /// # Errors
    /// The errors of [`Engine::write`].
    fn write_at_once(&self, batch: &WriteBatch) -> Result<bool, EngineError> {
        self.write(batch, Durability::Unsynced).map(|()| true)
    }

    /// Blocks until all previous writes are durable.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned`, both fatal.
    fn make_durable(&self) -> Result<(), EngineError>;

    /// Like [`Engine::make_durable`], but is never [paced](Engine::pace_flushes). Only for rare and
    /// urgent writes, because each call brings an engine that is behind closer to a write stall.
    ///
    /// # Errors
    /// The errors of `make_durable`.
    fn make_durable_now(&self) -> Result<(), EngineError> {
        self.make_durable()
    }

    /// Sets whether a flush waits for compactions if it would otherwise slow down writers. This is
    /// off at first. Turning it off releases the flushes that wait.
    fn pace_flushes(&self, is_paced: bool) {
        let _ = is_paced;
    }

    /// Returns whether [`Engine::make_durable`] flushes memtables, which is necessary if the engine
    /// has no WAL. Frequent flushes create small tables. A caller that can wait should therefore
    /// poll [`Engine::get_durable`] until an automatic flush has happened.
    fn is_durable_by_flush(&self) -> bool {
        false
    }

    /// Returns a value of `key` that is known to be durable, though not necessarily the latest
    /// value. An engine that does not track durability returns `None`.
    ///
    /// # Errors
    /// The errors of [`ReadView::get`].
    fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let _ = (cf, key);
        Ok(None)
    }

    /// Returns the first key in `[start, end)`, or the last one if `direction` is backward. The
    /// search skips at most `deleted_max` tombstones.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`], and `TooManyDeleted`.
    fn nearest_key(
        &self,
        cf: Cf,
        (start, end): (&[u8], &[u8]),
        direction: Direction,
        deleted_max: u64,
    ) -> Result<Option<Bytes>, EngineError> {
        let _ = deleted_max;
        first_of(|visit| self.scan(cf, start, Some(end), direction, visit))
    }

    /// Returns the approximate size of the live data, or 0 if the engine does not track it.
    fn held_bytes(&self) -> u64 {
        0
    }

    /// Returns the approximate size on disk of the keys in `[start, end)`, possibly excluding
    /// memtables. The default implementation scans the range, whereas the RocksDB data engine uses
    /// an estimate.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`].
    fn approximate_bytes(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        let mut bytes = 0;
        if start < end {
            self.scan(
                cf,
                start,
                Some(end),
                Direction::Forward,
                &mut |key, value| {
                    bytes += (key.len() + value.len()) as u64;
                    ControlFlow::Continue(())
                },
            )?;
        }
        Ok(bytes)
    }

    /// Visits the entries of `[start, end)` that [`Engine::approximate_bytes`] excludes.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`].
    fn scan_memtables(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let _ = (cf, start, end, visit);
        Ok(())
    }

    /// Runs one bounded step of garbage collection and syncs the result, so that writers do not
    /// have to do this work themselves. Writes can continue meanwhile. Returns whether more work
    /// may remain. The caller should pause between steps to let writers proceed. With
    /// `expects_deletions`, work may be left for the call that follows those deletions.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned`, both fatal.
    fn reclaim(&self, expects_deletions: bool) -> Result<bool, EngineError> {
        let _ = expects_deletions;
        Ok(false)
    }

    /// Compacts one group of tables that contain many tombstones. Without this call, the space of
    /// the deleted data would be reclaimed only after more writes. A group is chosen only if the
    /// output of its compaction is certain to fit in half of `free_bytes`. Returns whether a
    /// compaction ran. The call may take a long time, but does not block writes.
    ///
    /// # Errors
    /// The errors of [`Engine::make_durable`] and [`ReadView::scan`].
    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        let _ = free_bytes;
        Ok(false)
    }

    /// Samples new tables to find deleted and expiring data. Tables are sampled one at a time, for
    /// as long as `proceed` returns true. Returns the key range of every sampled table that
    /// contains values that have expired by `now_ms`.
    ///
    /// # Errors
    /// The errors of [`Engine::make_durable`] and [`ReadView::scan`].
    fn find_garbage(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        let _ = (now_ms, proceed);
        Ok(Vec::new())
    }

    /// Compacts the tables in which `find_garbage` found large amounts of deleted or expired data.
    /// Tables are compacted one at a time, for as long as `proceed` returns true. The published
    /// region clocks determine which values have expired. Returns the number of compactions.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`]. If `find_garbage` cannot sample some blobs, an occasional
    /// call returns that error, after it has done its compactions.
    fn compact_garbage(&self, proceed: &mut dyn FnMut() -> bool) -> Result<u64, EngineError> {
        let _ = proceed;
        Ok(0)
    }

    /// Merges the new tables of the column families whose compactions fail because of damage, or
    /// are held for lack of space.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`].
    fn compact_damaged(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Returns the damage recorded for this engine. Only a data engine reports damage through this
    /// method; a Raft engine returns an empty `Damage`.
    fn damage(&self) -> Damage {
        Damage::default()
    }

    /// Returns the state of flushes and compactions. As a side effect, this call suspends
    /// compactions if they are failing because of a damaged file.
    fn pressure(&self) -> EnginePressure {
        EnginePressure::default()
    }

    /// Cancels background work such as compactions, which would delay the process's exit. No writes
    /// are allowed afterwards.
    fn end_background_work(&self) {}

    /// Takes a snapshot of the current state.
    ///
    /// # Panics
    /// In the `log` Raft engine. A store reads only its data engine through snapshots.
    fn snapshot(&self) -> Self::Snapshot;

    /// Publishes the region clocks that determine which expired raw values may be dropped in the
    /// background. See [`ExpiryClocks`](crate::ExpiryClocks) for the requirements. An engine that
    /// never drops expired values ignores the clocks.
    fn publish_expiry_clocks(&self, clocks: Arc<ExpiryLookup>) {
        drop(clocks);
    }
}

/// State of an engine's flushes and compactions. All zero for an engine that has neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnginePressure {
    /// Whether writes are stopped until flushes or compactions catch up.
    pub is_stopped: bool,
    /// Whether writes are slowed down until flushes or compactions catch up.
    pub is_delayed: bool,
    /// Number of memtable flushes in progress.
    pub flushes: u64,
    /// Number of compactions in progress.
    pub compactions: u64,
    /// Bytes in memtables.
    pub memtable_bytes: u64,
    /// Approximate bytes that compactions have yet to rewrite.
    pub pending_bytes: u64,
    /// How close the engine is to stalling writers: 0 while flushes and compactions keep up, and
    /// 100 when a stall is imminent.
    pub percent: u64,
    /// What flushes and compactions have written since the engine was opened.
    pub written: WrittenBytes,
}

/// The size of the files that an engine has written, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WrittenBytes {
    /// Flushes of memtables.
    pub flush: u64,
    /// Compactions that the engine started itself.
    pub compaction: u64,
    /// Compactions that free the space of deleted, moved or expired data.
    pub reclamation: u64,
}

/// The two engines of a node.
#[derive(Clone, Debug)]
pub struct Engines<E> {
    /// Data and apply state.
    pub kv: E,
    /// Logs and hard states.
    pub raft: E,
}

impl<E: Engine> Engines<E> {
    /// Pairs two engines.
    ///
    /// # Panics
    /// If the engines are swapped.
    pub fn new(kv: E, raft: E) -> Self {
        assert_eq!(
            (kv.kind(), raft.kind()),
            (EngineKind::Kv, EngineKind::Raft),
            "engines swapped"
        );
        Self { kv, raft }
    }
}
