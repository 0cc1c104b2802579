//! Bounds level 0 of a column family whose compactions are slow, suspended or held.
//!
//! Flushes continue while a repair is blocked. The tables that are newer than every unreadable one
//! are merged within level 0, which reads no older table. A table is rewritten only together with
//! newer data of at least half its size, so the number of tables is logarithmic in their size.

use std::sync::atomic::Ordering;

use super::tables::Table;
use crate::engine::{Cf, EngineError};
use crate::rocks::RocksEngine;
use crate::rocks::corruption::is_damage;

/// Fewer tables than this are not worth merging.
const TABLES_MIN: usize = 4;
/// Maximum size of the tables that a flush merges in one column family. Its caller waits for that.
const TRIMMED_BYTES_MAX: u64 = 64 << 20;

impl RocksEngine {
    /// Implements [`Engine::compact_damaged`](crate::Engine::compact_damaged).
    pub(in crate::rocks) fn merge_level0(&self) -> Result<(), EngineError> {
        let inner = &self.inner;
        inner.suspend_failed_compactions();
        self.hold_compactions(self.free_bytes());
        let families = inner.kind.column_families().iter();
        for &cf in families.filter(|cf| inner.is_uncompacted(**cf)) {
            let tables = self.level0(cf)?;
            let is_intact = |t: &&Table| !inner.detector.unreadable.lock().contains(&t.name);
            let sizes = tables.iter().take_while(is_intact).map(|t| t.bytes);
            let count = count_to_merge(sizes, self.free_bytes() / 2);
            if count >= TABLES_MIN {
                self.merge_tables(cf, &tables[..count])?;
            }
        }
        Ok(())
    }

    /// Merges the newest tables of each family that has more than paced flushes allow, if they are
    /// small. Frequent flushes then cannot stall writes during a long compaction.
    pub(in crate::rocks) fn trim_level0(&self) {
        let inner = &self.inner;
        if !inner.paces_flushes.load(Ordering::Relaxed) || !inner.is_behind() {
            return;
        }
        let bytes_max = TRIMMED_BYTES_MAX.min(self.free_bytes() / 2);
        let families = inner.kind.column_families().iter();
        for &cf in families.filter(|cf| !inner.detector.is_suspended(**cf)) {
            let tables = self.level0(cf).unwrap_or_default();
            let most = (tables.len() + 1).saturating_sub(inner.paced_files() as usize);
            // RocksDB refuses tables that it is compacting, so try fewer and fewer.
            for newest in (2..=most).rev().map(|count| &tables[..count]) {
                let bytes: u64 = newest.iter().map(|table| table.bytes).sum();
                if bytes <= bytes_max && self.merge_tables(cf, newest).is_ok() {
                    break;
                }
            }
        }
    }

    /// Lists level 0 from the newest table to the oldest.
    fn level0(&self, cf: Cf) -> Result<Vec<Table>, EngineError> {
        let mut tables = self.tables(cf)?;
        tables.retain(|table| table.level == 0);
        Ok(tables)
    }

    fn merge_tables(&self, cf: Cf, tables: &[Table]) -> Result<(), EngineError> {
        let inner = &self.inner;
        match self.compact_files(cf, tables.iter().map(|table| &table.name), 0) {
            Err(error) if is_damage(&error) => {
                // If the error names no table, avoid all of them from now on.
                let named = tables.iter().find(|table| error.contains(&table.name));
                let name = named.unwrap_or(&tables[0]).name.clone();
                inner.detector.unreadable.lock().insert(name);
                Ok(())
            }
            merged => merged.map_err(|detail| EngineError::ReadFailed {
                engine: inner.kind,
                detail,
            }),
        }
    }
}

/// Returns how many of the newest tables to merge, given their sizes from the newest on.
fn count_to_merge(sizes: impl Iterator<Item = u64>, bytes_max: u64) -> usize {
    let (mut count, mut newer_bytes) = (0, 0);
    for (index, bytes) in sizes.enumerate() {
        if bytes <= 2 * newer_bytes && newer_bytes + bytes <= bytes_max {
            count = index + 1;
        }
        newer_bytes += bytes;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn month_of_flushes_leaves_few_level0_tables_and_rewrites_little() {
        const FLUSHES: u64 = 100_000;
        let (mut sizes, mut rewritten) = (Vec::new(), 0);
        for _ in 0..FLUSHES {
            sizes.insert(0, 1);
            let count = count_to_merge(sizes.iter().copied(), u64::MAX);
            if count >= TABLES_MIN {
                let merged: u64 = sizes.drain(..count).sum();
                sizes.insert(0, merged);
                rewritten += merged;
            }
            assert!(sizes.len() <= 12, "{sizes:?}");
        }
        assert!(rewritten < 20 * FLUSHES, "{rewritten}");
        assert_eq!(count_to_merge([1; 9].into_iter(), 5), 5);
    }
}
