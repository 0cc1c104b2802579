//! Opens and writes a RocksDB database, for the data engine or for the RocksDB Raft engine.
//!
//! Opening first scans the WAL files ([`wal`](crate::wal)), and then lets RocksDB recover.
//!
//! Each write is one RocksDB batch. In an engine without a WAL, a synced write flushes all column
//! families. After the first failure, all later writes are refused (rule
//! `failed-write-ends-the-process`). RocksDB cannot be relied on for this, because it may clear
//! some errors in the background and continue. By then, the kernel has discarded the pages that it
//! failed to write.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{Cache, ColumnFamilyDescriptor, ErrorKind, ReadOptions, ReadTier, WriteOptions};

use super::blobs::{self, Layouts};
use super::corruption::Detector;
use super::families::{Database, Families, Family, to_open};
use super::flush::FlushNumber;
use super::inline::InlineScan;
use super::memtables::Shrunk;
use super::opening::{OpenError, check_current, check_logs, check_readable, with_advice};
use super::options::EngineOptions;
use super::put::put_value;
use super::reclaim::{SkippedGroups, Surveys};
use super::snapshot::RocksSnapshot;
use super::tombstones::{EmptyRanges, deletes_data_range};
use crate::batch::{Change, WriteBatch};
use crate::damage::Damage;
use crate::engine::{
    Cf, Direction, Durability, Engine, EngineError, EngineKind, EnginePressure, Visitor, first_of,
};
use crate::expiry::{ExpiredRange, ExpiryClocks, ExpiryLookup};
use crate::snapshot::free_bytes;

/// The key under which the RocksDB Raft engine stores the last batch's number. It sorts after all
/// other keys and is hidden from callers.
pub(crate) const BATCH_NUMBER_KEY: [u8; 16] = [0xff; 16];

/// Options for opening a damaged copy. They make RocksDB accept the placeholders that replace lost
/// tables. A corrupt table then causes an error only when it is read, not when the database is
/// opened.
const TOLERATE_DAMAGE: &str = "paranoid_checks=false;verify_sst_unique_id_in_manifest=false";

/// A RocksDB engine. It is the data engine unless it was opened as the Raft engine. Clones are
/// handles to the same database.
#[derive(Clone)]
pub struct RocksEngine {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    /// Column family handles. They are declared before `db`, so that they are dropped first.
    pub(super) families: Families,
    pub(crate) db: Database,
    /// Settings for column families that are created later.
    pub(super) settings: (EngineOptions, Cache),
    pub(super) kind: EngineKind,
    pub(super) wal: bool,
    pub(super) clocks: ExpiryClocks,
    pub(super) flush_number: FlushNumber,
    /// See [`Engine::pace_flushes`].
    pub(super) paces_flushes: AtomicBool,
    /// Error message of the first failed write, if any.
    failure: Mutex<Option<String>>,
    pub(super) detector: Arc<Detector>,
    /// Number of operations in progress, such as synced writes and ingestions, that would make a
    /// concurrent write wait for disk I/O.
    holds: AtomicUsize,
    pub(super) skipped_groups: SkippedGroups,
    pub(super) surveys: Surveys,
    pub(super) shrunk: Shrunk,
    /// The free space below which RocksDB's own compactions are suspended (see `hold`), and whether
    /// they are suspended now.
    pub(super) reserve_bytes: u64,
    pub(super) is_held: Mutex<bool>,
    pub(super) writes_blobs: AtomicBool,
    pub(super) layouts: Layouts,
    pub(super) empty_ranges: EmptyRanges,
    /// A resource that must outlive the database, such as the directory lock.
    _keep: Option<Arc<dyn Send + Sync>>,
}

/// Parameters for opening an engine, in addition to its settings.
#[derive(Clone)]
pub(crate) struct OpenWith {
    /// Block cache, shared with the other engine.
    pub(crate) cache: Cache,
    /// Whether to create the database if it does not exist.
    pub(crate) create: bool,
    /// A resource that must outlive the database.
    pub(crate) keep: Option<Arc<dyn Send + Sync>>,
}

impl OpenWith {
    /// Returns parameters with a new block cache, and with no resource to keep.
    pub(crate) fn new(options: &EngineOptions, create: bool) -> Self {
        Self {
            cache: options.new_cache(),
            create,
            keep: None,
        }
    }
}

/// The purpose for which a database is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Node,
    /// A scratch copy of a database. Compaction is disabled, because it could make an intact key
    /// range unreadable.
    Copy,
    /// Like `Copy`, but opens even if tables are corrupt.
    DamagedCopy,
}

