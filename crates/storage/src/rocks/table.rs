//! Writes and ingests the SST files of region snapshots.
//!
//! Tables are written with a bloom filter, because an ingested table may never be compacted. The
//! filter is partitioned, so the writer keeps ten bits per key in memory instead of eight bytes.
//!
//! To ingest a table, this module creates a hard link to it and lets RocksDB move that link. The
//! snapshot thus keeps its own file. If the file system has no hard links, the table is copied.
//! RocksDB stores an ingested table's sequence number in the manifest and does not modify the
//! table, so the snapshot's checksum of the file stays valid.

use std::fs;
use std::mem::ManuallyDrop;
use std::path::Path;

use rocksdb::{DBCompressionType, ErrorKind, IngestExternalFileOptions, Options, SstFileWriter};

use super::corruption::is_damage;
use super::engine::RocksEngine;
use super::options::{BLOOM_BITS, table_format};
use crate::engine::{Cf, EngineError, EngineKind};
use crate::snapshot::{DiskFiles, FileStore, INGEST_SUFFIX, SnapshotEngine};
use crate::snapshot::{SnapshotError, TableWriter};

/// Writes one SST file.
pub struct SnapshotTable {
    /// The writer is dropped manually, because it must be dropped before the options.
    writer: ManuallyDrop<SstFileWriter<'static>>,
    _options: Box<Options>,
    files: DiskFiles,
    name: String,
}

impl SnapshotTable {
    fn create(files: &DiskFiles, name: &str, cf: Cf) -> Result<Self, SnapshotError> {
        let mut format = table_format(EngineKind::Kv);
        format.set_bloom_filter(BLOOM_BITS, false);
        format.set_partition_filters(true);
        // Otherwise the filter's size, and thus the snapshot's ID, would depend on the allocator.
        format.set_optimize_filters_for_memory(false);
        let mut options = Box::new(Options::default());
        options.set_block_based_table_factory(&format);
        options.set_compression_type(DBCompressionType::Lz4);
        super::version_filter::configure(cf, &mut options);
        let writer = SstFileWriter::create(&options);
        // SAFETY: the writer borrows the options, which have a stable address in their box and are
        // dropped after the writer.
        let writer =
            unsafe { std::mem::transmute::<SstFileWriter<'_>, SstFileWriter<'static>>(writer) };
        let table = Self {
            writer: ManuallyDrop::new(writer),
            _options: options,
            files: files.clone(),
            name: name.to_owned(),
        };
        let opened = table.writer.open(files.path(name));
        opened.map_err(|error| table.error("create", error))?;
        Ok(table)
    }

    fn error(&self, action: &'static str, error: rocksdb::Error) -> SnapshotError {
        let (path, detail) = (self.files.display(&self.name), error.into_string());
        // RocksDB exposes the operating system's error message, but not its error code.
        if detail.contains("No space left") || detail.contains("quota exceeded") {
            return SnapshotError::DiskFull { path, detail };
        }
        SnapshotError::File {
            path,
            action,
            detail,
        }
    }
}

impl Drop for SnapshotTable {
    fn drop(&mut self) {
        // SAFETY: the writer is dropped only here and is not used again. The options outlive it.
        unsafe { ManuallyDrop::drop(&mut self.writer) }
    }
}

impl TableWriter for SnapshotTable {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        let put = self.writer.put(key, value);
        put.map_err(|error| self.error("write", error))
    }

    fn finish(mut self) -> Result<(), SnapshotError> {
        let finished = self.writer.finish();
        finished.map_err(|error| self.error("finish", error))
    }
}

/// Why a table was not ingested.
pub(super) enum IngestError {
    /// The file is corrupt or is not a table. Nothing was changed.
    Table(String),
    /// The engine failed.
    Engine(EngineError),
}

impl From<EngineError> for IngestError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error)
    }
}

impl RocksEngine {
    /// Ingests an SST file by moving or copying it. Its contents are durable when this returns, and
    /// its keys override earlier writes.
    pub(super) fn ingest(&self, cf: Cf, path: &Path, by_move: bool) -> Result<(), IngestError> {
        self.inner.check_writable()?;
        let handle = self.inner.existing_or_new(cf)?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(by_move);
        let _hold = self.inner.hold();
        let _writer = self.inner.empty_ranges.begin_ingest(cf);
        let ingested = self
            .inner
            .db
            .ingest_external_file_cf_opts(handle, &options, vec![path]);
        ingested.map_err(|error| match error.kind() {
            // One of the engine's existing tables is damaged. RocksDB reads the tables that may
            // overlap the new file before it changes anything. Nothing has been written yet, so
            // treat this as a read error.
            _ if is_damage(error.as_ref())
                && self.inner.table_named_in(error.as_ref()).is_some() =>
            {
                IngestError::Engine(self.inner.read_error(error))
            }
            // The new table is corrupt and was not ingested. RocksDB reports the same error if the
            // flush before an ingestion finds corruption, so the message names both causes.
            ErrorKind::Corruption => IngestError::Table(format!(
                "{} (in the table, or in the data that was flushed before it)",
                error.into_string()
            )),
            ErrorKind::InvalidArgument | ErrorKind::NotSupported => {
                IngestError::Table(error.into_string())
            }
            _ => IngestError::Engine(self.inner.fail(error)),
        })
    }
}

impl SnapshotEngine for RocksEngine {
    type Files = DiskFiles;
    type Writer = SnapshotTable;

    fn table_writer(files: &DiskFiles, name: &str, cf: Cf) -> Result<Self::Writer, SnapshotError> {
        SnapshotTable::create(files, name, cf)
    }

    fn ingest_table(&self, files: &DiskFiles, name: &str, cf: Cf) -> Result<(), SnapshotError> {
        let link = format!("{name}{INGEST_SUFFIX}");
        // A link may be left over from an installation that a crash interrupted.
        files.remove(&link)?;
        let linked = fs::hard_link(files.path(name), files.path(&link)).is_ok();
        let ingested = if linked {
            self.ingest(cf, &files.path(&link), true)
        } else {
            self.ingest(cf, &files.path(name), false)
        };
        self.trim_level0();
        ingested.map_err(|error| match error {
            IngestError::Engine(error) => error.into(),
            IngestError::Table(detail) => SnapshotError::Table {
                path: files.display(name),
                detail,
            },
        })
    }
}
