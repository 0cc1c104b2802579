//! Measures how far flushes and compactions lag behind the writes.

use std::ops::Range;

use super::engine::Inner;
use crate::engine::EnginePressure;

/// Pressure rises from 0 to 100 % as the number of level 0 files goes through this range. At the
/// upper bound, RocksDB starts to delay writes.
pub(super) const LEVEL0_FILES: Range<u64> = 12..32;
/// Number of level 0 files at which RocksDB stops writes.
pub(super) const LEVEL0_FILES_MAX: u64 = 48;
/// Pressure rises from 0 to 100 % as the pending compaction bytes go through this range, as with
/// [`LEVEL0_FILES`].
pub(super) const PENDING_BYTES: Range<u64> = 16 << 30..64 << 30;
/// Maximum number of memtables per column family. RocksDB stops writes when this many memtables are
/// waiting for a flush.
pub(super) const MEMTABLES_MAX: u64 = 3;
/// Number of level 0 files at which RocksDB delays writes by default, and so on a small disk.
const SMALL_DISK_LEVEL0_FILES: u64 = 20;
/// Paced flushes stop this many files before RocksDB would delay writes, because several threads
/// may flush at once.
const LEVEL0_MARGIN: u64 = 4;

impl Inner {
    /// Returns whether more flushes would make RocksDB delay writes until a compaction ends.
    pub(super) fn is_behind(&self) -> bool {
        self.reaches(self.paced_files())
    }

    /// Returns whether not even a flush that has waited for a long time may add a file.
    pub(super) fn is_far_behind(&self) -> bool {
        self.reaches(self.paced_files() + LEVEL0_MARGIN / 2)
    }

    /// Returns the number of level 0 files from which paced flushes wait.
    pub(super) fn paced_files(&self) -> u64 {
        let small_disk = self.settings.0.small_disk_bytes;
        small_disk.map_or(LEVEL0_FILES.end, |_| SMALL_DISK_LEVEL0_FILES) - LEVEL0_MARGIN
    }

    fn reaches(&self, level0_files: u64) -> bool {
        let all = self.kind.column_families().iter();
        all.filter(|cf| !self.is_uncompacted(**cf)).any(|cf| {
            let property = |name| self.property(*cf, name);
            property("rocksdb.num-files-at-level0") >= level0_files
                || property("rocksdb.estimate-pending-compaction-bytes") >= PENDING_BYTES.end
        })
    }

    /// Implements [`Engine::pressure`](crate::Engine::pressure).
    pub(crate) fn pressure(&self) -> EnginePressure {
        // The property names are defined in RocksDB's `db.h`. An unknown property reads as zero.
        let db_property = |name: &str| self.db.property_int_value(name).ok().flatten().unwrap_or(0);
        let mut pressure = EnginePressure {
            is_stopped: db_property("rocksdb.is-write-stopped") > 0,
            is_delayed: db_property("rocksdb.actual-delayed-write-rate") > 0,
            flushes: db_property("rocksdb.num-running-flushes"),
            compactions: db_property("rocksdb.num-running-compactions"),
            written: self.detector.written.totals(),
            ..EnginePressure::default()
        };
        for &cf in self.kind.column_families() {
            let cf_property = |name| self.property(cf, name);
            let pending_bytes = cf_property("rocksdb.estimate-pending-compaction-bytes");
            pressure.memtable_bytes += cf_property("rocksdb.cur-size-all-mem-tables");
            pressure.pending_bytes += pending_bytes;
            pressure.percent = (pressure.percent)
                .max(percent(
                    cf_property("rocksdb.num-files-at-level0"),
                    LEVEL0_FILES,
                ))
                .max(percent(pending_bytes, PENDING_BYTES))
                .max(percent(
                    cf_property("rocksdb.num-immutable-mem-table"),
                    1..MEMTABLES_MAX - 1,
                ));
        }
        pressure
    }
}

fn percent(value: u64, range: Range<u64>) -> u64 {
    (value.clamp(range.start, range.end) - range.start) * 100 / (range.end - range.start)
}
