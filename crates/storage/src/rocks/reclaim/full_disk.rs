//! Frees the space of deleted and expired values while the disk is nearly full.
//!
//! RocksDB compacts when it is written to, but writes are refused then: the space of deleted values
//! would return only after the next start. So overlapping tables are compacted together if their
//! live data is surely smaller than they are, and the new tables fit beside the old ones.
//!
//! A scan counts live data uncompressed, so the estimate is never too low. An open snapshot keeps deleted
//! data alive: nothing is compacted then. Tables that were not worth compacting are skipped until they
//! are replaced or there is more free space.
//!
//! Limit: one table with a wide range joins all that it overlaps into one group. On a large store with
//! little free space, the space of a part that was deleted then returns only with later writes.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use parking_lot::Mutex;

use super::GARBAGE_PART;
use super::tables::Table;
use crate::engine::{Cf, Engine as _, EngineError, ReadView as _};
use crate::expiry::may_drop;
use crate::rocks::engine::RocksEngine;

/// Smaller groups are not worth a compaction.
const GROUP_BYTES_MIN: u64 = 1 << 20;

/// Groups of tables that were not worth compacting, by the names of their tables, with the free
/// space at that time.
#[derive(Debug, Default)]
pub(crate) struct LeftGroups(Mutex<BTreeMap<Vec<String>, u64>>);

impl LeftGroups {
    /// True if a group may be skipped: the same tables, and at most a quarter more space.
    fn hold(&self, names: &Vec<String>, room: u64) -> bool {
        let left = self.0.lock();
        left.get(names).is_some_and(|before| room / 5 <= before / 4)
    }
}

/// Tables whose ranges overlap, directly or by others between them.
#[derive(Debug, PartialEq, Eq)]
struct Group {
    names: Vec<String>,
    bytes: u64,
    start: Vec<u8>,
    /// The last key.
    end: Vec<u8>,
}

/// Puts the tables that overlap together.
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
    /// Compacts one group of tables of which much is deleted, if there is one whose new tables take at
    /// most half of `free_bytes`. Returns whether it did.
    ///
    /// # Errors
    /// As a flush; `ReadFailed`, `Corruption`.
    pub(in crate::rocks) fn compact_group(&self, free_bytes: u64) -> Result<bool, EngineError> {
        let _turn = self.inner.surveys.pause();
        // Deletions in memtables do not show in the tables yet, so flush. Without space for that the
        // process would end.
        let free_bytes = free_bytes.min(self.free_bytes());
        if self.pressure().memtable_bytes > free_bytes / 2 {
            return Ok(false);
        }
        self.flush()?;
        let room = free_bytes / 2;
        let mut left = BTreeMap::new();
        for cf in self.kind().column_families() {
            for group in groups_of(self.tables(*cf)?) {
                let is_known = self.inner.left_groups.hold(&group.names, room);
                if is_known || !self.is_worth_it(*cf, &group, room)? {
                    left.insert(group.names, room);
                    continue;
                }
                let handle = self.inner.handle(*cf)?;
                let snapshots = self
                    .inner
                    .db
                    .property_int_value_cf(handle, "rocksdb.num-snapshots");
                if snapshots.ok().flatten() != Some(0) {
                    // Another time.
                    return Ok(false);
                }
                let range = (Some(&group.start), Some(&group.end));
                self.inner.db.compact_range_cf(handle, range.0, range.1);
                for group in groups_of(self.tables(*cf)?) {
                    left.insert(group.names, room);
                }
                *self.inner.left_groups.0.lock() = left;
                return Ok(true);
            }
        }
        *self.inner.left_groups.0.lock() = left;
        Ok(false)
    }

    /// Whether the live data of a group fits into `room` and is at least a quarter smaller than its
    /// tables.
    fn is_worth_it(&self, cf: Cf, group: &Group, room: u64) -> Result<bool, EngineError> {
        if group.bytes < GROUP_BYTES_MIN {
            return Ok(false);
        }
        let most = room.min(group.bytes - group.bytes / GARBAGE_PART);
        let mut alive = 0;
        let clocks = self.inner.clocks.usable();
        let behind = [&group.end[..], b"\0"].concat();
        self.scan_once(cf, &group.start, Some(&behind), &mut |key, value| {
            let is_raw = matches!(cf, Cf::Raw | Cf::Raw2);
            if !(is_raw
                && clocks
                    .as_deref()
                    .is_some_and(|c| may_drop(c, cf, key, value)))
            {
                alive += (key.len() + value.len()) as u64;
            }
            match alive > most {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        })?;
        Ok(alive <= most)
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
    fn tables_that_overlap_are_one_group() {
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
    fn room_of_deleted_values_comes_back_where_the_rest_fits() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), &EngineOptions::default()).unwrap();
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
        // What was left is looked at again when there is more room, but not while it is in use.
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
