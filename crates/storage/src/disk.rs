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
use crate::raft_log::{RaftLogEngine, RaftLogSnapshot};
use crate::rocks::{
    EngineOptions, OpenError, OpenWith, RaftEngineKind, RocksEngine, RocksReader, RocksSnapshot,
    SnapshotTable, Table, VerifyError, check_raft_dir,
};
use crate::shared_thread::assert_may_block;
use crate::snapshot::{DiskFiles, SnapshotEngine, SnapshotError};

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

/// A point-in-time view of a [`DiskEngine`].
#[derive(Clone, Debug)]
pub enum DiskSnapshot {
    /// A snapshot of a RocksDB engine.
    Rocks(RocksSnapshot),
    /// A snapshot of the `log` Raft engine.
    Raft(RaftLogSnapshot),
}

/// An engine of a stopped node, opened read-only.
#[derive(Debug)]
pub enum DiskReader {
    /// A RocksDB engine.
    Rocks(RocksReader),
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
        let with = OpenWith {
            cache: &options.new_cache(),
            create: true,
            keep: None,
        };
        Self::open_with(kind, dir, options, with)
    }

    pub(crate) fn open_with(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith<'_>,
    ) -> Result<Self, OpenError> {
        options.validate()?;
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

    fn rocks(&self) -> Option<&RocksEngine> {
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
        with: OpenWith<'_>,
    ) -> Result<Self, OpenError> {
        match kind {
            EngineKind::Kv => RocksReader::open(dir, options, with).map(Self::Rocks),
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

/// Forwards a call to the underlying engine.
macro_rules! dispatch {
    ($self:ident, $engine:ident => $call:expr) => {
        match $self {
            Self::Kv($engine) => $call,
            Self::Raft($engine) => $call,
            Self::RaftDb($engine) => $call,
        }
    };
}

/// Forwards a read to the underlying engine or snapshot.
macro_rules! dispatch_view {
    ($self:ident, $engine:ident => $call:expr, $($view:ident),+) => {
        match $self {
            $(Self::$view($engine) => $call,)+
        }
    };
}

/// Implements `ReadView` by forwarding to the listed variants.
macro_rules! read_view {
    ($type:ty: $($view:ident),+) => {
        impl ReadView for $type {
            fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
                dispatch_view!(self, engine => engine.get(cf, key), $($view),+)
            }

            fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
                dispatch_view!(self, engine => engine.get_cached(cf, key), $($view),+)
            }

            fn scan(
                &self,
                cf: Cf,
                start: &[u8],
                end: Option<&[u8]>,
                direction: Direction,
                visit: Visitor<'_>,
            ) -> Result<(), EngineError> {
                dispatch_view!(self, engine => engine.scan(cf, start, end, direction, visit), $($view),+)
            }

            fn scan_cached(
                &self,
                cf: Cf,
                start: &[u8],
                end: Option<&[u8]>,
                direction: Direction,
                visit: Visitor<'_>,
            ) -> Result<(), EngineError> {
                dispatch_view!(self, engine => engine.scan_cached(cf, start, end, direction, visit), $($view),+)
            }

            fn seek_each(
                &self,
                cf: Cf,
                start: &[u8],
                end: &[u8],
                visit: crate::Seeker<'_>,
            ) -> Result<(), EngineError> {
                dispatch_view!(self, engine => engine.seek_each(cf, start, end, visit), $($view),+)
            }

            fn scan_once(
                &self,
                cf: Cf,
                start: &[u8],
                end: Option<&[u8]>,
                visit: Visitor<'_>,
            ) -> Result<(), EngineError> {
                dispatch_view!(self, engine => engine.scan_once(cf, start, end, visit), $($view),+)
            }
        }
    };
}

read_view!(DiskEngine: Kv, Raft, RaftDb);
read_view!(DiskSnapshot: Rocks, Raft);
read_view!(DiskReader: Rocks, Raft);

impl Engine for DiskEngine {
    type Snapshot = DiskSnapshot;

    fn kind(&self) -> EngineKind {
        dispatch!(self, engine => engine.kind())
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        if durability == Durability::Synced {
            assert_may_block("a synced write");
        }
        dispatch!(self, engine => engine.write(batch, durability))
    }

    fn write_at_once(&self, batch: &WriteBatch) -> Result<bool, EngineError> {
        dispatch!(self, engine => engine.write_at_once(batch))
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        assert_may_block("a sync");
        dispatch!(self, engine => engine.make_durable())
    }

    fn make_durable_now(&self) -> Result<(), EngineError> {
        assert_may_block("a sync");
        dispatch!(self, engine => engine.make_durable_now())
    }

    fn pace_flushes(&self, is_paced: bool) {
        dispatch!(self, engine => engine.pace_flushes(is_paced));
    }

    fn compact_damaged(&self) -> Result<(), EngineError> {
        assert_may_block("a compaction");
        dispatch!(self, engine => engine.compact_damaged())
    }

    fn is_durable_by_flush(&self) -> bool {
        dispatch!(self, engine => engine.is_durable_by_flush())
    }

    fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        dispatch!(self, engine => engine.get_durable(cf, key))
    }

    fn held_bytes(&self) -> u64 {
        dispatch!(self, engine => engine.held_bytes())
    }

    fn reclaim(&self, expects_deletions: bool) -> Result<bool, EngineError> {
        dispatch!(self, engine => engine.reclaim(expects_deletions))
    }

    fn end_background_work(&self) {
        dispatch!(self, engine => engine.end_background_work());
    }

    fn scan_memtables(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        dispatch!(self, engine => engine.scan_memtables(cf, start, end, visit))
    }

    fn approximate_bytes(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        dispatch!(self, engine => engine.approximate_bytes(cf, start, end))
    }

    fn nearest_key(
        &self,
        cf: Cf,
        range: (&[u8], &[u8]),
        direction: Direction,
        deleted_max: u64,
    ) -> Result<Option<Bytes>, EngineError> {
        dispatch!(self, engine => engine.nearest_key(cf, range, direction, deleted_max))
    }

    fn damage(&self) -> crate::Damage {
        dispatch!(self, engine => engine.damage())
    }

    fn pressure(&self) -> EnginePressure {
        dispatch!(self, engine => engine.pressure())
    }

    fn snapshot(&self) -> DiskSnapshot {
        match self {
            Self::Kv(engine) => DiskSnapshot::Rocks(engine.snapshot()),
            Self::Raft(engine) => DiskSnapshot::Raft(engine.snapshot()),
            Self::RaftDb(engine) => DiskSnapshot::Rocks(engine.snapshot()),
        }
    }

    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        assert_may_block("a compaction");
        dispatch!(self, engine => engine.compact_deleted(free_bytes))
    }

    fn find_garbage(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        dispatch!(self, engine => engine.find_garbage(now_ms, proceed))
    }

    fn compact_garbage(&self, proceed: &mut dyn FnMut() -> bool) -> Result<u64, EngineError> {
        assert_may_block("a compaction");
        dispatch!(self, engine => engine.compact_garbage(proceed))
    }

    fn publish_expiry_clocks(&self, clocks: Arc<ExpiryLookup>) {
        dispatch!(self, engine => engine.publish_expiry_clocks(clocks));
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
