//! Lists and compacts an engine's tables, and measures the free space on its disk.

use std::ffi::CString;
use std::ptr::{null, null_mut};

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _};
use strata_keys::successor;

use crate::engine::{Cf, EngineError};
use crate::engine_range::EngineRange;
use crate::rocks::corruption::IS_COMPACTING_FILES;
use crate::rocks::engine::RocksEngine;
use crate::rocks::families::with_error;
use crate::snapshot::free_bytes;

/// A table of a column family.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub name: String,
    pub level: i32,
    pub bytes: u64,
    pub start: Vec<u8>,
    /// The last key (inclusive).
    pub end: Vec<u8>,
}

impl Table {
    pub fn range(&self) -> EngineRange {
        EngineRange::new(&self.start, &successor(&self.end))
    }
}

/// Returns the uncompressed size in its table of an entry from an inline scan.
pub(super) fn entry_bytes(key: &[u8], value: &[u8]) -> u64 {
    const BLOB_REFERENCE_BYTES: usize = 24;
    let value_bytes = if value.is_empty() {
        BLOB_REFERENCE_BYTES
    } else {
        value.len()
    };
    (key.len() + value_bytes) as u64
}

/// Returns the tables that a compaction of `range` rewrites:
///
/// * all tables that overlap `range`, and
/// * the tables in level 0 and the base level that overlap the widened range. The widened range
///   starts as `range`, and is extended until it fully covers every level 0 table that it overlaps.
pub(super) fn compaction_inputs<'a>(tables: &'a [Table], range: &EngineRange) -> Vec<&'a Table> {
    let level_0 = || {
        tables
            .iter()
            .filter(|table| table.level == 0)
            .map(Table::range)
    };
    let mut hull = range.clone();
    while let Some(wider) =
        level_0().find(|t| t.overlaps(&hull) && (t.start < hull.start || t.end > hull.end))
    {
        (hull.start, hull.end) = (hull.start.min(wider.start), hull.end.max(wider.end));
    }
    let levels = tables.iter().map(|table| table.level);
    let base = levels.filter(|level| *level > 0).min().unwrap_or(0);
    let is_input = |t: &&Table| {
        t.range()
            .overlaps(if t.level <= base { &hull } else { range })
    };
    tables.iter().filter(is_input).collect()
}

/// Extends `range` to cover the tables that overlap it.
///
/// RocksDB does not split a table that holds only a range tombstone when it moves that table to a
/// lower level. Compacting a part of its range therefore rewrites the last level's tables in all of
/// it.
pub(super) fn widened(tables: &[Table], range: &EngineRange) -> EngineRange {
    let mut hull = range.clone();
    for other in tables
        .iter()
        .map(Table::range)
        .filter(|t| t.overlaps(range))
    {
        (hull.start, hull.end) = (hull.start.min(other.start), hull.end.max(other.end));
    }
    hull
}

impl RocksEngine {
    /// Returns the current free space on the engine's disk. A value that the caller measured
    /// earlier may be out of date, because another engine may have used space since then.
    pub(in crate::rocks) fn free_bytes(&self) -> u64 {
        free_bytes(self.inner.db.path())
    }

    /// Rewrites neighbouring tables of `level` as one. Fails if another compaction has taken any.
    pub(super) fn compact_files<'a>(
        &self,
        cf: Cf,
        names: impl Iterator<Item = &'a String>,
        level: i32,
    ) -> Result<(), String> {
        let family = self.inner.handle(cf).map_err(|error| error.to_string())?;
        let names = Vec::from_iter(names.flat_map(|name| CString::new(name.as_str())));
        let inputs = Vec::from_iter(names.iter().map(|name| name.as_ptr()));
        let output_path = 0;
        IS_COMPACTING_FILES.set(true);
        // SAFETY: the family belongs to the open database, and the names outlive the call. The
        // options and the outputs may be null.
        let result = unsafe {
            with_error(|error| {
                ffi::rocksdb_compact_files_cf(
                    self.inner.db.as_raw_ptr(),
                    family.inner(),
                    null(),
                    inputs.as_ptr(),
                    inputs.len(),
                    level,
                    output_path,
                    null_mut(),
                    null_mut(),
                    null_mut(),
                    error,
                );
            })
        };
        IS_COMPACTING_FILES.set(false);
        result
    }

    pub(super) fn tables(&self, cf: Cf) -> Result<Vec<Table>, EngineError> {
        let files = self.inner.db.live_files();
        let files = files.map_err(|error| self.inner.read_error(error))?;
        let of_family = files
            .into_iter()
            .filter(|file| file.column_family_name == cf.name());
        Ok(of_family
            .map(|file| Table {
                name: file.name,
                level: file.level,
                bytes: file.size as u64,
                start: file.start_key.unwrap_or_default(),
                end: file.end_key.unwrap_or_default(),
            })
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widened_range_includes_the_tables_at_both_ends_of_a_range_tombstone() {
        let table = |(level, start, end): (i32, &str, &str)| Table {
            name: start.into(),
            level,
            bytes: 1,
            start: start.into(),
            end: end.into(),
        };
        let tables = [
            (0, "b", "g"),
            (5, "x", "y"),
            (6, "a", "c"),
            (6, "d", "e"),
            (6, "f", "h"),
            (6, "i", "k"),
        ]
        .map(table);
        let inputs = |index: usize| {
            let inputs = compaction_inputs(&tables, &widened(&tables, &tables[index].range()));
            String::from_iter(inputs.iter().map(|table| table.name.as_str()))
        };
        assert_eq!((inputs(3), inputs(5)), ("badf".into(), "i".into()));
    }
}
