//! A node's on-disk engines. The data engine is RocksDB, and the Raft engine is either StrataKV's
//! own log or RocksDB.
//!
//! All of these engines are wrapped in one type, because [`Engines`](crate::Engines) holds two
//! engines of the same type. This module only forwards calls.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::engine::{
    Cf, Direction, Durability, Engine, EngineError, EngineKind, EnginePressure, ReadView, Visitor,
};
use crate::expiry::{ExpiredRange, ExpiryLookup};
use crate::raft_db::{self, RaftDbEngine};
use crate::raft_log::RaftLogEngine;
use crate::rocks::{
    EngineOptions, OpenError, OpenWith, RaftEngineKind, RocksEngine, RocksSnapshot, SnapshotTable,
    Table, VerifyError, check_raft_dir,
};
use crate::shared_thread::assert_may_block;
use crate::snapshot::{DiskFiles, SnapshotEngine, SnapshotError};

type Result<T, E = EngineError> = std::result::Result<T, E>;

/// An on-disk engine. Clones are handles to the same engine.
#[derive(Clone, Debug)]
pub enum DiskEngine {
    /// Data and apply state.
    Kv(RocksEngine),
    /// Logs and hard states, in StrataKV's own log files.
    Raft(RaftLogEngine),
    /// Logs and hard states, in RocksDB.
    RaftDb(RaftDbEngine),
}

/// An engine of a stopped node, opened read-only.
#[derive(Debug)]
pub enum DiskReader {
    /// A RocksDB engine.
    Rocks(RocksEngine),
    /// The `log` Raft engine.
    Raft(RaftLogEngine),
}

impl DiskEngine {
    /// Opens or creates the engine in `dir`. Most callers open a whole [`DataDir`](crate::DataDir)
    /// instead.
    ///
    /// # Errors
    /// If the options are invalid, the logs are corrupt or RocksDB fails. In the first two cases
    /// nothing is modified.
    pub fn open(kind: EngineKind, dir: &Path, options: &EngineOptions) -> Result<Self, OpenError> {
        let with = OpenWith::new(options, true);
        Self::open_with(kind, dir, options, with)
    }

    pub(crate) fn open_with(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith,
    ) -> Result<Self, OpenError> {
        match kind {
            EngineKind::Kv => RocksEngine::open_with(kind, dir, options, with).map(Self::Kv),
            EngineKind::Raft if options.raft_engine == RaftEngineKind::RocksDb => {
                RaftDbEngine::open(dir, options, with).map(Self::RaftDb)
            }
            EngineKind::Raft => {
                check_raft_dir(dir, with.create)?;
                let bytes = options.log_file_bytes as u64;
                RaftLogEngine::open(dir, bytes, with.keep)
                    .map(Self::Raft)
                    .map_err(|error| OpenError::of_raft_log(dir, error))
            }
        }
    }

    /// Returns the underlying RocksDB data engine, for operations that only the data engine
    /// supports. Returns `None` for a Raft engine.
    #[must_use]
    pub fn as_kv(&self) -> Option<&RocksEngine> {
        match self {
            Self::Kv(kv) => Some(kv),
            Self::Raft(_) | Self::RaftDb(_) => None,
        }
    }

    /// Returns the engine's SST files and blob files.
    ///
    /// # Errors
    /// If RocksDB fails.
    pub fn tables(&self) -> Result<Vec<Table>, VerifyError> {
        self.rocks()
            .map_or(Ok(Vec::new()), RocksEngine::live_tables)
    }

    /// Verifies the checksums of one such file, bypassing the block cache. Succeeds if a compaction
    /// has replaced the file in the meantime. `scratch` is a temporary directory, which this call
    /// creates and then removes.
    ///
    /// # Errors
    /// If the file is damaged or cannot be read.
    pub fn verify_table(&self, table: &Table, scratch: &Path) -> Result<(), VerifyError> {
        (self.rocks()).map_or(Ok(()), |engine| engine.verify_table(table, scratch))
    }

    /// Verifies the files that list the engine's SST files: `CURRENT` and the manifest.
    ///
    /// # Errors
    /// If one of the files is damaged or cannot be read.
    pub fn verify_manifest(&self) -> Result<(), VerifyError> {
        self.rocks().map_or(Ok(()), RocksEngine::verify_manifest)
    }

    /// Returns the RocksDB database, unless this is the `log` Raft engine.
    pub(crate) fn rocks(&self) -> Option<&RocksEngine> {
        match self {
            Self::Kv(kv) => Some(kv),
            Self::RaftDb(raft) => Some(&raft.db),
            Self::Raft(_) => None,
        }
    }
}

impl DiskReader {
    /// Opens the engine in `dir`. The caller holds the lock of the data directory.
    ///
    /// # Errors
    /// If the options are invalid, the logs are corrupt or RocksDB fails.
    pub(crate) fn open(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith,
    ) -> Result<Self, OpenError> {
        match kind {
            EngineKind::Kv => {
                RocksEngine::open_read_only(kind, dir, None, options, with).map(Self::Rocks)
            }
            EngineKind::Raft if options.raft_engine == RaftEngineKind::RocksDb => {
                raft_db::open_read_only(dir, options, with).map(Self::Rocks)
            }
            EngineKind::Raft => {
                check_raft_dir(dir, with.create)?;
                RaftLogEngine::open_read_only(dir, with.keep)
                    .map(Self::Raft)
                    .map_err(|error| OpenError::of_raft_log(dir, error))
            }
        }
    }
}

