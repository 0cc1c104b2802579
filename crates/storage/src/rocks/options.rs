//! Settings of the engines on disk.
//!
//! Raft engine   A log in files of one size ([`raft_log`](crate::raft_log)), or RocksDB with one column
//!               family and a log that is always on ([`raft_db`](crate::raft_db)).
//! kv engine     RocksDB, with column families that are flushed together or in one log. Writes lost in a crash
//!               are replayed from the raft logs, and the start check finds any that cannot be; so its
//!               own log may be recovered up to the point of damage.
//!
//! Memory: one block cache, with indexes and filters charged to it; memtables bounded over all
//! column families. An idle node holds little of either. Indexes and filters are partitioned, so a get reads
//! a few small blocks, whatever the sizes of table and cache.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, DBCompressionType,
    DBRecoveryMode, Env, LogLevel, LruCacheOptions, Options,
};

use super::filter::ExpiryFilterFactory;
use super::pressure::{LEVEL0_FILES, LEVEL0_FILES_MAX, MEMTABLES_MAX, PENDING_BYTES};
use crate::engine::{Cf, EngineKind};
use crate::expiry::ExpiryClocks;
use crate::priority::lower_thread_priority;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// Bits of the bloom filters for each key; about 1 % false positives.
const BLOOM_BITS: f64 = 10.0;
/// Size of a memtable's bloom filter, as a share of the memtable's.
const MEMTABLE_FILTER_SHARE: f64 = 0.01;

/// Bytes of a data block of the kv engine before compression. A get that misses the cache decompresses one.
const KV_BLOCK_BYTES: usize = 8 * KIB;
/// The same for the raft engine, which is read in ranges.
const RAFT_BLOCK_BYTES: usize = 16 * KIB;
/// Smallest shard of the block cache. A block that exceeds its shard is never cached, and a large value is
/// one block.
const CACHE_SHARD_BYTES_MIN: usize = 16 * MIB;
/// The block cache has at most 64 shards, as by RocksDB's default.
const CACHE_SHARD_BITS_MAX: u32 = 6;

/// A memtable is flushed at this many range tombstones. After each new one, the next read sorts all of them
/// again, in quadratic time and memory if they overlap.
const RANGE_TOMBSTONES_MAX: &str = "memtable_max_range_deletions=256";
/// A table is compacted as soon as any `TOMBSTONE_WINDOW` consecutive entries hold this many tombstones.
const TOMBSTONES_MAX: usize = 32 * KIB;
const TOMBSTONE_WINDOW: usize = 2 * TOMBSTONES_MAX;

/// Compactions on a small disk are limited to about the disk's size divided by this.
const SMALL_DISK_PARTS: u64 = 16;

/// How RocksDB finds the place of a new key in the memtables with records of regions: for each
/// first 11 bytes, which for most is a region and a kind of record (`keys`), it remembers where
/// the last one went. RocksDB uses it for single keys only, not for ranges that are deleted.
/// Entries of a log follow each other, and states replace each other, so most inserts of many
/// regions then begin where they end, and not at the top of the skip list.
const REGION_RECORD_HINTS: &str =
    "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.11";

/// From what age on, in seconds, a table at the bottom is written anew when a snapshot of the
/// engine is released that hid from an earlier compaction what could go. RocksDB asks only whether
/// the table holds sequence numbers, as most do that were never compacted with others: so without
/// an age each end of a snapshot of the smallest region has all of them written anew.
const BOTTOMMOST_AGE: &str = "bottommost_file_compaction_delay=86400";

/// Settings that were refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// Rule `atomic-flush`: without a log, the column families of the kv engine would be flushed
    /// each at its own time, and a crash would leave data and apply state of different
    /// moments.
    #[error("the kv engine's write-ahead log may be off only with atomic flush")]
    KvWalOffWithoutAtomicFlush,
}

/// Kind of a node's raft engine. A folder keeps the kind that it was made with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftEngineKind {
    /// A log in recycled files.
    Log,
    /// RocksDB.
    #[default]
    RocksDb,
}

