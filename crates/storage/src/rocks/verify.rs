//! Verifies the SST files of an open database, one at a time.
//!
//! RocksDB's own `VerifyChecksum` covers a whole database in one call. That call cannot be paced,
//! resumed or cancelled, and keeps obsolete files on disk while it runs.
//!
//! This module instead links each file into a scratch database whose manifest lists only that file.
//! Opening the scratch database read-only verifies the file's index, filter and properties, and a
//! scan verifies its data blocks. The scratch database has its own block cache, so every block is
//! read from the file.

use std::fs;
use std::io::{self, ErrorKind as IoKind};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use prost::encoding::encode_varint;
use rocksdb::{Cache, Options};

use super::blobs;
use super::engine::RocksEngine;
use super::families::Database;
use super::inline::InlineScan;
use super::options::table_format;
use crate::engine::EngineKind;
use crate::wal;

/// The names of the manifest and the table in the scratch database.
const MANIFEST: &str = "MANIFEST-000002";
const TABLE: &str = "000001.sst";
/// A sequence number above that of any write, so that the scan sees all entries.
const LAST_SEQUENCE: u64 = 1 << 55;
/// Size of the scratch database's block cache. Without a cache, RocksDB would not load the
/// partitions of a filter.
const CACHE_BYTES: usize = 1 << 20;
pub(super) const READAHEAD_BYTES: usize = 1 << 20;

/// An SST file or blob file of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The file's path.
    pub path: PathBuf,
    /// The file's size according to the engine's manifest.
    pub bytes: u64,
}

/// Why a table did not pass its verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The file is corrupt or missing. The message names it.
    #[error("{0}")]
    Damaged(String),
    /// The file could not be checked, for example because a permission is denied.
    #[error("{0}")]
    Failed(String),
}

impl RocksEngine {
    /// Returns the SST files and blob files that are in use.
    pub(crate) fn live_tables(&self) -> Result<Vec<Table>, VerifyError> {
        let db = &self.inner.db;
        let live = db.live_files();
        let live = live.map_err(|error| VerifyError::Failed(error.into_string()))?;
        let tables = live.into_iter().map(|file| Table {
            path: db.path().join(file.name.trim_start_matches('/')),
            bytes: file.size as u64,
        });
        Ok(tables.chain(self.inner.blob_files()).collect())
    }

    /// Reads a whole table, and checks its checksums. Returns success for a table that is no longer
    /// in use.
    pub(crate) fn verify_table(&self, table: &Table, scratch: &Path) -> Result<(), VerifyError> {
        let verified = if table.path.extension() == Some("blob".as_ref()) {
            self.verify_blobs(table)
        } else {
            check_size(table).and_then(|()| read_table(table, scratch))
        };
        let _ = fs::remove_dir_all(scratch);
        match verified {
            Err(_) if !self.live_tables()?.contains(table) => Ok(()),
            verified => verified,
        }
    }

    pub(super) fn verify_blobs(&self, file: &Table) -> Result<(), VerifyError> {
        check_size(file)?;
        evict(file);
        blobs::verify_file(&self.inner, file)
    }

    /// Records a missing or truncated blob file. RocksDB would notice only when a value is read.
    pub(super) fn check_blob_sizes(&self) {
        for file in self.inner.blob_files() {
            if let Err(VerifyError::Damaged(description)) = check_size(&file)
                && self.inner.blob_files().any(|live| live == file)
            {
                return self.inner.detector.damage.record(description);
            }
        }
    }
}

/// Returns whether a RocksDB error reports corrupt contents. The error's kind is not enough to
/// decide this: while RocksDB opens a database, it also reports I/O errors such as "permission
/// denied" as corruption.
pub(crate) fn reports_corruption(error: &str) -> bool {
    error.starts_with("Corruption") && !error.contains("IO error")
}

fn check_size(table: &Table) -> Result<(), VerifyError> {
    let (name, expected) = (table.path.display(), table.bytes);
    // If `CURRENT` is missing too, assume that the disk was unmounted, and do not report the
    // missing table as damage.
    let is_mounted = || table.path.with_file_name("CURRENT").exists();
    match fs::metadata(&table.path).map(|found| found.len()) {
        Ok(found) if found == expected => Ok(()),
        Ok(found) => Err(VerifyError::Damaged(format!(
            "{name} has {found} bytes instead of {expected}"
        ))),
        Err(error) if error.kind() == IoKind::NotFound && is_mounted() => {
            Err(VerifyError::Damaged(format!("{name} is missing")))
        }
        Err(error) => Err(VerifyError::Failed(format!("cannot read {name}: {error}"))),
    }
}

