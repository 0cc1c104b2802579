//! A reference to a complete snapshot, through which senders read chunks and installers verify
//! files.

use std::sync::Arc;

use crc32fast::Hasher;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{SnapshotChunk, SnapshotMeta};

use super::content::Content;
use super::error::SnapshotError;
use super::files::FileStore;
use super::manager::SnapshotManager;
use super::meta::{contents, region_of, total_bytes};
use super::name::{Role, SnapshotKey};

/// Maximum size of a chunk, and of each read.
pub const CHUNK_BYTES: usize = 1 << 20;

/// Keeps a complete snapshot's files from being removed. Each clone counts as a separate use.
#[derive(Clone)]
pub struct SnapshotRef<F: FileStore> {
    manager: SnapshotManager<F>,
    key: SnapshotKey,
    meta: Arc<SnapshotMeta>,
}

impl<F: FileStore> SnapshotRef<F> {
    /// Creates a reference. The manager counts it as a use for as long as it shares `meta`.
    pub(super) fn new(
        manager: SnapshotManager<F>,
        key: SnapshotKey,
        meta: Arc<SnapshotMeta>,
    ) -> Self {
        Self { manager, key, meta }
    }

    /// Returns the snapshot's key on this node.
    #[must_use]
    pub fn key(&self) -> &SnapshotKey {
        &self.key
    }

    /// Returns the snapshot's metadata.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the region as of the snapshot's index.
    #[must_use]
    pub fn region(&self) -> &Region {
        region_of(&self.meta)
    }

    /// Returns the total size of the snapshot's files.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        total_bytes(&self.meta)
    }

    /// Returns a one-line, human-readable description of the files' paths.
    #[must_use]
    pub fn display_path(&self) -> String {
        let names = self.key.display(&self.meta, F::SUFFIX);
        self.manager.files().display(&names)
    }

    /// Reads the chunk at `offset` of file number `file`. The chunk has [`CHUNK_BYTES`] bytes, or
    /// fewer at the end of the file.
    ///
    /// # Errors
    /// `UnknownFile`, `File`, `FileLength`, or `BeyondEnd` if `offset` is at or after the end of
    /// the file.
    pub fn read_chunk(&self, file: u32, offset: u64) -> Result<SnapshotChunk, SnapshotError> {
        self.read_chunk_limited(file, offset, CHUNK_BYTES)
    }

    /// Like [`SnapshotRef::read_chunk`], but reads at most `bytes_max` bytes, clamped to between 1
    /// and [`CHUNK_BYTES`].
    ///
    /// # Errors
    /// The same as `read_chunk`.
    pub fn read_chunk_limited(
        &self,
        file: u32,
        offset: u64,
        bytes_max: usize,
    ) -> Result<SnapshotChunk, SnapshotError> {
        let file_meta = self.meta.files.get(file as usize);
        let length = file_meta.map(|file_meta| file_meta.length);
        let length = length.ok_or_else(|| unknown_file(&self.meta, file))?;
        if offset >= length {
            return Err(SnapshotError::BeyondEnd {
                file,
                end: offset,
                length,
            });
        }
        let bytes_max = bytes_max.clamp(1, CHUNK_BYTES) as u64;
        let bytes = (length - offset).min(bytes_max) as usize;
        let name = &self.tables()[file as usize].1;
        let data = self.manager.files().read_once(name, offset, bytes)?;
        Ok(SnapshotChunk {
            id: self.key.id,
            file,
            offset,
            crc32: crc32fast::hash(&data),
            data,
        })
    }

    /// Reads all of file number `file` and verifies it against the metadata.
    ///
    /// # Errors
    /// `FileLength`, `FileChecksum`, `File`; `UnknownFile`.
    pub fn verify_file(&self, file: u32) -> Result<(), SnapshotError> {
        let tables = self.tables();
        let (_, name) = tables
            .get(file as usize)
            .ok_or_else(|| unknown_file(&self.meta, file))?;
        let file_meta = &self.meta.files[file as usize];
        // Planted fault: skip verifying the file against its metadata.
        if planted!(ResumeOntoForeignParts) {
            return Ok(());
        }
        let files = self.files();
        check_length(files, name, file_meta.length)?;
        let hasher = checksum(files, name, file_meta.length)?;
        check_sum(files, name, &hasher, file_meta.crc32)
    }

    /// Like [`SnapshotRef::verify_file`], but skips a file that was verified when it was received
    /// and has not been written since.
    ///
    /// # Errors
    /// The same as `verify_file`.
    pub fn verify_changed_file(&self, file: u32) -> Result<(), SnapshotError> {
        let recorded = self.manager.stamp_of(&self.key, file);
        if let (Some(_), Some((_, name))) = (recorded, self.tables().get(file as usize))
            && self.manager.files().stamp(name)? == recorded
        {
            return Ok(());
        }
        self.verify_file(file)
    }

    /// Returns the content kind and name of each file, in order.
    pub(super) fn tables(&self) -> Vec<(Content, String)> {
        let name = |content| self.key.name(Role::Table(content), F::SUFFIX);
        contents(&self.meta).map(|c| (c, name(c))).collect()
    }

    pub(super) fn files(&self) -> &F {
        self.manager.files()
    }
}

pub(super) fn unknown_file(meta: &SnapshotMeta, file: u32) -> SnapshotError {
    SnapshotError::UnknownFile {
        id: meta.id,
        file,
        files: meta.files.len(),
    }
}

/// Computes the checksum of the first `length` bytes of a file, reading it in chunks.
pub(super) fn checksum<F: FileStore>(
    files: &F,
    name: &str,
    length: u64,
) -> Result<Hasher, SnapshotError> {
    let mut hasher = Hasher::new();
    let mut offset = 0;
    while offset < length {
        let bytes = (length - offset).min(CHUNK_BYTES as u64) as usize;
        hasher.update(&files.read_once(name, offset, bytes)?);
        offset += bytes as u64;
    }
    Ok(hasher)
}

/// Checks that a file has the expected length.
pub(super) fn check_length<F: FileStore>(
    files: &F,
    name: &str,
    expected: u64,
) -> Result<(), SnapshotError> {
    let found = files.length(name)?.unwrap_or(0);
    if found == expected {
        return Ok(());
    }
    Err(SnapshotError::FileLength {
        path: files.display(name),
        found,
        expected,
    })
}

/// Checks that a file's computed checksum is the expected one.
pub(super) fn check_sum<F: FileStore>(
    files: &F,
    name: &str,
    hasher: &Hasher,
    expected: u32,
) -> Result<(), SnapshotError> {
    let found = hasher.clone().finalize();
    if found == expected {
        return Ok(());
    }
    Err(SnapshotError::FileChecksum {
        path: files.display(name),
        found,
        expected,
    })
}

impl<F: FileStore> std::fmt::Debug for SnapshotRef<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.display_path())
    }
}