impl RaftEngineKind {
    /// The other kind.
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Log => Self::RocksDb,
            Self::RocksDb => Self::Log,
        }
    }
}

impl std::fmt::Display for RaftEngineKind {
    /// As the setting `storage.raft-engine` names it.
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
    /// Whether the kv engine writes a write-ahead log. Without one, as it is by default, its writes
    /// survive only a flush; what is lost is replayed from the raft logs.
    pub kv_wal: bool,
    /// Whether all column families of the kv engine are flushed at one moment, as they are by default.
    pub kv_atomic_flush: bool,
    /// Bytes of the block cache.
    pub block_cache_bytes: usize,
    /// Bytes of one memtable of the kv engine.
    pub kv_memtable_bytes: usize,
    /// Bytes of all memtables of the kv engine together.
    pub kv_memtables_bytes_max: usize,
    /// Kind of the raft engine in a new folder.
    pub raft_engine: RaftEngineKind,
    /// Bytes of one memtable of a raft engine in RocksDB.
    pub raft_memtable_bytes: usize,
    /// Bytes of one file of the raft engine's log; only a record that is larger makes a file
    /// larger. Means nothing to a raft engine in RocksDB.
    pub log_file_bytes: usize,
    /// Files that the kv engine keeps open.
    pub open_files_max: i32,
    /// Flushes and compactions at a time.
    pub background_jobs: i32,
    /// Size of a small disk, to which compactions are limited: they need space for their output
    /// beside their input. `None`: no limit.
    pub small_disk_bytes: Option<u64>,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            kv_wal: false,
            kv_atomic_flush: true,
            block_cache_bytes: 64 * MIB,
            kv_memtable_bytes: 24 * MIB,
            kv_memtables_bytes_max: 128 * MIB,
            raft_engine: RaftEngineKind::default(),
            raft_memtable_bytes: 16 * MIB,
            log_file_bytes: 8 * MIB,
            open_files_max: 1024,
            background_jobs: 2,
            small_disk_bytes: None,
        }
    }
}

impl EngineOptions {
    /// Refuses settings that could lose data.
    ///
    /// # Errors
    /// If the kv engine would have neither a log nor atomic flush (rule `atomic-flush`).
    pub fn validate(&self) -> Result<(), OptionsError> {
        if !self.kv_wal && !self.kv_atomic_flush {
            return Err(OptionsError::KvWalOffWithoutAtomicFlush);
        }
        Ok(())
    }

    /// Starts the threads for flushes and compactions, enough for both engines: RocksDB shares them within a
    /// process, and a long compaction of the kv engine would delay the raft engine, for which every write waits.
    pub(super) fn start_threads(&self) -> Result<(), rocksdb::Error> {
        let flushes = (self.background_jobs / 4).max(1);
        let compactions = (self.background_jobs - flushes).max(1);
        let mut env = Env::new()?;
        env.set_high_priority_background_threads(2 * flushes);
        // The compaction threads inherit the priority of the thread that starts them. If that one cannot be
        // started, RocksDB starts them itself.
        std::thread::scope(|scope| {
            let _ = std::thread::Builder::new().spawn_scoped(scope, || {
                // On a small disk, late compactions grow larger than the space that is reserved for them.
                if self.small_disk_bytes.is_none() {
                    lower_thread_priority();
                }
                env.set_background_threads(2 * compactions);
            });
        });
        Ok(())
    }

    /// Whether an engine in RocksDB has a write-ahead log.
    pub(super) fn wal(&self, kind: EngineKind) -> bool {
        match kind {
            EngineKind::Kv => self.kv_wal,
            EngineKind::Raft => true,
        }
    }

    /// The block cache.
    pub(crate) fn new_cache(&self) -> Cache {
        let shards = (self.block_cache_bytes / CACHE_SHARD_BYTES_MIN).max(1);
        let mut options = LruCacheOptions::default();
        options.set_capacity(self.block_cache_bytes);
        options.set_num_shard_bits(shards.ilog2().min(CACHE_SHARD_BITS_MAX) as i32);
        Cache::new_lru_cache_opts(&options)
    }