/// The page cache would hide damage on the disk. Tables are synced, so their pages can be evicted.
fn evict(table: &Table) {
    if let Ok(file) = fs::File::open(&table.path) {
        let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

fn read_table(table: &Table, scratch: &Path) -> Result<(), VerifyError> {
    write_scratch(table, scratch).map_err(|error| {
        VerifyError::Failed(format!("cannot write {}: {error}", scratch.display()))
    })?;
    evict(table);
    scan(scratch).map_err(|text| {
        let (name, link) = (table.path.display().to_string(), scratch.join(TABLE));
        // Whenever RocksDB cannot open a table, its error also says that the manifest may be
        // corrupt. Remove that misleading sentence.
        let text = text.split(" The file ").next().unwrap_or_default().trim();
        let text = text.replace(&link.display().to_string(), &name);
        let text = text.replace(char::is_control, " ");
        // A bad sector counts as damage here, just as in a normal read.
        let is_unreadable = text.contains("While pread") && text.contains("Input/output error");
        match is_unreadable || reports_corruption(&text) {
            true if text.contains(&name) => VerifyError::Damaged(text),
            true => VerifyError::Damaged(format!("{text} in {name}")),
            false => VerifyError::Failed(format!("cannot read {name}: {text}")),
        }
    })
}

fn scan(scratch: &Path) -> Result<(), String> {
    let mut format = table_format(EngineKind::Kv);
    format.set_block_cache(&Cache::new_lru_cache(CACHE_BYTES));
    // RocksDB reads a table's filter only if a filter is configured. The number of bits per key
    // does not matter.
    format.set_bloom_filter(10.0, false);
    let mut options = Options::default();
    options.set_block_based_table_factory(&format);
    options.set_max_file_opening_threads(1);
    // Without this option, the scan would seek past blocks that hold only old versions of a key,
    // and leave them unverified.
    options.set_max_sequential_skip_in_iterations(u64::MAX);
    let name = rocksdb::DEFAULT_COLUMN_FAMILY_NAME;
    let db = Database::open_cf_with_opts_for_read_only(
        &options,
        scratch,
        [(name, options.clone())],
        false,
    )?;
    let family = db.cf_handle(name).expect("the family was just opened");
    // The scratch database has no blob files. They are verified separately.
    let scan = InlineScan {
        readahead_bytes: READAHEAD_BYTES,
        ..InlineScan::ONCE
    };
    scan.run(&db, &family, (b"", None), &mut |_, _| {
        ControlFlow::Continue(())
    })
}

fn write_scratch(table: &Table, scratch: &Path) -> io::Result<()> {
    let _ = fs::remove_dir_all(scratch);
    fs::create_dir(scratch)?;
    std::os::unix::fs::symlink(std::path::absolute(&table.path)?, scratch.join(TABLE))?;
    fs::write(scratch.join(MANIFEST), manifest(table.bytes))?;
    fs::write(scratch.join("CURRENT"), format!("{MANIFEST}\n"))
}

/// Encodes a manifest that lists one table. The table is placed on level 0, because a scan reads a
/// level 0 table regardless of the key range that the manifest records for it.
fn manifest(table_bytes: u64) -> Vec<u8> {
    // The tags of RocksDB's `VersionEdit`.
    const LOG_NUMBER: u64 = 2;
    const NEXT_FILE: u64 = 3;
    const SEQUENCE: u64 = 4;
    const NEW_FILE: u64 = 7;
    /// The length and bytes of an internal key: an empty user key, the type tag of a put, and
    /// sequence number 0.
    const KEY: [u8; 9] = [8, 1, 0, 0, 0, 0, 0, 0, 0];
    let counters = [LOG_NUMBER, 0, NEXT_FILE, 3, SEQUENCE, LAST_SEQUENCE];
    let (level, number) = (0, 1);
    let mut edit = Vec::new();
    for value in [&counters[..], &[NEW_FILE, level, number, table_bytes]].concat() {
        encode_varint(value, &mut edit);
    }
    edit.extend([KEY, KEY].concat());
    wal::whole_record(&edit)
}

#[cfg(test)]
mod tests {
    use nix::sys::resource::{UsageWho, getrusage};
    use rocksdb::SstFileWriter;

    use super::*;
    use crate::batch::WriteBatch;
    use crate::engine::{Cf, Durability, Engine, ReadView};
    use crate::rocks::tests::{open, put};

    fn fill(engine: &RocksEngine, keys: u32) {
        for n in 0..keys {
            let value = format!("{:x}", u128::from(n + 2).wrapping_pow(99));
            let key = format!("key{n:05}");
            put(engine, Cf::Default, &key, &value, Durability::Unsynced);
        }
        engine.flush().unwrap();
    }

    #[test]
    fn intact_flushed_compacted_and_ingested_tables_pass_verification() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(&dir.path().join("kv")).unwrap();
        fill(&engine, 1000);
        engine.compact(Cf::Default).unwrap();
        let (ingested, format) = (dir.path().join("ingested"), Options::default());
        let mut writer = SstFileWriter::create(&format);
        writer.open(&ingested).unwrap();
        writer.put("key00001", "newer").unwrap();
        writer.finish().unwrap();
        assert!(engine.ingest(Cf::Default, &ingested, true).is_ok());
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Raft, "a", "b");
        batch.delete(Cf::Default, "key00002");
        engine.write(&batch, Durability::Unsynced).unwrap();
        engine.flush().unwrap();
        let tables = engine.live_tables().unwrap();
        assert!(tables.len() >= 4, "{tables:?}");
        let scratch = dir.path().join("scratch");
        for table in &tables {
            assert_eq!(engine.verify_table(table, &scratch), Ok(()));
        }
        assert!(!scratch.exists());
        assert!(tables.iter().all(|table| table.path.exists()));
    }

    #[test]
    fn verification_finds_harmful_bit_flips_even_in_cached_blocks() {
        /// The footer is not corrupted in this test, because it contains padding that is never
        /// read.
        const FOOTER_BYTES: usize = 53;
        let dir = tempfile::tempdir().unwrap();
        let engine = open(&dir.path().join("kv")).unwrap();
        fill(&engine, 1000);
        let read_all = |engine: &RocksEngine| {
            let get = |n| engine.get(Cf::Default, format!("key{n:05}").as_bytes());
            Vec::from_iter((0..1000).map(|n| get(n).unwrap().unwrap()))
        };
        let values = read_all(&engine);
        let tables = engine.live_tables().unwrap();
        let table = tables.iter().max_by_key(|table| table.bytes).unwrap();
        let intact = fs::read(&table.path).unwrap();
        // The index, the filter and the properties are small and lie at the end of the file, so
        // flip bits at shorter intervals there.
        let (meta, end) = (intact.len() - 3000, intact.len() - FOOTER_BYTES);
        let mut unnoticed = Vec::new();
        for at in (0..meta).step_by(1999).chain((meta..end).step_by(37)) {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            fs::write(&table.path, &bytes).unwrap();
            let found = engine.verify_table(table, &dir.path().join("scratch"));
            if found.is_ok() {
                unnoticed.push((at, bytes));
                continue;
            }
            let name = table.path.to_str().unwrap();
            assert!(
                matches!(&found, Err(VerifyError::Damaged(text))
                    if text.contains(name) && !text.contains("scratch")),
                "byte {at} of {end}: {found:?}"
            );
        }
        // Each table has a small index that lists the partitions of its bloom filter. Verification
        // misses a flipped bit in that index. This is harmless, because RocksDB then ignores the
        // filter.
        let places = Vec::from_iter(unnoticed.iter().map(|(at, _)| *at));
        assert!(places.len() <= 2, "bytes {places:?} of {end}");
        drop(engine);
        for (_, bytes) in unnoticed {
            fs::write(&table.path, bytes).unwrap();
            assert_eq!(read_all(&open(&dir.path().join("kv")).unwrap()), values);
        }
    }

    #[test]
    fn verification_reads_a_cached_table_from_the_disk() {
        // The temporary directory may be in memory.
        let binary = std::env::current_exe().unwrap();
        let dir = tempfile::tempdir_in(binary.parent().unwrap()).unwrap();
        let engine = open(&dir.path().join("kv")).unwrap();
        fill(&engine, 10_000);
        let tables = engine.live_tables().unwrap();
        let table = tables.iter().max_by_key(|table| table.bytes).unwrap();
        fs::read(&table.path).unwrap();
        let read_bytes = || {
            let usage = getrusage(UsageWho::RUSAGE_SELF).unwrap();
            usage.block_reads() as u64 * 512
        };
        let before = read_bytes();
        assert_eq!(
            engine.verify_table(table, &dir.path().join("scratch")),
            Ok(())
        );
        let read = read_bytes() - before;
        assert!(read >= table.bytes / 2, "read {read} bytes of {table:?}");
    }

    #[test]
    fn missing_table_counts_as_damage_unless_a_compaction_has_deleted_it() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(&dir.path().join("kv")).unwrap();
        let verify = |table| engine.verify_table(table, &dir.path().join("scratch"));
        let largest =
            || (engine.live_tables().unwrap().into_iter()).max_by_key(|table| table.bytes);
        fill(&engine, 100);
        let compacted = largest().unwrap();
        fill(&engine, 100);
        engine.compact(Cf::Default).unwrap();
        // RocksDB deletes the file in the background, so the file may already be gone.
        let _ = fs::remove_file(&compacted.path);
        assert_eq!(verify(&compacted), Ok(()));

        let live = largest().unwrap();
        let unwritable = engine.verify_table(&live, &dir.path().join("no/scratch"));
        assert!(matches!(unwritable, Err(VerifyError::Failed(_))));
        fs::write(&live.path, "short").unwrap();
        assert!(matches!(verify(&live), Err(VerifyError::Damaged(_))));
        fs::remove_file(&live.path).unwrap();
        let missing = format!("{} is missing", live.path.display());
        assert_eq!(verify(&live), Err(VerifyError::Damaged(missing)));
        fs::remove_file(live.path.with_file_name("CURRENT")).unwrap();
        assert!(matches!(verify(&live), Err(VerifyError::Failed(_))));
    }
}
