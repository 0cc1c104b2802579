//! Frees the space of deleted and expired values while the disk is nearly full.
//!
//! RocksDB compacts in response to writes. On a full disk, writes are refused, so RocksDB would
//! free the space only after a restart. This module therefore compacts groups of overlapping tables
//! itself. It compacts a group if its live data is known to be smaller than its files, and if the
//! disk has space for the output.
//!
//! A scan measures the uncompressed size of the live data, so the output is never underestimated.
//! Nothing is compacted while a snapshot is open, because a compaction must keep the deleted data
//! that the snapshot can see. Tables that were not worth compacting are skipped until they are
//! replaced or more space is free.
//!
//! Limitation: a single table with a wide key range joins all the tables that it overlaps into one
//! group. On a large store with little free space, that group can be too large to compact. Its
//! deleted data and blobs are then freed only by the compactions that later writes trigger.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use parking_lot::Mutex;
use strata_keys::successor;

use super::GARBAGE_PART;
use super::blobs::Space;
use super::tables::{Table, entry_bytes};
use crate::engine::{Cf, Engine as _, EngineError, EngineKind, ReadView as _};
use crate::expiry::may_drop;
use crate::rocks::engine::RocksEngine;

/// Minimum size of a group of tables that is worth compacting.
const GROUP_BYTES_MIN: u64 = 1 << 20;

/// Groups of tables that were not worth compacting. Maps each group's table names to the disk space
/// that was available when the group was checked.
#[derive(Debug, Default)]
pub(crate) struct SkippedGroups(Mutex<BTreeMap<Vec<String>, u64>>);

impl SkippedGroups {
    /// Returns whether a group can be skipped. That is the case if the same tables were checked
    /// before, and the available space has since grown by at most 25 %.
    fn can_skip(&self, names: &Vec<String>, space: u64) -> bool {
        let skipped = self.0.lock();
        skipped
            .get(names)
            .is_some_and(|before| space / 5 <= before / 4)
    }
}

/// Tables whose ranges overlap, directly or transitively.
#[derive(Debug, PartialEq, Eq)]
struct Group {
    names: Vec<String>,
    bytes: u64,
    start: Vec<u8>,
    /// The last key (inclusive).
    end: Vec<u8>,
}

/// Groups the tables that overlap.
fn groups_of(mut tables: Vec<Table>) -> Vec<Group> {
    tables.sort_by(|one, other| one.start.cmp(&other.start));
    let mut groups: Vec<Group> = Vec::new();
    for table in tables {
        match groups.last_mut() {
            Some(group) if table.start <= group.end => {
                group.names.push(table.name);
                group.bytes += table.bytes;
                group.end = table.end.max(std::mem::take(&mut group.end));
            }
            _ => groups.push(Group {
                names: vec![table.name],
                bytes: table.bytes,
                start: table.start,
                end: table.end,
            }),
        }
    }
    for group in &mut groups {
        group.names.sort_unstable();
    }
    groups
}

impl RocksEngine {
    /// Compacts one group of tables that holds a lot of deleted data, provided that the output of
    /// the compaction takes at most half of `free_bytes`. Returns whether a compaction ran.
    ///
    /// # Errors
    /// The errors of a flush, `ReadFailed`, `ReclamationFailed` and `Corruption`.
    pub(in crate::rocks) fn compact_group(&self, free_bytes: u64) -> Result<bool, EngineError> {
        let _turn = self.inner.surveys.pause();
        // Flush, so that the tables include the deletions that are still in memtables. Check for
        // free space first, because a failed flush would stop the process.
        let free_bytes = free_bytes.min(self.free_bytes());
        if self.pressure().memtable_bytes > free_bytes / 2 {
            return Ok(false);
        }
        // A flush of the Raft engine also starts a new WAL, for which RocksDB preallocates the size
        // of a memtable. Skip that flush if the WAL could take the last free byte.
        let wal_bytes = self.inner.settings.0.memtable_bytes(Cf::RaftLog, true) as u64;
        if self.kind() == EngineKind::Kv || wal_bytes <= free_bytes / 2 {
            self.flush()?;
        }
        self.survey_blobs(0, &mut || true)?;
        if self.reclaim_blobs(Space::Short(free_bytes), &mut || true)? > 0 {
            return Ok(true);
        }
        let space = free_bytes / 2;
        let mut skipped = BTreeMap::new();
        for cf in self.kind().column_families() {
            for group in groups_of(self.tables(*cf)?) {
                let is_known = self.inner.skipped_groups.can_skip(&group.names, space);
                if is_known || !self.is_worth_compacting(*cf, &group, space)? {
                    skipped.insert(group.names, space);
                    continue;
                }
                let handle = self.inner.handle(*cf)?;
                let snapshots = self
                    .inner
                    .db
                    .property_int_value_cf(handle, "rocksdb.num-snapshots");
                if snapshots.ok().flatten() != Some(0) {
                    // An open snapshot may keep the deleted data alive, so try again later.
                    return Ok(false);
                }
                let range = (Some(&group.start), Some(&group.end));
                self.inner.db.compact_range_cf(handle, range.0, range.1);
                for group in groups_of(self.tables(*cf)?) {
                    skipped.insert(group.names, space);
                }
                *self.inner.skipped_groups.0.lock() = skipped;
                return Ok(true);
            }
        }
        *self.inner.skipped_groups.0.lock() = skipped;
        self.inner.surveys.blobs.lock().report_failure()?;
        Ok(false)
    }

