//! The file system interface for snapshot files.
//!
//! The directory is flat, and files are append-only. [`DiskFiles`](super::DiskFiles) is a directory
//! on disk. [`MemFiles`](super::MemFiles) is the simulator's in-memory directory, and loses
//! unsynced data in a crash.
//!
//! Invariants
//! * A file's contents are durable once [`FileStore::sync`] has returned for it. Creations, renames
//!   and removals are durable once [`FileStore::sync_dir`] has returned.
//! * A small record is replaced atomically ([`write_record`]): a crash leaves the old or the new
//!   version.

use bytes::Bytes;
use crc32fast::Hasher;
use prost::Message;
use strata_proto::stratapb::SnapshotForm;

use super::error::SnapshotError;
use super::reference::CHUNK_BYTES;
use crate::record::{self, RecordKind};

/// File name suffix of a record that is being written.
pub(super) const NEW_SUFFIX: &str = ".new";
/// Maximum size of a record.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// A file's identity, length and modification time, used to detect changes. If two stamps of a file
/// are equal, the file was not written between the times when they were taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    /// The file's inode number.
    pub number: u64,
    /// The file's length in bytes.
    pub length: u64,
    /// The modification time, in Unix nanoseconds.
    pub written_ns: i128,
}

/// A flat directory of files. Clones are handles to the same directory.
pub trait FileStore: Clone + Send + Sync + 'static {
    /// The format of the tables in this store.
    const FORM: SnapshotForm;
    /// File name suffix of the tables, including the dot.
    const SUFFIX: &'static str;

    /// Creates an empty file, replacing any existing file with that name.
    ///
    /// # Errors
    /// `DiskFull`, `File`.
    fn create(&self, name: &str) -> Result<(), SnapshotError>;

    /// Keeps a table that is about to be written in memory, so that it takes no disk space. It can
    /// be read, renamed and removed like any file, and is lost when the process exits.
    ///
    /// # Errors
    /// `File`.
    fn keep_in_memory(&self, name: &str) -> Result<(), SnapshotError>;

    /// Returns the total size of the files that are kept in memory.
    fn memory_bytes(&self) -> u64;

    /// Returns the free space on the directory's disk, or `u64::MAX` if it is unknown.
    fn free_bytes(&self) -> u64;

    /// Appends to a file whose length is `offset`.
    ///
    /// # Errors
    /// `FileLength` if the file has a different length. After `DiskFull` or `File`, the file is
    /// truncated back to `offset` if possible.
    fn append(&self, name: &str, offset: u64, data: &[u8]) -> Result<(), SnapshotError>;

    /// Hints that a range of a file is synced and will not be read soon, so the range can be
    /// evicted from the page cache. The call has no other effect, and never fails.
    fn forget(&self, _name: &str, _offset: u64, _length: u64) {}

    /// Returns a file's stamp, or `None` if the store does not support stamps.
    ///
    /// # Errors
    /// `File`.
    fn stamp(&self, _name: &str) -> Result<Option<FileStamp>, SnapshotError> {
        Ok(None)
    }

    /// Truncates a file to `length` bytes. A shorter file is left unchanged.
    ///
    /// # Errors
    /// `File`.
    fn truncate(&self, name: &str, length: u64) -> Result<(), SnapshotError>;

    /// Reads exactly `length` bytes at `offset`.
    ///
    /// # Errors
    /// `FileLength` if the file is too short, or `File`.
    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, SnapshotError>;

    /// Like [`FileStore::read`], for data that will not be read again soon and need not be cached.
    ///
    /// # Errors
    /// The same as `read`.
    fn read_once(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
        self.read(name, offset, length)
    }

    /// Adds the `length` bytes at `offset` to a checksum.
    ///
    /// # Errors
    /// The same as `read`.
    fn sum(
        &self,
        name: &str,
        offset: u64,
        length: u64,
        hasher: &mut Hasher,
    ) -> Result<(), SnapshotError> {
        let end = offset.saturating_add(length);
        let mut at = offset;
        while at < end {
            let bytes = (end - at).min(CHUNK_BYTES as u64);
            hasher.update(&self.read(name, at, bytes as usize)?);
            at += bytes;
        }
        Ok(())
    }

    /// Returns a file's length, or `None` if it does not exist.
    ///
    /// # Errors
    /// `File`.
    fn length(&self, name: &str) -> Result<Option<u64>, SnapshotError>;

    /// Blocks until the file's contents are durable.
    ///
    /// # Errors
    /// `SyncFailed`, which is fatal; `File` if there is no such file.
    fn sync(&self, name: &str) -> Result<(), SnapshotError>;

    /// Blocks until all creations, renames and removals are durable.
    ///
    /// # Errors
    /// `SyncFailed`, which is fatal.
    fn sync_dir(&self) -> Result<(), SnapshotError>;

    /// Renames a file, replacing any existing file with the new name.
    ///
    /// # Errors
    /// `File`.
    fn rename(&self, from: &str, to: &str) -> Result<(), SnapshotError>;

    /// Removes a file if it exists.
    ///
    /// # Errors
    /// `File`.
    fn remove(&self, name: &str) -> Result<(), SnapshotError>;

    /// Returns the names and lengths of all files, sorted by name.
    ///
    /// # Errors
    /// `File`.
    fn list(&self) -> Result<Vec<(String, u64)>, SnapshotError>;

    /// Returns the path of a file, for messages.
    fn display(&self, name: &str) -> String;
}

/// Replaces a record atomically. It is durable when this returns.
pub(super) fn write_record<F: FileStore>(
    files: &F,
    name: &str,
    message: &impl Message,
) -> Result<(), SnapshotError> {
    let new = format!("{name}{NEW_SUFFIX}");
    files.create(&new)?;
    files.append(&new, 0, &record::encode(name.as_bytes(), message))?;
    files.sync(&new)?;
    files.rename(&new, name)?;
    files.sync_dir()
}

/// Reads a record. Returns `None` if it is missing or corrupt.
pub(super) fn read_record<F: FileStore, M: Message + Default>(
    files: &F,
    kind: RecordKind,
    name: &str,
) -> Result<Option<M>, SnapshotError> {
    let Some(length) = files.length(name)? else {
        return Ok(None);
    };
    // Read at most `RECORD_BYTES_MAX` bytes, because a larger file cannot be a valid record. Such a
    // file is read only in part, so its checksum does not match.
    let stored = files.read(name, 0, length.min(RECORD_BYTES_MAX) as usize)?;
    Ok(record::decode(kind, name.as_bytes(), &stored).ok())
}
