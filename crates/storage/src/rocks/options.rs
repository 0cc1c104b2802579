//! Settings of the on-disk engines.
//!
//! * The Raft engine is either a log in fixed-size files ([`raft_log`](crate::raft_log)), or
//!   RocksDB with one column family and a WAL that is always on ([`raft_db`](crate::raft_db)).
//! * The data engine is RocksDB, whose column families are flushed atomically. A WAL is optional.
//!   Writes that it loses in a crash are replayed from the Raft logs. If a lost write cannot be
//!   replayed, the startup check detects that. Recovery of the data engine's WAL can therefore
//!   safely stop at the first corrupt record.
//!
//! Memory: there is one block cache, which also holds indexes and filters, and one memtable limit
//! for all column families. An idle node uses little of either. Indexes and filters are
//! partitioned, so a get reads a few small blocks regardless of the table and cache sizes.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, DBCompressionType,
    DBRecoveryMode, Env, LogLevel, LruCacheOptions, Options,
};

use super::filter::ExpiryFilterFactory;
use super::memtables::base_level_bytes;
use super::pressure::{LEVEL0_FILES, LEVEL0_FILES_MAX, MEMTABLES_MAX, PENDING_BYTES};
use super::{page_cache, version_filter};
use crate::engine::{Cf, EngineKind};
use crate::expiry::ExpiryClocks;
use crate::priority::lower_thread_priority;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// Bloom filter bits per key, which gives about 1 % false positives.
pub(super) const BLOOM_BITS: f64 = 10.0;
/// Size of a memtable's bloom filter, as a fraction of the memtable's size.
const MEMTABLE_FILTER_SHARE: f64 = 0.01;

/// Uncompressed block size of the data engine. A get that misses the cache decompresses one block.
pub(super) const KV_BLOCK_BYTES: usize = 8 * KIB;
/// Block size of the Raft engine, whose reads are mostly range scans.
const RAFT_BLOCK_BYTES: usize = 16 * KIB;
/// Minimum size of a block cache shard. A block that is larger than its shard is never cached, and
/// a large value is stored in a single block.
const CACHE_SHARD_BYTES_MIN: usize = 16 * MIB;
/// The block cache has at most 64 shards, which is RocksDB's default.
const CACHE_SHARD_BITS_MAX: u32 = 6;

/// Flushes a memtable once it has 256 range tombstones. After each new range tombstone, the next
/// read sorts all of the memtable's range tombstones again. The sort takes quadratic time and
/// memory if the tombstones overlap.
const RANGE_TOMBSTONES_MAX: &str = "memtable_max_range_deletions=256";
/// A table is marked for compaction if it has this many tombstones within any `TOMBSTONE_WINDOW`
/// consecutive entries.
const TOMBSTONES_MAX: usize = 32 * KIB;
const TOMBSTONE_WINDOW: usize = 2 * TOMBSTONES_MAX;

/// Target size of the data engine's tables in the first two levels below level 0. Reclaiming a
/// removed region rewrites the neighbours that share its tables. The size doubles with each further
/// level, so that a large store does not need more open files.
const KV_TABLE_BYTES: u64 = 32 * MIB as u64;

/// On a small disk, one compaction is limited to about the disk's size divided by this number.
const SMALL_DISK_PARTS: u64 = 16;

/// Insert hints for the memtables that hold region records. RocksDB remembers the position of the
/// last insert for each 11-byte key prefix. Such a prefix usually identifies a region and a kind of
/// record (see the `keys` module).
///
/// A new log entry sorts right after the previous entry, and a new state record has the same key as
/// the previous record. Most inserts therefore land next to the remembered position, and need no
/// search from the top of the skip list, even with many regions. Range deletions do not use the
/// hints.
const REGION_RECORD_HINTS: &str =
    "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.11";

/// The same for the journal, whose records ascend within a generation and region.
const JOURNAL_HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.16";

/// Stops RocksDB from rewriting a bottommost table until the table is one day old. When an engine
/// snapshot is released, RocksDB rewrites every bottommost table that still has sequence numbers.
/// That includes most tables that were never compacted. Without this delay, generating a snapshot
/// of even the smallest region would cause all of those tables to be rewritten.
const BOTTOMMOST_AGE: &str = "bottommost_file_compaction_delay=86400";

/// Makes a flush or compaction wait for the writeback of its earlier output. A sync of the Raft log
/// could otherwise queue behind whole tables.
const BOUNDED_WRITEBACK: &str = "strict_bytes_per_sync=true";

/// The kind of a node's Raft engine. A data directory keeps the kind that it was created with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftEngineKind {
    /// The Raft log is stored in fixed-size files that are recycled.
    Log,
    /// The Raft log is stored in RocksDB.
    #[default]
    RocksDb,
}

impl RaftEngineKind {
    /// Returns `RocksDb` for `Log`, and `Log` for `RocksDb`.
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Log => Self::RocksDb,
            Self::RocksDb => Self::Log,
        }
    }
}