impl RocksEngine {
    /// Opens or creates the data engine in `dir`. Most callers open a whole
    /// [`DataDir`](crate::DataDir) instead.
    ///
    /// # Errors
    /// If the options are invalid, the WAL is corrupt or RocksDB fails. In the first two cases
    /// nothing is modified.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<Self, OpenError> {
        let with = OpenWith::new(options, true);
        Self::open_with(EngineKind::Kv, dir, options, with).inspect(Self::allow_blobs)
    }

    pub(crate) fn open_with(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith,
    ) -> Result<Self, OpenError> {
        check_readable(kind, dir)?;
        Self::open_for(kind, dir, options, with, Purpose::Node).inspect(Self::check_blob_sizes)
    }

    pub(super) fn open_for(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith,
        purpose: Purpose,
    ) -> Result<Self, OpenError> {
        check_current(kind, dir)?;
        if kind == EngineKind::Kv {
            check_logs(dir)?;
        }
        let is_watched = purpose == Purpose::Node;
        let damage = match kind {
            _ if !is_watched => Damage::default(),
            EngineKind::Kv => Damage::load(dir),
            EngineKind::Raft => Damage::replacing(dir),
        };
        let reserve_bytes = options.reserve_bytes * u64::from(is_watched && kind == EngineKind::Kv);
        let is_held = free_bytes(dir) < reserve_bytes;
        let detector = Detector::new(kind, damage);
        let clocks = ExpiryClocks::new();
        let families = to_open(kind, dir).map(|cf| {
            let mut settings = options.column_family(cf, &with.cache, &clocks);
            settings.set_disable_auto_compactions(purpose != Purpose::Node || is_held);
            detector.lift_write_stops(&mut settings);
            ColumnFamilyDescriptor::new(cf.name(), settings)
        });
        let refused = |error| OpenError::refused(kind, dir, error);
        options.start_threads().map_err(refused)?;
        let mut database = options.database(kind, with.create);
        if is_watched {
            detector.listen(&mut database);
        }
        if purpose == Purpose::DamagedCopy {
            database = database
                .get_options_from_string(TOLERATE_DAMAGE)
                .map_err(refused)?;
        }
        blobs::fail_stalled_writes(&mut database);
        let db = Database::open_cf_descriptors(&database, dir, families).map_err(refused)?;
        let flush_number = match FlushNumber::in_database(&db) {
            Err(_) if purpose == Purpose::DamagedCopy => FlushNumber::default(),
            number => number.map_err(refused)?,
        };
        let mut inner = Inner::new(db, kind, options, with, clocks, detector);
        inner.flush_number = flush_number;
        inner.reserve_bytes = reserve_bytes;
        inner.is_held = Mutex::new(is_held);
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Compacts a whole column family, running its compaction filter, and waits for completion.
    ///
    /// # Errors
    /// `ForeignColumnFamily`.
    pub fn compact(&self, cf: Cf) -> Result<(), EngineError> {
        let Some(handle) = self.inner.existing(cf)? else {
            return Ok(());
        };
        let whole = None::<&[u8]>;
        self.inner.db.compact_range_cf(handle, whole, whole);
        Ok(())
    }

    /// Opens the database of a stopped node read-only. The caller holds the lock of the data
    /// directory. `logs` overrides the directory that is searched for WAL files.
    ///
    /// RocksDB replays the WAL into memory, so the WAL's size limit bounds the memory that this
    /// needs. RocksDB writes nothing to the directory: no WAL, info log or lock file. It refuses
    /// every write.
    pub(crate) fn open_read_only(
        kind: EngineKind,
        dir: &Path,
        logs: Option<&Path>,
        options: &EngineOptions,
        with: OpenWith,
    ) -> Result<Self, OpenError> {
        check_current(kind, dir)?;
        if kind == EngineKind::Kv {
            check_logs(dir)?;
        }
        let clocks = ExpiryClocks::new();
        let families = to_open(kind, dir).map(|cf| {
            let settings = options.column_family(cf, &with.cache, &clocks);
            ColumnFamilyDescriptor::new(cf.name(), settings)
        });
        let mut database = options.database(kind, false);
        if let Some(logs) = logs {
            database.set_wal_dir(logs);
        }
        let db = Database::open_cf_descriptors_read_only(&database, dir, families, false);
        let db = db.map_err(|error| OpenError::refused(kind, dir, error))?;
        let detector = Detector::new(kind, Damage::default());
        let inner = Arc::new(Inner::new(db, kind, options, with, clocks, detector));
        Ok(Self { inner })
    }
}