/// Defines methods that call the method of the same name on the engine in each of the `variants`.
macro_rules! forward {
    ($variants:tt $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $output:ty)?;)+) => {$(
        fn $name(&self, $($argument: $type),*) $(-> $output)? {
            dispatch!($variants, self, engine => engine.$name($($argument),*))
        }
    )+};
}

/// Evaluates an expression for the engine in one of the variants.
macro_rules! dispatch {
    ([$($variant:ident),+], $self:ident, $engine:ident => $call:expr) => {
        match $self {
            $(Self::$variant($engine) => $call,)+
        }
    };
    ($self:ident, $engine:ident => $call:expr) => {
        dispatch!([Kv, Raft, RaftDb], $self, $engine => $call)
    };
}

/// Implements `ReadView` by forwarding to the listed variants.
macro_rules! read_view {
    ($type:ty: $variants:tt) => {
        impl ReadView for $type {
            forward! {
                $variants
                fn get(cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;
                fn get_cached(cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;
                fn scan(cf: Cf, start: &[u8], end: Option<&[u8]>, direction: Direction, visit: Visitor<'_>)
                    -> Result<()>;
                fn scan_cached(cf: Cf, start: &[u8], end: Option<&[u8]>, direction: Direction, visit: Visitor<'_>)
                    -> Result<()>;
                fn scan_once(cf: Cf, start: &[u8], end: Option<&[u8]>, visit: Visitor<'_>) -> Result<()>;
                fn scan_inline(cf: Cf, start: &[u8], end: Option<&[u8]>, visit: Visitor<'_>) -> Result<()>;
                fn seek_each(cf: Cf, start: &[u8], end: &[u8], visit: crate::Seeker<'_>) -> Result<()>;
            }
        }
    };
}

read_view!(DiskEngine: [Kv, Raft, RaftDb]);
read_view!(DiskReader: [Rocks, Raft]);

impl Engine for DiskEngine {
    type Snapshot = RocksSnapshot;

    forward! {
        [Kv, Raft, RaftDb]
        fn kind() -> EngineKind;
        fn snapshot() -> RocksSnapshot;
        fn write_at_once(batch: &WriteBatch) -> Result<bool>;
        fn pace_flushes(is_paced: bool);
        fn is_durable_by_flush() -> bool;
        fn get_durable(cf: Cf, key: &[u8]) -> Result<Option<Bytes>>;
        fn held_bytes() -> u64;
        fn reclaim(expects_deletions: bool) -> Result<bool>;
        fn end_background_work();
        fn scan_memtables(cf: Cf, start: &[u8], end: &[u8], visit: Visitor<'_>) -> Result<()>;
        fn approximate_bytes(cf: Cf, start: &[u8], end: &[u8]) -> Result<u64>;
        fn nearest_key(cf: Cf, range: (&[u8], &[u8]), direction: Direction, deleted_max: u64)
            -> Result<Option<Bytes>>;
        fn damage() -> crate::Damage;
        fn pressure() -> EnginePressure;
        fn find_garbage(now_ms: u64, proceed: &mut dyn FnMut() -> bool) -> Result<Vec<ExpiredRange>>;
        fn publish_expiry_clocks(clocks: Arc<ExpiryLookup>);
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        if durability == Durability::Synced {
            assert_may_block("a synced write");
        }
        dispatch!(self, engine => engine.write(batch, durability))
    }

    fn make_durable(&self) -> Result<()> {
        assert_may_block("a sync");
        dispatch!(self, engine => engine.make_durable())
    }

    fn make_durable_now(&self) -> Result<()> {
        assert_may_block("a sync");
        dispatch!(self, engine => engine.make_durable_now())
    }

    fn compact_damaged(&self) -> Result<()> {
        assert_may_block("a compaction");
        dispatch!(self, engine => engine.compact_damaged())
    }

    fn compact_deleted(&self, free_bytes: u64) -> Result<bool> {
        assert_may_block("a compaction");
        dispatch!(self, engine => engine.compact_deleted(free_bytes))
    }

    fn compact_garbage(&self, proceed: &mut dyn FnMut() -> bool) -> Result<u64> {
        assert_may_block("a compaction");
        dispatch!(self, engine => engine.compact_garbage(proceed))
    }
}

impl SnapshotEngine for DiskEngine {
    type Files = DiskFiles;
    type Writer = SnapshotTable;

    fn table_writer(files: &DiskFiles, name: &str, cf: Cf) -> Result<SnapshotTable, SnapshotError> {
        RocksEngine::table_writer(files, name, cf)
    }

    fn ingest_table(&self, files: &DiskFiles, name: &str, cf: Cf) -> Result<(), SnapshotError> {
        assert_may_block("an ingestion");
        match self {
            Self::Kv(engine) => engine.ingest_table(files, name, cf),
            Self::Raft(_) | Self::RaftDb(_) => {
                let engine = EngineKind::Raft;
                Err(EngineError::ForeignColumnFamily { engine, cf }.into())
            }
        }
    }
}
