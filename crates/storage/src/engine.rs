//! The interface of an engine: an ordered key-value store with column families.
//!
//! A node has two engines. The *raft* engine holds the logs and hard states of all its
//! regions. Votes and entries are synced before they are answered, as both must survive a power
//! cut; commit indexes alone, and deletions of compacted entries, need no sync. The *kv* engine
//! holds data and apply state. Most of its writes are not synced: the logs replay what it loses.
//!
//! Data passes in as a [`WriteBatch`], which takes effect whole or not at all, and comes
//! out through a [`ReadView`]: the engine itself (the newest state) or a snapshot of it.
//!
//! Invariants
//! * All batches of one engine form one sequence: what a crash leaves is a prefix
//!   of the batches in the order they were written. A synced write therefore makes every
//!   earlier write of the same engine durable too.
//! * After the first failed write or sync an engine refuses every further write; it is
//!   never retried (rule `failed-write-ends-the-process`). Ending the process is the caller's.
//!
//! Elsewhere: the raft engine on disk (`raft_log`), RocksDB (`rocks`), both behind one type
//! (`disk`), the in-memory engine of the simulator (`mem`).

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::expiry::{ExpiredRange, ExpiryLookup};

/// One of a node's two engines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EngineKind {
    /// Data and apply state, in the folder `kv`.
    Kv,
    /// Logs and hard states, in the folder `raft`.
    Raft,
}

impl EngineKind {
    /// The column families of this engine, in a fixed order.
    #[must_use]
    pub fn column_families(self) -> &'static [Cf] {
        match self {
            Self::Kv => &[
                Cf::Default,
                Cf::Lock,
                Cf::Write,
                Cf::Raft,
                Cf::Raw,
                Cf::Raw2,
                Cf::Default2,
                Cf::Lock2,
                Cf::Write2,
            ],
            Self::Raft => &[Cf::RaftLog],
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kv => "kv",
            Self::Raft => "raft",
        })
    }
}

/// A column family: an ordered map of its own within an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cf {
    /// kv engine: state records of regions and of the store, and the system region's data.
    Raft,
    /// kv engine: raw keys of API v1.
    Raw,
    /// kv engine: raw keys of API v2.
    Raw2,
    /// kv engine: long values of API v1 transactions.
    Default,
    /// kv engine: locks of API v1 transactions.
    Lock,
    /// kv engine: commit and rollback records of API v1 transactions.
    Write,
    /// kv engine: long values of API v2 transactions.
    Default2,
    /// kv engine: locks of API v2 transactions.
    Lock2,
    /// kv engine: commit and rollback records of API v2 transactions.
    Write2,
    /// raft engine: its only column family, logs and hard states.
    RaftLog,
}

impl Cf {
    /// The column families that regions divide among them by key.
    pub const DATA: [Cf; 8] = [
        Cf::Default,
        Cf::Lock,
        Cf::Write,
        Cf::Raw,
        Cf::Raw2,
        Cf::Default2,
        Cf::Lock2,
        Cf::Write2,
    ];

    /// Its name; that under which RocksDB knows those of the kv engine.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Raw => "raw",
            Self::Raw2 => "raw2",
            Self::Default | Self::RaftLog => "default",
            Self::Lock => "lock",
            Self::Write => "write",
            Self::Default2 => "default2",
            Self::Lock2 => "lock2",
            Self::Write2 => "write2",
        }
    }

    /// The engine that holds it.
    #[must_use]
    pub fn engine(self) -> EngineKind {
        match self {
            Self::RaftLog => EngineKind::Raft,
            _ => EngineKind::Kv,
        }
    }

    /// False for the column families of logs and state records.
    pub(crate) fn holds_user_data(self) -> bool {
        !matches!(self, Self::Raft | Self::RaftLog)
    }

    /// True if RocksDB gets this column family only with its first key: earlier releases cannot open a
    /// database that has it.
    pub(crate) fn is_created_on_demand(self) -> bool {
        matches!(self, Self::Default2 | Self::Lock2 | Self::Write2)
    }

    /// Place in [`EngineKind::column_families`] of its engine.
    pub(crate) fn position(self) -> usize {
        match self {
            Self::Default | Self::RaftLog => 0,
            Self::Lock => 1,
            Self::Write => 2,
            Self::Raft => 3,
            Self::Raw => 4,
            Self::Raw2 => 5,
            Self::Default2 => 6,
            Self::Lock2 => 7,
            Self::Write2 => 8,
        }
    }
}

impl fmt::Display for Cf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.engine(), self.name())
    }
}

/// What a write promises when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// It survives the end of the process, but maybe not a power cut.
    Unsynced,
    /// It and all earlier writes of the engine survive a power cut.
    Synced,
}