impl Inner {
    /// Wraps a database that was just opened. It starts without a reserve of free space.
    fn new(
        db: Database,
        kind: EngineKind,
        options: &EngineOptions,
        with: OpenWith,
        clocks: ExpiryClocks,
        detector: Arc<Detector>,
    ) -> Self {
        Self {
            // SAFETY: `families` and `db` are both fields of `Inner`, which drops `families` first.
            families: unsafe { Families::of(&db, kind) },
            db,
            settings: (options.clone(), with.cache),
            kind,
            wal: options.wal(kind),
            clocks,
            flush_number: FlushNumber::default(),
            paces_flushes: AtomicBool::new(false),
            failure: Mutex::new(None),
            detector,
            holds: AtomicUsize::new(0),
            skipped_groups: SkippedGroups::default(),
            surveys: Surveys::default(),
            shrunk: Shrunk::default(),
            reserve_bytes: 0,
            is_held: Mutex::default(),
            writes_blobs: AtomicBool::new(false),
            layouts: Layouts::default(),
            empty_ranges: EmptyRanges::default(),
            _keep: with.keep,
        }
    }
}

/// While this guard exists, [`Engine::write_at_once`] declines to write.
pub(super) struct Hold<'a>(&'a AtomicUsize);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Inner {
    pub(super) fn hold(&self) -> Hold<'_> {
        self.holds.fetch_add(1, Ordering::SeqCst);
        Hold(&self.holds)
    }

    /// Returns the handle of a column family that is known to exist.
    pub(crate) fn handle(&self, cf: Cf) -> Result<&Family, EngineError> {
        let engine = self.kind;
        self.existing(cf)?
            .ok_or(EngineError::ForeignColumnFamily { engine, cf })
    }

    /// Returns a column family's handle, or `None` if it has not been created yet and so is empty.
    pub(super) fn existing(&self, cf: Cf) -> Result<Option<&Family>, EngineError> {
        let engine = self.kind;
        match cf.engine() == engine {
            true => Ok(self.families.get(cf)),
            false => Err(EngineError::ForeignColumnFamily { engine, cf }),
        }
    }

    /// Returns a column family's handle, creating the family if necessary. May block on the disk.
    pub(super) fn existing_or_new(&self, cf: Cf) -> Result<&Family, EngineError> {
        if let Some(handle) = self.existing(cf)? {
            return Ok(handle);
        }
        let (options, cache) = &self.settings;
        // This runs under the creation lock, so `allow_blobs` either precedes it or finds the family.
        let options = || {
            let mut options = options.column_family(cf, cache, &self.clocks);
            options.set_enable_blob_files(
                blobs::FAMILIES.contains(&cf) && self.writes_blobs.load(Ordering::Relaxed),
            );
            options
        };
        let _hold = self.hold();
        self.families
            .create(&self.db, cf, options)
            .map_err(|error| self.fail(error))
    }

    fn lacks_family(&self, batch: &WriteBatch) -> bool {
        let mut families = batch.changes().iter().map(Change::cf);
        families.any(|cf| cf.is_created_on_demand() && matches!(self.existing(cf), Ok(None)))
    }

    pub(crate) fn check_writable(&self) -> Result<(), EngineError> {
        match &*self.failure.lock() {
            None => Ok(()),
            Some(first) => Err(EngineError::Poisoned {
                engine: self.kind,
                first: first.clone(),
            }),
        }
    }

    /// Converts a RocksDB write error to an `EngineError`. Records the error if no write has failed
    /// before.
    pub(crate) fn fail(&self, error: impl Into<String>) -> EngineError {
        let detail = with_advice(error.into());
        self.failure.lock().get_or_insert_with(|| detail.clone());
        EngineError::WriteFailed {
            engine: self.kind,
            detail,
        }
    }

    fn native_batch(&self, batch: &WriteBatch) -> Result<rocksdb::WriteBatch, EngineError> {
        let mut native = rocksdb::WriteBatch::with_capacity_bytes(batch.approximate_bytes());
        for change in batch.changes() {
            let handle = match (self.existing(change.cf())?, change) {
                (Some(handle), _) => handle,
                (None, Change::Put { cf, .. }) => self.existing_or_new(*cf)?,
                (None, _) => continue,
            };
            match change {
                Change::Put { key, value, .. } => put_value(&mut native, handle, key, value),
                Change::Delete { key, .. } => native.delete_cf(handle, key),
                Change::DeleteRange { start, end, .. } => {
                    native.delete_range_cf(handle, start, end);
                }
            }
        }
        Ok(native)
    }
}

impl Engine for RocksEngine {
    type Snapshot = RocksSnapshot;