    /// Returns whether a group's live data fits in `space` and is at least 25 % smaller than its
    /// tables.
    fn is_worth_compacting(&self, cf: Cf, group: &Group, space: u64) -> Result<bool, EngineError> {
        if group.bytes < GROUP_BYTES_MIN {
            return Ok(false);
        }
        let max = space.min(group.bytes - group.bytes / GARBAGE_PART);
        let mut live_bytes = 0;
        let clocks = self.inner.clocks.usable();
        let end = successor(&group.end);
        self.scan_inline(cf, &group.start, Some(&end), &mut |key, value| {
            let is_raw = matches!(cf, Cf::Raw | Cf::Raw2);
            if !(is_raw
                && clocks
                    .as_deref()
                    .is_some_and(|c| may_drop(c, cf, key, value)))
            {
                live_bytes += entry_bytes(key, value);
            }
            match live_bytes > max {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        })?;
        Ok(live_bytes <= max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::WriteBatch;
    use crate::engine::Durability;
    use crate::rocks::EngineOptions;

    fn table(name: &str, start: &str, end: &str) -> Table {
        Table {
            name: name.into(),
            level: 0,
            bytes: 1,
            start: start.into(),
            end: end.into(),
        }
    }

    #[test]
    fn overlapping_tables_form_one_group() {
        let tables = [
            ("3", "d", "f"),
            ("1", "a", "c"),
            ("4", "g", "h"),
            ("2", "c", "e"),
        ];
        let groups = groups_of(
            tables
                .map(|(name, start, end)| table(name, start, end))
                .into(),
        );
        let found: Vec<_> = groups
            .iter()
            .map(|group| (group.names.concat(), &group.start[..], &group.end[..]))
            .collect();
        assert_eq!(
            found,
            [
                ("123".into(), &b"a"[..], &b"f"[..]),
                ("4".into(), b"g", b"h")
            ]
        );
    }

    #[test]
    fn raft_engine_is_flushed_only_if_its_next_wal_fits() {
        let (dir, options) = (tempfile::tempdir().unwrap(), EngineOptions::default());
        let with = crate::rocks::engine::OpenWith::new(&options, true);
        let engine = RocksEngine::open_with(EngineKind::Raft, dir.path(), &options, with).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, vec![1], vec![2]);
        engine.write(&batch, Durability::Unsynced).unwrap();
        for (free_bytes, tables) in [(20 << 20, 0), (40 << 20, 1)] {
            engine.compact_deleted(free_bytes).unwrap();
            assert_eq!(engine.tables(Cf::RaftLog).unwrap().len(), tables);
        }
    }

    #[test]
    fn deleted_values_are_compacted_if_the_disk_has_space_for_the_output() {
        let dir = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            blob_bytes_min: None,
            ..EngineOptions::default()
        };
        let engine = RocksEngine::open(dir.path(), &options).unwrap();
        const VALUE: usize = 100_000;
        let mut noise = 1_u64;
        for number in 0..100_u8 {
            let mut batch = WriteBatch::new();
            let value: Vec<u8> = (0..VALUE)
                .map(|_| {
                    noise = noise
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    (noise >> 33) as u8
                })
                .collect();
            batch.put(Cf::Default, vec![number], value);
            engine.write(&batch, Durability::Unsynced).unwrap();
        }
        engine.flush().unwrap();
        let before = engine.data_bytes().unwrap();
        assert!(before > 9_000_000, "{before}");
        assert!(
            !engine.compact_deleted(u64::MAX).unwrap(),
            "nothing is deleted"
        );
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Default, vec![10], vec![100]);
        engine.write(&batch, Durability::Unsynced).unwrap();
        assert!(
            !engine.compact_deleted(VALUE as u64).unwrap(),
            "the rest does not fit"
        );
        assert!(!engine.compact_deleted(VALUE as u64).unwrap());
        // A group that was skipped for lack of space is checked again once more space is free. An
        // open snapshot postpones that check.
        let snapshot = engine.snapshot();
        assert!(
            !engine.compact_deleted(4 * before).unwrap(),
            "a snapshot is open"
        );
        drop(snapshot);
        assert!(engine.compact_deleted(4 * before).unwrap());
        let after = engine.data_bytes().unwrap();
        assert!(after < before / 5, "{after} of {before}");
        assert!(!engine.compact_deleted(u64::MAX).unwrap());
        assert!(engine.get(Cf::Default, &[5]).unwrap().is_some());
        assert!(engine.get(Cf::Default, &[50]).unwrap().is_none());
    }
}
