//! Opens a scratch copy of a database whose tables may be damaged or missing.
//!
//! Every iterator opens all level 0 tables, so one unreadable table would fail every scan of its
//! column family. Simply omitting the table would resurrect the values that it overwrote or
//! deleted. The table is therefore replaced by a placeholder (a *stand-in*). A placeholder is a
//! deliberately corrupt table that fails only the reads within the original table's key range.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rocksdb::{BlockBasedOptions, DBCompressionType, LiveFile, Options, SstFileWriter};

use super::engine::{OpenWith, Purpose, RocksEngine};
use super::inline::InlineScan;
use super::opening::OpenError;
use super::options::EngineOptions;
use crate::engine::{Engine as _, EngineKind, first_of};

/// Table format version of the placeholders that replace lost tables. A placeholder's footer is
/// moved to another offset in the file, and newer versions do not allow a footer to be moved.
const STAND_IN_FORMAT: i32 = 5;
/// The size of a table's footer in `STAND_IN_FORMAT`.
const FOOTER_BYTES: usize = 53;
/// The value that is stored in a placeholder's last block. The file is searched for this value to
/// locate the block, and one byte of the value is then corrupted.
const MARKER: &[u8] = b"this table is lost";

impl RocksEngine {
    /// Opens the scratch copy in `dir`. Returns the engine and the names of the tables that were
    /// replaced by placeholders. The copy's write-ahead logs must be intact, because RocksDB would
    /// skip damaged records.
    pub(crate) fn open_damaged(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<(Self, Vec<String>), OpenError> {
        let mut replaced = Vec::new();
        loop {
            let engine = Self::open_copy(kind, dir, options, Purpose::DamagedCopy)?;
            let live = engine.inner.db.live_files().unwrap_or_default();
            let mut tables = Vec::from_iter(&live);
            tables.retain(|table| {
                !replaced.contains(&name_of(table)) && engine.is_lost(table, &live)
            });
            // If a placeholder cannot be written, keep the damaged table. More reads then fail than
            // would with a placeholder.
            tables.retain(|table| write_stand_in(dir, table).is_ok());
            if tables.is_empty() {
                return Ok((engine, replaced));
            }
            // Reopen the copy and check again. A read reports only the first damaged table that it
            // hits, so other damaged tables may not have been detected yet.
            replaced.extend(tables.into_iter().map(name_of));
        }
    }

    pub(crate) fn open_copy(
        kind: EngineKind,
        dir: &Path,
        options: &EngineOptions,
        purpose: Purpose,
    ) -> Result<Self, OpenError> {
        let with = OpenWith::new(options, false);
        Self::open_for(kind, dir, options, with, purpose)
    }

    /// Returns whether a table should be replaced by a placeholder. That is the case if the table
    /// is unreadable at both ends, or if it blocks access to more data than it holds.
    ///
    /// A corrupt first block can make data in other tables unreadable. A seek reads that block, and
    /// fails, whenever its key lies between this table and the previous table on the same level.
    fn is_lost(&self, table: &LiveFile, live: &[LiveFile]) -> bool {
        let mut families = self.kind().column_families().iter();
        let cf = families.find(|cf| cf.name() == table.column_family_name);
        let (Some(&cf), Some(first), Some(last)) = (cf, &table.start_key, &table.end_key) else {
            return false;
        };
        let fails_at = |key: &[u8]| {
            first_of(|visit| {
                self.inner
                    .scan_inline(cf, (key, None), InlineScan::ONCE, visit)
            })
            .is_err_and(|error| error.to_string().contains(&table.name))
        };
        let bytes_before = || {
            // RocksDB searches each level 0 table separately, so look for a previous table only on
            // the other levels.
            let level = live.iter().filter(|other| {
                table.level > 0
                    && other.level == table.level
                    && other.column_family_name == table.column_family_name
            });
            let ends = level.filter_map(|other| other.end_key.as_deref());
            let previous = ends.filter(|end| *end < &first[..]).max();
            self.inner
                .table_bytes(cf, previous.unwrap_or_default(), first)
                .unwrap_or(0)
        };
        fails_at(first) && (fails_at(last) || bytes_before() > table.size as u64)
    }
}

fn name_of(table: &LiveFile) -> String {
    table.name.trim_start_matches('/').to_owned()
}

/// Replaces a lost table with a placeholder that has two blocks. The first block holds a tombstone
/// just before the table's range. The second block holds the table's last key, and is corrupt.
/// Reads within the range reach the second block, and fail.
fn write_stand_in(dir: &Path, table: &LiveFile) -> Result<(), Box<dyn std::error::Error>> {
    let mut format = BlockBasedOptions::default();
    format.set_format_version(STAND_IN_FORMAT);
    format.set_block_size(1);
    let mut options = Options::default();
    options.set_block_based_table_factory(&format);
    options.set_compression_type(DBCompressionType::None);
    let path = dir.join("stand-in");
    let mut writer = SstFileWriter::create(&options);
    writer.open(&path)?;
    writer.delete(just_before(table.start_key.clone().unwrap_or_default()))?;
    writer.put(table.end_key.as_deref().unwrap_or_default(), MARKER)?;
    writer.finish()?;

    let mut bytes = fs::read(&path)?;
    let marker = bytes
        .windows(MARKER.len())
        .position(|found| found == MARKER);
    let marker = marker.filter(|_| bytes.len() <= table.size);
    bytes[marker.ok_or(io::Error::from(io::ErrorKind::FileTooLarge))?] ^= 1;
    // Pad the file to the size that the manifest records for the table, and move the footer to the
    // end, where RocksDB looks for it.
    let (blocks, footer) = bytes.split_at(bytes.len() - FOOTER_BYTES);
    let file = File::create(&path)?;
    file.write_all_at(blocks, 0)?;
    file.write_all_at(footer, (table.size - FOOTER_BYTES) as u64)?;
    // The rename replaces the scratch copy's symbolic link; the original table is untouched.
    Ok(fs::rename(path, dir.join(name_of(table)))?)
}

/// Returns a key just before `key`, with almost no other keys in between.
fn just_before(mut key: Vec<u8>) -> Vec<u8> {
    if let Some(last @ 1..) = key.pop() {
        key.push(last - 1);
        key.extend([u8::MAX; 16]);
    }
    key
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::engine::{Cf, Direction, Durability, ReadView};
    use crate::rocks::tests::{open, options, put};

    #[test]
    fn keys_before_a_table_with_a_corrupt_first_block_stay_readable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kv");
        let engine = open(&path).unwrap();
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let mut value = || String::from_iter((0..1000).map(|_| random.random_range('!'..='~')));
        for key in (0..2000).map(|n| format!("a{n:04}")).chain(["z".into()]) {
            put(&engine, Cf::Default, &key, &value(), Durability::Unsynced);
        }
        engine.compact(Cf::Default).unwrap();
        // The new table overlaps data in level 6, the last level. Lower the size limit of the base
        // level, so that RocksDB ingests the table into level 5.
        let base = [("max_bytes_for_level_base", "500000")];
        engine.inner.db.set_options(&base).unwrap();
        let (newer, format) = (dir.path().join("newer"), Options::default());
        let mut writer = SstFileWriter::create(&format);
        writer.open(&newer).unwrap();
        for n in 0..100 {
            writer.put(format!("m{n:02}"), value()).unwrap();
        }
        writer.finish().unwrap();
        assert!(engine.ingest(Cf::Default, &newer, true).is_ok());
        let tables = engine.inner.db.live_files().unwrap();
        let table = tables.iter().find(|table| table.level == 5);
        let name = name_of(table.expect("a table on level 5"));
        drop(engine);

        let mut bytes = fs::read(path.join(&name)).unwrap();
        bytes[10] ^= 1;
        fs::write(path.join(&name), bytes).unwrap();
        let (engine, replaced) =
            RocksEngine::open_damaged(EngineKind::Kv, &path, &options()).unwrap();
        assert_eq!(replaced, [name]);
        let first_from = |key: &[u8]| {
            first_of(|visit| engine.scan(Cf::Default, key, None, Direction::Forward, visit))
        };
        assert_eq!(first_from(b"a1000").unwrap().unwrap(), &b"a1000"[..]);
        assert!(first_from(b"m50").is_err());
    }
}