    fn kind(&self) -> EngineKind {
        self.inner.kind
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        self.inner.check_writable()?;
        let synced = durability == Durability::Synced;
        if synced {
            self.inner.wait_while_stopped()?;
        }
        if !batch.is_empty() {
            let plan = deletes_data_range(batch).then(|| self.inner.plan_deletions(batch));
            let batch = plan.as_ref().map_or(batch, |plan| &plan.batch);
            let native = self.inner.native_batch(batch)?;
            let mut options = WriteOptions::default();
            options.disable_wal(!self.inner.wal);
            options.set_sync(synced && self.inner.wal);
            let _hold = synced.then(|| self.inner.hold());
            let _writer = self.inner.empty_ranges.begin_write(batch);
            let written = self.inner.db.write_opt(native, &options);
            written.map_err(|error| self.inner.fail(error))?;
            if let Some(plan) = &plan {
                self.inner.empty_ranges.record_deleted(&plan.emptied, batch);
                self.inner.surveys.on_written(self, batch);
            }
        }
        if synced && (batch.is_empty() || !self.inner.wal) {
            return self.make_durable();
        }
        Ok(())
    }

    fn write_at_once(&self, batch: &WriteBatch) -> Result<bool, EngineError> {
        self.inner.check_writable()?;
        if batch.is_empty() {
            return Ok(true);
        }
        if deletes_data_range(batch) || self.inner.lacks_family(batch) {
            return Ok(false);
        }
        let native = self.inner.native_batch(batch)?;
        let mut options = WriteOptions::default();
        options.disable_wal(!self.inner.wal);
        // With this option, RocksDB rejects a write instead of throttling it. The write could still
        // have to wait for an ingestion's flush or for another writer's sync. `holds` counts those
        // operations, so check it too.
        options.set_no_slowdown(true);
        if self.inner.holds.load(Ordering::SeqCst) > 0 {
            return Ok(false);
        }
        let _writer = self.inner.empty_ranges.begin_write(batch);
        match self.inner.db.write_opt(native, &options) {
            Ok(()) => Ok(true),
            // The write would have been throttled. RocksDB detects this before it writes anything.
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(self.inner.fail(error)),
        }
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        if !self.inner.wal {
            return self.flush();
        }
        self.inner.check_writable()?;
        let synced = self.inner.db.flush_wal(true);
        synced.map_err(|error| self.inner.fail(error))
    }

    fn make_durable_now(&self) -> Result<(), EngineError> {
        if self.inner.wal {
            return self.make_durable();
        }
        self.flush_paced(|| false)
    }

    fn pace_flushes(&self, is_paced: bool) {
        self.inner.paces_flushes.store(is_paced, Ordering::Relaxed);
    }

    fn compact_damaged(&self) -> Result<(), EngineError> {
        self.merge_level0()
    }

    fn is_durable_by_flush(&self) -> bool {
        !self.inner.wal
    }

    /// Counts only files, not memtables.
    fn approximate_bytes(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        Ok(self.inner.table_bytes(cf, start, end)? + self.inner.blob_bytes(cf, start, end))
    }

    fn scan_memtables(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Memtable);
        self.inner
            .scan(cf, (start, Some(end)), Direction::Forward, options, visit)
    }

    fn nearest_key(
        &self,
        cf: Cf,
        (start, end): (&[u8], &[u8]),
        direction: Direction,
        deleted_max: u64,
    ) -> Result<Option<Bytes>, EngineError> {
        let search = InlineScan::search(direction, deleted_max);
        first_of(|visit| {
            self.inner
                .scan_inline(cf, (start, Some(end)), search, visit)
        })
    }

    fn damage(&self) -> Damage {
        self.inner.detector.damage.clone()
    }

    fn pressure(&self) -> EnginePressure {
        self.inner.suspend_failed_compactions();
        self.fit_memtables(|| self.free_bytes());
        self.inner.pressure()
    }

    fn end_background_work(&self) {
        self.inner.db.cancel_all_background_work(false);
    }

    /// Reads only SST files. If the engine has a WAL, returns `None`, because it is not known how
    /// much of the WAL has been synced.
    fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(handle) = self.inner.existing(cf)?.filter(|_| !self.inner.wal) else {
            return Ok(None);
        };
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let found = self.inner.db.get_cf_opt(handle, key, &options);
        let found = found.map_err(|error| self.inner.read_error(error))?;
        Ok(found.map(Bytes::from))
    }

    fn snapshot(&self) -> RocksSnapshot {
        RocksSnapshot::take(&self.inner)
    }

    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        self.compact_group(free_bytes)
    }

    fn find_garbage(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        self.survey_tables(now_ms, proceed)
    }

    fn compact_garbage(&self, proceed: &mut dyn FnMut() -> bool) -> Result<u64, EngineError> {
        self.compact_surveyed(proceed)
    }

    fn publish_expiry_clocks(&self, clocks: Arc<ExpiryLookup>) {
        self.inner.clocks.publish(clocks);
    }
}

impl std::fmt::Debug for RocksEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let path = self.inner.db.path().display();
        write!(f, "RocksEngine({path})")
    }
}