/// The order in which a scan visits keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending, from the start of the range.
    Forward,
    /// Descending, from the end of the range.
    Backward,
}

/// Why an engine could not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// A write or a sync failed. The state on disk is unknown: the process must end
    /// (rule `failed-write-ends-the-process`). The engine refuses all further writes.
    #[error("{engine} engine: write failed, the process must exit: {detail}")]
    WriteFailed {
        /// The engine.
        engine: EngineKind,
        /// What the layer below reported.
        detail: String,
    },
    /// A write was refused because an earlier one failed; it was not tried.
    #[error("{engine} engine: refused after an earlier failed write: {first}")]
    Poisoned {
        /// The engine.
        engine: EngineKind,
        /// The failure that came first.
        first: String,
    },
    /// A read failed. Nothing was changed; what was read before stays true.
    #[error("{engine} engine: read failed: {detail}")]
    ReadFailed {
        /// The engine.
        engine: EngineKind,
        /// What the layer below reported.
        detail: String,
    },
    /// Data on disk do not match their checksum.
    #[error("{engine} engine: corrupt data: {detail}")]
    Corruption {
        /// The engine.
        engine: EngineKind,
        /// What the layer below reported.
        detail: String,
    },
    /// The engine has no such column family; a mistake of the caller, nothing was done.
    #[error("{engine} engine: has no column family {cf}")]
    ForeignColumnFamily {
        /// The engine.
        engine: EngineKind,
        /// The column family asked for.
        cf: Cf,
    },
    /// A search for a key has given up: it met more deleted ones than it may skip.
    #[error("{engine} engine: too many deleted keys precede the next key")]
    TooManyDeleted {
        /// The engine.
        engine: EngineKind,
    },
    /// A read that must not block needs data from disk.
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
    /// True if the process must not go on with this engine: the state on disk may
    /// differ from what was promised, or is damaged.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::WriteFailed { .. } | Self::Poisoned { .. } | Self::Corruption { .. } => true,
            Self::ReadFailed { .. }
            | Self::ForeignColumnFamily { .. }
            | Self::TooManyDeleted { .. }
            | Self::NotCached
            | Self::Crashed { .. } => false,
        }
    }
}

/// Called with each key and value of a scan; `Break` ends the scan.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Called with a key and its value; returns the key to seek next, or `None` to end.
pub type Seeker<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Option<Vec<u8>>;

/// Something that can be read: an engine or a snapshot of one.
pub trait ReadView {
    /// The value under `key`, owned by the caller; `None` if there is none.
    ///
    /// # Errors
    /// `ForeignColumnFamily`, `ReadFailed`, `Corruption`.
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// As [`ReadView::get`], but a kv engine does not read from disk for it.
    ///
    /// # Errors
    /// As `get`; `NotCached`.
    fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get(cf, key)
    }

    /// Visits the keys in `[start, end)`, or from `start` on where `end` is `None`, in
    /// the order of `direction`. An empty or inverted range visits nothing.
    /// A scan of the engine itself sees one consistent state, as of its begin.
    ///
    /// # Errors
    /// `ForeignColumnFamily`, `ReadFailed`, `Corruption`; keys visited before the error
    /// were true.
    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError>;

    /// As [`ReadView::scan`], but a snapshot of a kv engine neither reads from disk nor skips many deleted keys.
    ///
    /// # Errors
    /// As `scan`; `NotCached`, possibly after some keys were visited.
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

    /// A forward scan of a range that is read once, as a whole: what it reads takes no place
    /// in the engine's cache, so that it neither grows nor loses what others read often.
    ///
    /// # Errors
    /// As [`ReadView::scan`].
    fn scan_once(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.scan(cf, start, end, Direction::Forward, visit)
    }

    /// Visits the first key of `[start, end)`, and then the first one at or after each key that `visit` returns.
    /// It is cheaper than a scan for each, but may end early at deleted keys: continue with [`ReadView::scan`].
    ///
    /// # Errors
    /// As `scan`.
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

/// The first key that a scan finds.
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

