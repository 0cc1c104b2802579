//! Sizes memtables and the base level by the free disk space.
//!
//! Large memtables write less, but their flushes and compactions need more space than the default
//! disk reserve provides. An engine therefore returns to *modest* sizes long before its disk is
//! full. Memtables that are configured no larger than that never change.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use rocksdb::FlushOptions;

use super::engine::RocksEngine;
use super::options::EngineOptions;
use crate::engine::{Cf, EngineError, EngineKind};

const KV_MODEST_BYTES: usize = 48 << 20;
const RAFT_MODEST_BYTES: usize = 32 << 20;
/// Memtables shrink below this much free space.
const SHORT_BYTES: u64 = 4 << 30;
/// Memtables grow again above this much free space.
const AMPLE_BYTES: u64 = 5 << 30;
/// Level 0 is compacted at this many files, so the base level holds as many memtables.
const BASE_LEVEL_MEMTABLES: u64 = 4;
/// RocksDB's default.
const BASE_LEVEL_BYTES_MIN: u64 = 256 << 20;

/// The column families whose memtables have been shrunk.
#[derive(Default)]
pub(super) struct Shrunk(Mutex<BTreeSet<Cf>>);

impl EngineOptions {
    pub(super) fn memtable_bytes(&self, cf: Cf, is_space_short: bool) -> usize {
        let (configured, modest) = match cf.engine() {
            EngineKind::Kv => (self.kv_memtable_bytes, KV_MODEST_BYTES),
            EngineKind::Raft => (self.raft_memtable_bytes, RAFT_MODEST_BYTES),
        };
        if is_space_short {
            configured.min(modest)
        } else {
            configured
        }
    }
}

pub(super) fn base_level_bytes(memtable_bytes: usize) -> u64 {
    (BASE_LEVEL_MEMTABLES * memtable_bytes as u64).max(BASE_LEVEL_BYTES_MIN)
}

impl RocksEngine {
    /// Shrinks or restores the memtables. `free_bytes` is called only if they can shrink.
    pub(super) fn fit_memtables(&self, free_bytes: impl FnOnce() -> u64) {
        let (inner, options) = (&self.inner, &self.inner.settings.0);
        let families = inner.kind.column_families();
        let size = |is_short| options.memtable_bytes(families[0], is_short);
        // The reserve of a small disk is derived from its memtables instead.
        if size(true) == size(false) || options.small_disk_bytes.is_some() {
            return;
        }
        let (free_bytes, mut shrunk) = (free_bytes(), inner.shrunk.0.lock());
        let is_short = free_bytes
            < if shrunk.is_empty() {
                SHORT_BYTES
            } else {
                AMPLE_BYTES
            };
        for &cf in families {
            let Some(family) = inner.families.get(cf) else {
                continue;
            };
            let is_changed = if is_short {
                shrunk.insert(cf)
            } else {
                shrunk.remove(&cf)
            };
            if is_changed {
                let memtable = size(is_short).to_string();
                let base = base_level_bytes(size(is_short)).to_string();
                let sizes = [
                    ("write_buffer_size", &*memtable),
                    ("max_bytes_for_level_base", &*base),
                ];
                // The sizes take effect even if RocksDB cannot write its OPTIONS file.
                let _ = inner.db.set_options_cf(family, &sizes);
            }
        }
    }

    /// Starts a flush of the Raft engine, if its memtable has outgrown the modest size. A flush
    /// omits deleted entries, so it is cheapest right after log GC. It still writes the newest
    /// entries, so while log GC continues, it also waits until the memtable is half full.
    pub(crate) fn flush_log_early(&self, expects_deletions: bool) -> Result<(), EngineError> {
        let (inner, pressure) = (&self.inner, self.inner.pressure());
        // Under pressure, RocksDB would wait before it starts the flush.
        let is_idle = pressure.flushes == 0 && pressure.percent == 0;
        let family = inner.handle(Cf::RaftLog)?;
        let active = inner.property(Cf::RaftLog, "rocksdb.cur-size-active-mem-table");
        let bytes_min = match expects_deletions {
            true => RAFT_MODEST_BYTES.max(inner.settings.0.raft_memtable_bytes / 2),
            false => RAFT_MODEST_BYTES,
        };
        if is_idle && active > bytes_min as u64 {
            let mut options = FlushOptions::default();
            options.set_wait(false);
            let started = inner.db.flush_cf_opt(family, &options);
            started.map_err(|error| inner.fail(error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Durability;
    use crate::rocks::tests::put;

    #[test]
    fn memtables_are_modest_while_space_is_short() {
        let directory = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            kv_memtable_bytes: 128 << 20,
            kv_memtables_bytes_max: 512 << 20,
            ..EngineOptions::default()
        };
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        let value = "v".repeat(1 << 20);
        for (free_bytes, is_modest) in [
            (SHORT_BYTES, false),
            (SHORT_BYTES - 1, true),
            (AMPLE_BYTES - 1, true),
            (AMPLE_BYTES, false),
        ] {
            engine.fit_memtables(|| free_bytes);
            engine.flush().unwrap();
            (0..60).for_each(|_| put(&engine, Cf::Raw, "z", &value, Durability::Unsynced));
            let (db, family) = (&engine.inner.db, engine.inner.handle(Cf::Raw).unwrap());
            let entries = db.property_int_value_cf(family, "rocksdb.num-entries-active-mem-table");
            assert_eq!(entries.unwrap().unwrap() < 60, is_modest, "{free_bytes}");
        }
    }
}