impl std::fmt::Display for RaftEngineKind {
    /// Writes the value used in the `storage.raft-engine` setting.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Log => "log",
            Self::RocksDb => "rocksdb",
        })
    }
}

/// Settings of a node's two engines.
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Whether the data engine uses a write-ahead log. By default it does not: writes become
    /// durable only when flushed, and lost writes are replayed from the Raft logs.
    pub kv_wal: bool,
    /// Size of the block cache.
    pub block_cache_bytes: usize,
    /// Size of one data engine memtable.
    pub kv_memtable_bytes: usize,
    /// Maximum total size of the data engine's memtables.
    pub kv_memtables_bytes_max: usize,
    /// Values of at least this size are stored in blob files, once the directory's format allows it.
    pub blob_bytes_min: Option<u64>,
    /// The Raft engine to use for a new data directory.
    pub raft_engine: RaftEngineKind,
    /// Size of one memtable of the RocksDB Raft engine.
    pub raft_memtable_bytes: usize,
    /// Size of each file of the `log` Raft engine. A file is larger only if a single record exceeds
    /// this size. The RocksDB Raft engine ignores this setting.
    pub log_file_bytes: usize,
    /// Maximum number of files that the data engine keeps open.
    pub open_files_max: i32,
    /// Maximum number of concurrent flushes and compactions.
    pub background_jobs: i32,
    /// The size of the disk if the disk is small, or else `None`. On a small disk, the size of a
    /// compaction is limited, because a compaction needs space for both its input and its output.
    pub small_disk_bytes: Option<u64>,
    /// With less free space than this, RocksDB starts no compactions of the data engine by itself.
    pub reserve_bytes: u64,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            kv_wal: false,
            block_cache_bytes: 64 * MIB,
            kv_memtable_bytes: 24 * MIB,
            kv_memtables_bytes_max: 128 * MIB,
            blob_bytes_min: Some(KV_BLOCK_BYTES as u64 / 2),
            raft_engine: RaftEngineKind::default(),
            raft_memtable_bytes: 16 * MIB,
            log_file_bytes: 8 * MIB,
            open_files_max: 1024,
            background_jobs: 2,
            small_disk_bytes: None,
            reserve_bytes: 0,
        }
    }
}

impl EngineOptions {
    /// Starts enough flush and compaction threads for both engines. RocksDB shares these threads
    /// among all databases of a process. With too few of them, a long compaction in the data engine
    /// could delay the Raft engine, and with it every write.
    pub(super) fn start_threads(&self) -> Result<(), rocksdb::Error> {
        let flushes = (self.background_jobs / 4).max(1);
        let compactions = (self.background_jobs - flushes).max(1);
        let mut env = Env::new()?;
        env.set_high_priority_background_threads(2 * flushes);
        // The compaction threads inherit the priority of the thread that starts them, so start them
        // from a helper thread whose priority can be lowered. If the helper thread cannot be
        // spawned, RocksDB starts the compaction threads itself.
        std::thread::scope(|scope| {
            let _ = std::thread::Builder::new().spawn_scoped(scope, || {
                // On a small disk, keep the normal priority. Slower compactions would build up a
                // backlog that could outgrow the reserved disk space.
                if self.small_disk_bytes.is_none() {
                    lower_thread_priority();
                }
                env.set_background_threads(2 * compactions);
            });
        });
        Ok(())
    }

    /// Returns whether a RocksDB engine of this kind has a write-ahead log.
    pub(super) fn wal(&self, kind: EngineKind) -> bool {
        match kind {
            EngineKind::Kv => self.kv_wal,
            EngineKind::Raft => true,
        }
    }

    /// Returns the target size of the data engine's tables.
    pub(super) fn table_bytes(&self) -> u64 {
        self.small_disk_bytes.map_or(KV_TABLE_BYTES, |bytes| {
            (bytes / SMALL_DISK_PARTS / 8).max(MIB as u64)
        })
    }

    /// Creates the block cache.
    pub(crate) fn new_cache(&self) -> Cache {
        let shards = (self.block_cache_bytes / CACHE_SHARD_BYTES_MIN).max(1);
        let mut options = LruCacheOptions::default();
        options.set_capacity(self.block_cache_bytes);
        options.set_num_shard_bits(shards.ilog2().min(CACHE_SHARD_BITS_MAX) as i32);
        Cache::new_lru_cache_opts(&options)
    }