/// An ordered key-value store. Clones are handles of the same store.
pub trait Engine: ReadView + Clone + Send + Sync + 'static {
    /// A consistent state of all column families at one moment. Clones share it; while
    /// one is open it holds disk space (and the compaction filter) back.
    type Snapshot: ReadView + Clone + Send + Sync + 'static;

    /// Which of a node's engines this is.
    fn kind(&self) -> EngineKind;

    /// Writes the whole batch or nothing. An empty batch with [`Durability::Synced`] is
    /// a [`Engine::make_durable`]. While a batch deletes a range, no other thread may write to that
    /// range: the engine may look up its keys first.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned` are fatal; `ForeignColumnFamily` leaves everything as
    /// it was.
    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError>;

    /// Writes the whole batch unsynced if that would not block: the engine does not throttle
    /// writes, no other writer waits for the disk, and the batch needs no read. Otherwise it writes
    /// nothing. Returns whether it was written. It may still block behind a writer that begins to
    /// wait for the disk at this very moment.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn write_at_once(&self, batch: &WriteBatch) -> Result<bool, EngineError> {
        self.write(batch, Durability::Unsynced).map(|()| true)
    }

    /// Returns when everything written so far survives a power cut.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned`, both fatal.
    fn make_durable(&self) -> Result<(), EngineError>;

    /// Whether [`Engine::make_durable`] flushes memtables, as an engine without a log must. The
    /// engine also flushes by itself when they are full; a caller that can wait polls
    /// [`Engine::get_durable`] and avoids small tables.
    fn is_durable_by_flush(&self) -> bool {
        false
    }

    /// The value under a key that is known to survive a power cut. It may be older than the newest
    /// one; `None` also from an engine that cannot tell.
    ///
    /// # Errors
    /// As [`ReadView::get`].
    fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let _ = (cf, key);
        Ok(None)
    }

    /// The first key in `[start, end)`, or the last one. An engine that keeps deleted keys for a while skips
    /// `deleted_max` of them at most.
    ///
    /// # Errors
    /// As [`ReadView::scan`]; `TooManyDeleted`.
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

    /// Approximate bytes of live data; 0 from an engine that does not count them.
    fn held_bytes(&self) -> u64 {
        0
    }

    /// Approximate bytes on disk of the keys in `[start, end)`. Memtables may not count. The default reads
    /// the range; an engine on disk does not.
    ///
    /// # Errors
    /// As [`ReadView::scan`].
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

    /// Runs one bounded step of garbage collection, if the engine has any that writes would pay for
    /// otherwise, and syncs what that wrote. Writes go on meanwhile. Returns whether more may be
    /// left; the caller pauses between two steps, so that writers get their turn.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned`, both fatal.
    fn reclaim(&self) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Compacts one group of tables with many deleted keys, whose space would else return only with
    /// later writes, if the new tables surely fit into half of the free space. Returns whether it
    /// did. May take long; writes go on meanwhile.
    ///
    /// # Errors
    /// As [`Engine::make_durable`] and [`ReadView::scan`].
    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        let _ = free_bytes;
        Ok(false)
    }

    /// Samples new tables for deleted and expiring data, one after the other while `proceed` returns
    /// true. Returns the ranges of all sampled tables with values that have expired at `now_ms`.
    ///
    /// # Errors
    /// As [`Engine::make_durable`] and [`ReadView::scan`].
    fn find_garbage(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        let _ = (now_ms, proceed);
        Ok(Vec::new())
    }

    /// Compacts sampled tables of which much is deleted, or expired by the published clocks, one after the
    /// other while `proceed` returns true. Returns the number of compactions.
    ///
    /// # Errors
    /// As [`ReadView::scan`].
    fn compact_garbage(&self, proceed: &mut dyn FnMut() -> bool) -> Result<u64, EngineError> {
        let _ = proceed;
        Ok(0)
    }

    /// State of flushes and compactions. Reads memory only.
    fn pressure(&self) -> EnginePressure {
        EnginePressure::default()
    }

    /// Cancels background work such as compactions, for which the end of the process would wait. No
    /// write may follow.
    fn end_background_work(&self) {}

    /// The state as of now.
    fn snapshot(&self) -> Self::Snapshot;

    /// Publishes region clocks by which expired raw values may be dropped in the background; see
    /// [`ExpiryClocks`](crate::ExpiryClocks) for what they must fulfil. An engine that drops
    /// nothing ignores them.
    fn publish_expiry_clocks(&self, clocks: Arc<ExpiryLookup>) {
        drop(clocks);
    }
}

/// State of an engine's flushes and compactions; zeros where it has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnginePressure {
    /// Writers wait until tables are flushed or compacted.
    pub is_stopped: bool,
    /// Writers are slowed down for the same reason.
    pub is_delayed: bool,
    /// Flushes of memtables under way.
    pub flushes: u64,
    /// Compactions under way.
    pub compactions: u64,
    /// Bytes in memtables.
    pub memtable_bytes: u64,
    /// Approximate bytes that compactions have yet to rewrite.
    pub pending_bytes: u64,
    /// How close the engine is to stalling writers: 0 while it keeps up, 100 when a stall is imminent.
    pub percent: u64,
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
    /// If they are swapped.
    pub fn new(kv: E, raft: E) -> Self {
        assert_eq!(
            (kv.kind(), raft.kind()),
            (EngineKind::Kv, EngineKind::Raft),
            "engines swapped"
        );
        Self { kv, raft }
    }
}
