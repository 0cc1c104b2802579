//! The engines of a node on disk: the kv engine is RocksDB, the raft engine a log of its own or
//! RocksDB.
//!
//! Both share one type, because [`Engines`](crate::Engines) holds two engines of one type. Each
//! call is forwarded; there is no other logic here.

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
    SnapshotTable, check_raft_dir,
};
use crate::snapshot::{DiskFiles, SnapshotEngine, SnapshotError};

/// A node's engine on disk. Clones are handles of the same engine.
#[derive(Clone, Debug)]
pub enum DiskEngine {
    /// Data and apply state.
    Kv(RocksEngine),
    /// Logs and hard states, in a log of its own.
    Raft(RaftLogEngine),
    /// Logs and hard states, in RocksDB.
    RaftDb(RaftDbEngine),
}

/// The state of a [`DiskEngine`] at one moment.
#[derive(Clone, Debug)]
pub enum DiskSnapshot {
    /// Of an engine in RocksDB.
    Rocks(RocksSnapshot),
    /// Of a raft engine with a log of its own.
    Raft(RaftLogSnapshot),
}

/// An engine of a process that has stopped, opened without writing.
#[derive(Debug)]
pub enum DiskReader {
    /// In RocksDB.
    Rocks(RocksReader),
    /// A raft engine with a log of its own.
    Raft(RaftLogEngine),
}

impl DiskEngine {
    /// Opens the engine in `dir`, or makes it there. Most callers open a whole
    /// [`DataDir`](crate::DataDir) instead.
    ///
    /// # Errors
    /// If the settings, the logs or RocksDB refuse; nothing is changed then by the first
    /// two.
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

    /// The kv engine, for what only it can do.
    #[must_use]
    pub fn as_kv(&self) -> Option<&RocksEngine> {
        match self {
            Self::Kv(kv) => Some(kv),
            Self::Raft(_) | Self::RaftDb(_) => None,
        }
    }
}

impl DiskReader {
    /// Opens the engine in `dir`. The caller holds the lock of the data folder.
    ///
    /// # Errors
    /// If the settings, the logs or RocksDB refuse.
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

/// Answers a call by that of whichever engine it is.
macro_rules! either {
    ($self:ident, $engine:ident => $call:expr) => {
        match $self {
            Self::Kv($engine) => $call,
            Self::Raft($engine) => $call,
            Self::RaftDb($engine) => $call,
        }
    };
}

/// Answers a read by that of whichever engine or snapshot it is.
macro_rules! either_view {
    ($self:ident, $engine:ident => $call:expr, $($view:ident),+) => {
        match $self {
            $(Self::$view($engine) => $call,)+
        }
    };
}

/// Reads go to whichever engine it is.
macro_rules! read_view {
    ($type:ty: $($view:ident),+) => {
        impl ReadView for $type {
            fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
                either_view!(self, engine => engine.get(cf, key), $($view),+)
            }

            fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
                either_view!(self, engine => engine.get_cached(cf, key), $($view),+)
            }

            fn scan(
                &self,
                cf: Cf,
                start: &[u8],
                end: Option<&[u8]>,
                direction: Direction,
                visit: Visitor<'_>,
            ) -> Result<(), EngineError> {
                either_view!(self, engine => engine.scan(cf, start, end, direction, visit), $($view),+)
            }

            fn scan_cached(
                &self,
                cf: Cf,
                start: &[u8],
                end: Option<&[u8]>,
                direction: Direction,
                visit: Visitor<'_>,
            ) -> Result<(), EngineError> {
                either_view!(self, engine => engine.scan_cached(cf, start, end, direction, visit), $($view),+)
            }

            fn seek_each(
                &self,
                cf: Cf,
                start: &[u8],
                end: &[u8],
                visit: crate::Seeker<'_>,
            ) -> Result<(), EngineError> {
                either_view!(self, engine => engine.seek_each(cf, start, end, visit), $($view),+)
            }

            fn scan_once(
                &self,
                cf: Cf,
                start: &[u8],
                end: Option<&[u8]>,
                visit: Visitor<'_>,
            ) -> Result<(), EngineError> {
                either_view!(self, engine => engine.scan_once(cf, start, end, visit), $($view),+)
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
        either!(self, engine => engine.kind())
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        either!(self, engine => engine.write(batch, durability))
    }

    fn write_at_once(&self, batch: &WriteBatch) -> Result<bool, EngineError> {
        either!(self, engine => engine.write_at_once(batch))
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        either!(self, engine => engine.make_durable())
    }

    fn is_durable_by_flush(&self) -> bool {
        either!(self, engine => engine.is_durable_by_flush())
    }

    fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        either!(self, engine => engine.get_durable(cf, key))
    }

    fn held_bytes(&self) -> u64 {
        either!(self, engine => engine.held_bytes())
    }

    fn reclaim(&self) -> Result<bool, EngineError> {
        either!(self, engine => engine.reclaim())
    }

    fn end_background_work(&self) {
        either!(self, engine => engine.end_background_work());
    }

    fn approximate_bytes(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        either!(self, engine => engine.approximate_bytes(cf, start, end))
    }

    fn nearest_key(
        &self,
        cf: Cf,
        range: (&[u8], &[u8]),
        direction: Direction,
        deleted_max: u64,
    ) -> Result<Option<Bytes>, EngineError> {
        either!(self, engine => engine.nearest_key(cf, range, direction, deleted_max))
    }

    fn pressure(&self) -> EnginePressure {
        either!(self, engine => engine.pressure())
    }

    fn snapshot(&self) -> DiskSnapshot {
        match self {
            Self::Kv(engine) => DiskSnapshot::Rocks(engine.snapshot()),
            Self::Raft(engine) => DiskSnapshot::Raft(engine.snapshot()),
            Self::RaftDb(engine) => DiskSnapshot::Rocks(engine.snapshot()),
        }
    }

    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        either!(self, engine => engine.compact_deleted(free_bytes))
    }

    fn find_garbage(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        either!(self, engine => engine.find_garbage(now_ms, proceed))
    }

    fn compact_garbage(&self, proceed: &mut dyn FnMut() -> bool) -> Result<u64, EngineError> {
        either!(self, engine => engine.compact_garbage(proceed))
    }

    fn publish_expiry_clocks(&self, clocks: Arc<ExpiryLookup>) {
        either!(self, engine => engine.publish_expiry_clocks(clocks));
    }
}

impl SnapshotEngine for DiskEngine {
    type Files = DiskFiles;
    type Writer = SnapshotTable;

    fn table_writer(files: &DiskFiles, name: &str) -> Result<SnapshotTable, SnapshotError> {
        RocksEngine::table_writer(files, name)
    }

    fn ingest_table(&self, files: &DiskFiles, name: &str, cf: Cf) -> Result<(), SnapshotError> {
        match self {
            Self::Kv(engine) => engine.ingest_table(files, name, cf),
            Self::Raft(_) | Self::RaftDb(_) => {
                let engine = EngineKind::Raft;
                Err(EngineError::ForeignColumnFamily { engine, cf }.into())
            }
        }
    }
}