    pub(super) fn database(&self, kind: EngineKind, create: bool) -> Options {
        let mut options = from_strings(&[BOUNDED_WRITEBACK, version_filter::ONLY_ON_REQUEST]);
        options.create_if_missing(create);
        options.create_missing_column_families(create);
        options.set_paranoid_checks(true);
        options.set_max_open_files(self.open_files_max);
        options.set_max_background_jobs(self.background_jobs);
        options.set_bytes_per_sync(MIB as u64);
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_recycle_log_file_num(0);
        // Keep RocksDB's info log small and free of statistics.
        options.set_keep_log_file_num(4);
        options.set_max_log_file_size(4 * MIB);
        options.set_log_level(LogLevel::Warn);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_max_manifest_file_size(32 * MIB);
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        match kind {
            EngineKind::Kv => {
                page_cache::configure(&mut options);
                // Flush atomically, with or without a WAL. Without a WAL, a crash must leave all
                // column families at the same point in time (rule `atomic-flush`). With a WAL, RocksDB
                // can recover from a damaged WAL only if no column family has SST files newer than
                // the damage.
                options.set_atomic_flush(true);
                options.set_db_write_buffer_size(self.kv_memtables_bytes_max);
                options.set_max_total_wal_size(4 * self.kv_memtable_bytes as u64);
            }
            EngineKind::Raft => {
                // With one column family, this only limits the preallocation of a WAL file, which
                // would otherwise take a large memtable's size from the disk reserve.
                let modest = self.memtable_bytes(Cf::RaftLog, true) as u64;
                options.set_max_total_wal_size(modest + modest / 8);
            }
        }
        options
    }

    pub(super) fn column_family(&self, cf: Cf, cache: &Cache, clocks: &ExpiryClocks) -> Options {
        let mut table = table_format(cf.engine());
        table.set_block_cache(cache);
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        table.set_pin_top_level_index_and_filter(true);
        // Pin unpartitioned indexes and filters in the cache. A table written by an earlier release
        // has a single index and a single filter of up to several MiB, which would be expensive to
        // reload.
        table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
        // Reads of the Raft engine are either range scans or lookups of keys that exist, so bloom
        // filters would not help.
        if cf.engine() == EngineKind::Kv {
            table.set_bloom_filter(BLOOM_BITS, false);
            table.set_partition_filters(true);
        }
        let mut options = from_strings(match cf {
            Cf::Raft | Cf::RaftLog => &[BOTTOMMOST_AGE, REGION_RECORD_HINTS],
            Cf::Journal => &[BOTTOMMOST_AGE, RANGE_TOMBSTONES_MAX, JOURNAL_HINTS],
            _ => &[BOTTOMMOST_AGE, RANGE_TOMBSTONES_MAX],
        });
        options.set_block_based_table_factory(&table);
        options.set_compression_type(match cf.engine() {
            EngineKind::Kv => DBCompressionType::Lz4,
            // Log entries are rarely read and soon deleted, so compressing them is not worthwhile.
            EngineKind::Raft => DBCompressionType::None,
        });
        options.set_level_compaction_dynamic_level_bytes(true);
        let memtable_bytes = self.memtable_bytes(cf, false);
        options.set_write_buffer_size(memtable_bytes);
        options.set_max_bytes_for_level_base(base_level_bytes(memtable_bytes));
        options.set_max_write_buffer_number(MEMTABLES_MAX as i32);
        // Raise the limits on level 0 files. On a small disk, keep RocksDB's lower defaults,
        // because compacting level 0 needs enough free space to rewrite all level 0 files.
        if self.small_disk_bytes.is_none() {
            options.set_level_zero_slowdown_writes_trigger(LEVEL0_FILES.end as i32);
            options.set_level_zero_stop_writes_trigger(LEVEL0_FILES_MAX as i32);
        }
        options.set_soft_pending_compaction_bytes_limit(PENDING_BYTES.end as usize);
        if let Some(disk_bytes) = self.small_disk_bytes {
            let part = disk_bytes / SMALL_DISK_PARTS;
            options.set_max_compaction_bytes(part);
            options.set_max_bytes_for_level_base(part);
            options.set_target_file_size_base(self.table_bytes());
        } else if cf.holds_user_data() {
            options.set_target_file_size_base(KV_TABLE_BYTES);
            options.set_target_file_size_multiplier(2);
        }
        if cf.holds_user_data() {
            options.add_compact_on_deletion_collector_factory(
                TOMBSTONE_WINDOW,
                TOMBSTONES_MAX,
                0.0,
            );
        }
        let is_raw = matches!(cf, Cf::Raw | Cf::Raw2);
        if is_raw || matches!(cf, Cf::Lock | Cf::Lock2 | Cf::Write | Cf::Write2) {
            // Add a memtable bloom filter, because most lookups of a lock or a rollback record find
            // nothing, and most raw keys are in tables.
            options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
            options.set_memtable_whole_key_filtering(true);
        }
        version_filter::configure(cf, &mut options);
        if is_raw {
            options.set_compaction_filter_factory(ExpiryFilterFactory::new(cf, clocks.clone()));
        }
        if super::blobs::FAMILIES.contains(&cf) {
            self.configure_blobs(&mut options, cache);
        }
        options
    }
}

/// Returns the format of an engine's tables. Ingested tables use the same format.
pub(super) fn table_format(kind: EngineKind) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_block_size(match kind {
        EngineKind::Kv => KV_BLOCK_BYTES,
        EngineKind::Raft => RAFT_BLOCK_BYTES,
    });
    table
}

/// Parses options that the Rust bindings have no setters for.
fn from_strings(strings: &[&str]) -> Options {
    Options::default()
        .get_options_from_string(strings.join(";"))
        .expect("RocksDB has these options: the strings are constants")
}
