//! Measures how far flushes and compactions lag behind the writes.

use std::ops::Range;

use super::engine::Inner;
use crate::engine::EnginePressure;

/// Files in level 0 of a column family that count as pressure. At the end of the range RocksDB delays writes.
pub(super) const LEVEL0_FILES: Range<u64> = 12..32;
/// Files in level 0 at which RocksDB stops writes.
pub(super) const LEVEL0_FILES_MAX: u64 = 48;
/// The same as [`LEVEL0_FILES`], for the bytes that compactions have yet to rewrite.
pub(super) const PENDING_BYTES: Range<u64> = 16 << 30..64 << 30;
/// Memtables of a column family. RocksDB stops writes when all of them wait for a flush.
pub(super) const MEMTABLES_MAX: u64 = 3;

impl Inner {
    /// As [`Engine::pressure`](crate::Engine::pressure).
    pub(crate) fn pressure(&self) -> EnginePressure {
        // These names are in RocksDB's `db.h`; an unknown one gives zero.
        let whole = |name: &str| self.db.property_int_value(name).ok().flatten().unwrap_or(0);
        let mut pressure = EnginePressure {
            is_stopped: whole("rocksdb.is-write-stopped") > 0,
            is_delayed: whole("rocksdb.actual-delayed-write-rate") > 0,
            flushes: whole("rocksdb.num-running-flushes"),
            compactions: whole("rocksdb.num-running-compactions"),
            ..EnginePressure::default()
        };
        for family in self.families.existing() {
            let own = |name: &str| {
                let found = self.db.property_int_value_cf(family, name);
                found.ok().flatten().unwrap_or(0)
            };
            let pending_bytes = own("rocksdb.estimate-pending-compaction-bytes");
            pressure.memtable_bytes += own("rocksdb.cur-size-all-mem-tables");
            pressure.pending_bytes += pending_bytes;
            pressure.percent = (pressure.percent)
                .max(percent(own("rocksdb.num-files-at-level0"), LEVEL0_FILES))
                .max(percent(pending_bytes, PENDING_BYTES))
                .max(percent(
                    own("rocksdb.num-immutable-mem-table"),
                    1..MEMTABLES_MAX - 1,
                ));
        }
        pressure
    }
}

fn percent(value: u64, range: Range<u64>) -> u64 {
    (value.clamp(range.start, range.end) - range.start) * 100 / (range.end - range.start)
}
