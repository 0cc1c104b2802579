//! Writes and ingests the SST files of region snapshots.
//!
//! Tables are written without a bloom filter, because the filter builder would keep eight bytes per
//! key in memory until the table is finished. Compaction adds the filter later.
//!
//! To ingest a table, this module creates a hard link to it and lets RocksDB move that link. The
//! snapshot thus keeps its own file. If the file system has no hard links, the table is copied.
//! RocksDB stores an ingested table's sequence number in the manifest and does not modify the
//! table, so the snapshot's checksum of the file stays valid.

use std::fs;
use std::mem::ManuallyDrop;

use rocksdb::{DBCompressionType, Options, SstFileWriter};

use super::engine::{IngestError, RocksEngine};
use super::options::table_format;
use crate::engine::{Cf, EngineKind};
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
    fn create(files: &DiskFiles, name: &str) -> Result<Self, SnapshotError> {
        let mut options = Box::new(Options::default());
        options.set_block_based_table_factory(&table_format(EngineKind::Kv));
        options.set_compression_type(DBCompressionType::Lz4);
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

impl SnapshotEngine for RocksEngine {
    type Files = DiskFiles;
    type Writer = SnapshotTable;

    fn table_writer(files: &DiskFiles, name: &str) -> Result<Self::Writer, SnapshotError> {
        SnapshotTable::create(files, name)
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
        ingested.map_err(|error| match error {
            IngestError::Engine(error) => error.into(),
            IngestError::Table(detail) => SnapshotError::Table {
                path: files.display(name),
                detail,
            },
        })
    }
}
