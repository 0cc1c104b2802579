//! Rewrites two kinds of tables that RocksDB would keep forever, each within its level.
//!
//! * Small neighbours are merged. With ascending keys, each flush leaves a table that overlaps no
//!   other, and that RocksDB therefore only moves between levels.
//! * Large values are extracted to blob files, where [`blobs`](super::blobs) finds their garbage.
//!   Snapshots and earlier releases store them inline. The references and tombstones that replace
//!   them are too small to cause a compaction.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::tables::Table;
use crate::engine::{Cf, EngineError};

use crate::rocks::engine::RocksEngine;

/// A table is small below `1 / SMALL_PART` of the target size. Larger ones, such as those of a bulk
/// load, are not worth writing twice.
const SMALL_PART: u64 = 16;
/// Minimum number of small neighbours that are merged.
const RUN_MIN: usize = 8;
/// Maximum number of tables in one merge.
const RUN_MAX: usize = 256;
/// A merged table overlaps at most this many tables of the next level, which its compaction will rewrite.
const OVERLAPPED_MAX: usize = 8;
/// A table counts as at least `1 / BLOB_PART` of its blobs, so that the shim does not divide a merged
/// table again.
const BLOB_PART: u64 = 64;

impl RocksEngine {
    /// Returns the number of compactions.
    pub(super) fn reshape_tables(
        &self,
        has_large_values: impl Fn(&Table) -> bool,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<u64, EngineError> {
        let (inner, mut compactions) = (&self.inner, 0);
        let writes_blobs = inner.writes_blobs.load(Ordering::Relaxed);
        let families = inner.kind.column_families().iter();
        for &cf in families.filter(|cf| !inner.detector.is_suspended(**cf)) {
            let mut tables = self.tables(cf)?;
            tables.sort_by(|one, other| (one.level, &one.start).cmp(&(other.level, &other.start)));
            // A table that no other overlaps has no dead values.
            let is_overlapped = |old: &Table| {
                tables
                    .iter()
                    .take_while(|new| new.level < old.level.max(1))
                    .any(|new| new.name != old.name && new.start <= old.end && old.start <= new.end)
            };
            let extracted = tables
                .chunks(1)
                .filter(|one| writes_blobs && has_large_values(&one[0]) && is_overlapped(&one[0]));
            for group in self
                .small_runs(cf, &tables)
                .into_iter()
                .chain(extracted)
                .take_while(|_| proceed())
            {
                let bytes: u64 = group.iter().map(|table| table.bytes).sum();
                if bytes > self.free_bytes() / 2 {
                    continue;
                }
                match self.compact_files(cf, group.iter().map(|table| &table.name), group[0].level)
                {
                    Ok(()) => {
                        inner.detector.written.add_reclamation(bytes);
                        compactions += 1;
                    }
                    Err(error) if error.starts_with("IO error") => {
                        inner.surveys.blobs.lock().failure =
                            Some(EngineError::ReclamationFailed(error));
                        break;
                    }
                    // A compaction has taken a table, or the listener has recorded damage.
                    Err(_) => {}
                }
            }
        }
        Ok(compactions)
    }

    /// Finds the tables to merge among `tables`, which are sorted by level and key.
    fn small_runs<'a>(&self, cf: Cf, tables: &'a [Table]) -> Vec<&'a [Table]> {
        let layout = self.inner.layout(cf);
        let blobs = BTreeMap::from_iter(
            layout
                .tables
                .iter()
                .map(|table| (format!("/{:06}.sst", table.number), table.marks.total())),
        );
        let weight = |table: &Table| {
            table
                .bytes
                .max(blobs.get(&table.name).unwrap_or(&0) / BLOB_PART)
        };
        let target = self.inner.settings.0.table_bytes();
        let is_small = |table: &Table| table.level > 0 && weight(table) < target / SMALL_PART;
        let mut runs = Vec::new();
        for mut rest in
            tables.chunk_by(|one, next| one.level == next.level && is_small(one) && is_small(next))
        {
            while rest.len() >= RUN_MIN {
                let mut total = 0;
                let deeper =
                    &tables[tables.partition_point(|table| table.level <= rest[0].level)..];
                let below =
                    &deeper[..deeper.partition_point(|table| table.level == deeper[0].level)];
                let barrier = below
                    .get(below.partition_point(|table| table.end < rest[0].start) + OVERLAPPED_MAX);
                let count = rest
                    .iter()
                    .take(RUN_MAX)
                    .take_while(|table| {
                        total += weight(table);
                        total <= target && barrier.is_none_or(|barrier| table.end < barrier.start)
                    })
                    .count();
                runs.extend(rest.split_off(..count.max(1)).filter(|_| count >= RUN_MIN));
            }
        }
        runs
    }
}