    pub(super) fn database(&self, kind: EngineKind, create: bool) -> Options {
        let mut options = Options::default();
        options.create_if_missing(create);
        options.create_missing_column_families(create);
        options.set_paranoid_checks(true);
        options.set_max_open_files(self.open_files_max);
        options.set_max_background_jobs(self.background_jobs);
        options.set_bytes_per_sync(MIB as u64);
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_recycle_log_file_num(0);
        // RocksDB's info log: small, and without statistics.
        options.set_keep_log_file_num(4);
        options.set_max_log_file_size(4 * MIB);
        options.set_log_level(LogLevel::Warn);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_max_manifest_file_size(32 * MIB);
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        match kind {
            EngineKind::Kv => {
                options.set_atomic_flush(self.kv_atomic_flush);
                options.set_db_write_buffer_size(self.kv_memtables_bytes_max);
                options.set_max_total_wal_size(4 * self.kv_memtable_bytes as u64);
            }
            EngineKind::Raft => {
                options.set_max_total_wal_size(4 * self.raft_memtable_bytes as u64);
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
        // Tables of earlier releases have one index and one filter block each, of up to several MiB.
        table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
        // The raft engine is read in ranges and for keys that are there: filters save nothing.
        if cf.engine() == EngineKind::Kv {
            table.set_bloom_filter(BLOOM_BITS, false);
            table.set_partition_filters(true);
        }
        let mut options = from_strings(match cf {
            Cf::Raft | Cf::RaftLog => &[BOTTOMMOST_AGE, REGION_RECORD_HINTS],
            _ => &[BOTTOMMOST_AGE, RANGE_TOMBSTONES_MAX],
        });
        options.set_block_based_table_factory(&table);
        options.set_compression_type(match cf.engine() {
            EngineKind::Kv => DBCompressionType::Lz4,
            // Entries are seldom read, and soon gone.
            EngineKind::Raft => DBCompressionType::None,
        });
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_write_buffer_size(match cf.engine() {
            EngineKind::Kv => self.kv_memtable_bytes,
            EngineKind::Raft => self.raft_memtable_bytes,
        });
        options.set_max_write_buffer_number(MEMTABLES_MAX as i32);
        // A small disk keeps RocksDB's lower limits: a compaction of level 0 needs space for all its files.
        if self.small_disk_bytes.is_none() {
            options.set_level_zero_slowdown_writes_trigger(LEVEL0_FILES.end as i32);
            options.set_level_zero_stop_writes_trigger(LEVEL0_FILES_MAX as i32);
        }
        options.set_soft_pending_compaction_bytes_limit(PENDING_BYTES.end as usize);
        if let Some(disk_bytes) = self.small_disk_bytes {
            let part = disk_bytes / SMALL_DISK_PARTS;
            options.set_max_compaction_bytes(part);
            options.set_max_bytes_for_level_base(part);
            options.set_target_file_size_base((part / 8).max(MIB as u64));
        }
        if cf.holds_user_data() {
            options.add_compact_on_deletion_collector_factory(
                TOMBSTONE_WINDOW,
                TOMBSTONES_MAX,
                0.0,
            );
        }
        if matches!(cf, Cf::Lock | Cf::Lock2 | Cf::Write | Cf::Write2) {
            // Most lookups of a lock or of a rollback record find nothing.
            options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
            options.set_memtable_whole_key_filtering(true);
        }
        if matches!(cf, Cf::Raw | Cf::Raw2) {
            options.set_compaction_filter_factory(ExpiryFilterFactory::new(cf, clocks.clone()));
        }
        options
    }
}

/// The layout of an engine's tables, and of those that it ingests.
pub(super) fn table_format(kind: EngineKind) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_block_size(match kind {
        EngineKind::Kv => KV_BLOCK_BYTES,
        EngineKind::Raft => RAFT_BLOCK_BYTES,
    });
    table
}

/// Options that the bindings have no calls for.
fn from_strings(strings: &[&str]) -> Options {
    Options::default()
        .get_options_from_string(strings.join(";"))
        .expect("RocksDB has these options: the strings are constants")
}
