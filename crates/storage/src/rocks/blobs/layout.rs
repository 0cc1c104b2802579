//! Lists blob files, and estimates the size of the blobs in a key range.
//!
//! A table that refers to blobs has the property `strata.blobs`: the size of its shadowed blobs,
//! and a list of *marks*. Each mark is the total size of the table's blobs up to and including a
//! key, the key's length, and the key. Numbers are varints. The first and the last blob are marked,
//! and at least about one per MiB.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::encoding::decode_varint;
use strata_keys::successor;

use super::FAMILIES;
use crate::engine::Cf;
use crate::engine_range::EngineRange;
use crate::keys;
use crate::rocks::engine::Inner;
use crate::rocks::verify::Table;

/// A compaction may delete a listed table before its marks are read, so the listing is repeated.
const LISTINGS_MAX: usize = 3;

/// A blob file that is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlobFile {
    pub number: u64,
    pub bytes: u64,
    /// The size of the blobs that no table refers to.
    pub garbage_bytes: u64,
}

/// A table that refers to blobs.
pub(crate) struct BlobTable {
    pub number: u64,
    pub level: i32,
    /// The size of the table itself.
    pub bytes: u64,
    /// The lowest number of the blob files that it refers to.
    pub oldest_file: u64,
    pub marks: Arc<Marks>,
}

/// The blobs of a column family at one moment.
#[derive(Default)]
pub(crate) struct Layout {
    /// RocksDB's super version number, which changes with each flush and compaction.
    pub version: u64,
    /// In ascending order of their numbers.
    pub files: Vec<BlobFile>,
    /// Of two tables with the same key, the one with the newer value comes first.
    pub tables: Vec<BlobTable>,
}

impl Layout {
    /// Returns the approximate size of the blobs in `[start, end)`.
    pub fn between(&self, start: &[u8], end: &[u8]) -> u64 {
        self.tables
            .iter()
            .map(|table| table.marks.between(start, end))
            .sum()
    }
}

/// The latest layout of each column family.
#[derive(Default)]
pub(crate) struct Layouts(Mutex<BTreeMap<Cf, Arc<Layout>>>);

/// A table's marks, in ascending order.
#[derive(Default)]
pub(crate) struct Marks {
    /// The size of the older versions that the table keeps for engine snapshots.
    pub shadowed_bytes: u64,
    totals: Vec<(Bytes, u64)>,
}

impl Marks {
    fn decode(mut encoded: Bytes) -> Self {
        let shadowed_bytes = decode_varint(&mut encoded).unwrap_or(0);
        let marks = std::iter::from_fn(|| {
            let total = decode_varint(&mut encoded).ok()?;
            let length = decode_varint(&mut encoded).ok()?;
            (length <= encoded.len() as u64).then(|| (encoded.split_to(length as usize), total))
        });
        Self {
            shadowed_bytes,
            totals: marks.collect(),
        }
    }

    /// Returns the size of all blobs.
    pub fn total(&self) -> u64 {
        self.totals.last().map_or(0, |(_, total)| *total)
    }

    /// Returns the range of the keys with blobs.
    pub fn range(&self) -> Option<EngineRange> {
        Some(EngineRange::new(
            &self.totals.first()?.0,
            &successor(&self.totals.last()?.0),
        ))
    }

    /// Returns the approximate size of the blobs in `[start, end)`.
    pub fn between(&self, start: &[u8], end: &[u8]) -> u64 {
        let before = |bound: &[u8]| {
            let count = self.totals.partition_point(|(key, _)| key[..] < *bound);
            self.totals[..count].last().map_or(0, |(_, total)| *total)
        };
        before(end).saturating_sub(before(start))
    }

    /// Returns at most `count` keys, each with the size of the blobs that it stands for.
    pub fn sample(&self, count: u64) -> impl Iterator<Item = (&Bytes, u64)> {
        let mut covered = 0;
        self.totals.iter().filter_map(move |(key, total)| {
            let bytes = total.saturating_sub(covered);
            (bytes > self.total() / count || *total == self.total()).then(|| {
                covered = *total;
                (key, bytes)
            })
        })
    }
}

impl Inner {
    /// Returns a column family's current layout. Reads the marks of new tables from the disk.
    pub(in crate::rocks) fn layout(&self, cf: Cf) -> Arc<Layout> {
        self.update_layout(cf, false)
    }

    /// Like `layout`, but also retries the marks that could not be read. Otherwise an idle engine
    /// would never do so.
    pub(in crate::rocks) fn complete_layout(&self, cf: Cf) -> Arc<Layout> {
        let known = self.known_layout(cf);
        self.update_layout(cf, known.tables.iter().any(|t| t.marks.total() == 0))
    }

    fn update_layout(&self, cf: Cf, mut is_forced: bool) -> Arc<Layout> {
        let mut layout = self.known_layout(cf);
        for _ in 0..LISTINGS_MAX {
            let version = self.property(cf, "rocksdb.current-super-version-number");
            if !std::mem::take(&mut is_forced) && version == layout.version {
                break;
            }
            let known = BTreeMap::from_iter(layout.tables.iter().map(|t| (t.number, &t.marks)));
            let mut next = Layout {
                version,
                ..self.list_blobs(cf)
            };
            for table in &mut next.tables {
                table.marks = match known.get(&table.number) {
                    Some(marks) if marks.total() > 0 => Arc::clone(marks),
                    _ => Arc::new(Marks::decode(self.read_marks(table).into())),
                };
            }
            layout = Arc::new(next);
            self.layouts.0.lock().insert(cf, layout.clone());
        }
        layout
    }

    /// Returns the layout that was read last, without waiting for the disk.
    pub(in crate::rocks) fn known_layout(&self, cf: Cf) -> Arc<Layout> {
        self.layouts.0.lock().entry(cf).or_default().clone()
    }

    /// Returns the approximate size of the blobs that the tables refer to in `[start, end)`.
    pub(in crate::rocks) fn blob_bytes(&self, cf: Cf, start: &[u8], end: &[u8]) -> u64 {
        if !FAMILIES.contains(&cf) || self.property(cf, "rocksdb.num-blob-files") == 0 {
            return 0;
        }
        // Threads that must not wait for the disk ask for the size of a whole family.
        let all = keys::data_range(b"", b"");
        if start <= &all.0[..] && &all.1[..] <= end {
            let garbage = self.property(cf, "rocksdb.live-blob-file-garbage-size");
            return self
                .property(cf, "rocksdb.live-blob-file-size")
                .saturating_sub(garbage);
        }
        self.layout(cf).between(start, end)
    }

    /// Returns the blob files of all column families.
    pub(in crate::rocks) fn blob_files(&self) -> impl Iterator<Item = Table> {
        let files = FAMILIES
            .into_iter()
            .flat_map(|cf| self.list_blobs(cf).files);
        files.map(|file| self.locate(&file))
    }

    pub(in crate::rocks) fn locate(&self, file: &BlobFile) -> Table {
        let path = self.db.path().join(format!("{:06}.blob", file.number));
        Table {
            path,
            bytes: file.bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::proptest_config::seeded(256))]
        #[test]
        fn arbitrary_marks_cause_no_panic(bytes in prop::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..64)) {
            let marks = Marks::decode(bytes.clone().into());
            prop_assert_eq!(marks.between(&bytes, &bytes), 0);
            prop_assert!(marks.sample(4).count() <= bytes.len() / 2);
        }
    }
}
