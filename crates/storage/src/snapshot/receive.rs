//! Receives a snapshot in chunks, and resumes from the synced data after a restart.
//!
//! 1. Offer: the metadata is persisted, and the partial files (*parts*) are created or reopened.
//!    The response reports how much of each file is synced (rule `same-snapshot`).
//! 2. Chunk: each chunk is appended to its part if it is intact, belongs to this snapshot and
//!    starts where the part ends.
//! 3. Sync: every [`SYNC_BYTES`], the parts are synced and their new data is read back for the
//!    checksum. Then the progress record is synced.
//! 4. Finish: all parts are synced, read back and verified against the metadata. They are then
//!    renamed to their final names. Finally the complete snapshot's metadata is written, and the
//!    directory is synced.
//!
//! Invariants
//! * The progress record never claims more bytes than are synced in the parts.
//! * A refused chunk changes nothing, and the receiver still accepts the correct one.
//! * After a restart, each part is truncated to its recorded progress. The part is kept only if it
//!   matches the recorded checksum. Otherwise it is received again from the start.
//!
//! A part's length cannot replace the progress record, because after a power failure a file may end
//! in unsynced zeros. Checksums for each chunk in the metadata were rejected: they grow with the
//! snapshot, and require identical chunk boundaries on every attempt.

use std::sync::Arc;

use crc32fast::Hasher;
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    SnapshotChunk, SnapshotFile, SnapshotMeta, SnapshotPart, SnapshotProgress,
};

use super::error::SnapshotError;
use super::files::{FileStamp, FileStore, read_record, write_record};
use super::manager::PartialGuard;
use super::meta::contents;
use super::name::{Role, SnapshotKey};
use super::reference::{CHUNK_BYTES, SnapshotRef, check_length, check_sum, checksum, unknown_file};
use crate::record::RecordKind;

/// Bytes received between two syncs. After a restart, up to this much must be sent again.
pub const SYNC_BYTES: u64 = 16 << 20;

/// The response to a snapshot offer.
pub enum Offered<F: FileStore> {
    /// The snapshot must be sent, starting at [`Receiver::progress`].
    Receive(Receiver<F>),
    /// The snapshot has already been received completely.
    Complete(SnapshotRef<F>),
}

/// One file of a snapshot that is being received.
struct Part {
    name: String,
    held: u64,
    /// Checksum of the synced bytes, computed by reading them back from the file.
    hasher: Hasher,
    /// Length and checksum of the synced prefix. Invariant: `synced.synced <= held`.
    synced: SnapshotPart,
}

/// Receives one snapshot. If a receiver is dropped, a later receiver can resume from the synced
/// data.
pub struct Receiver<F: FileStore> {
    guard: PartialGuard<F>,
    meta: Arc<SnapshotMeta>,
    parts: Vec<Part>,
    /// Bytes accepted since the last sync.
    unsynced: u64,
}

impl<F: FileStore> Receiver<F> {
    /// Records a new snapshot offer, and creates an empty file (a part) for each table. If the same
    /// offer was recorded before, reopens the existing parts instead.
    pub(super) fn open(
        guard: PartialGuard<F>,
        meta: Arc<SnapshotMeta>,
    ) -> Result<Self, SnapshotError> {
        let files = guard.manager.files();
        let recorded = read_progress(files, &guard.key, &meta)?;
        if recorded.is_none() {
            // Write the offer record before creating the parts, so that the next startup can tell
            // which snapshot the parts belong to.
            write_record(files, &guard.key.name(Role::Offer, F::SUFFIX), &*meta)?;
        }
        let mut recorded = recorded.unwrap_or_default().into_iter();
        let mut parts = Vec::new();
        for content in contents(&meta) {
            let name = guard.key.name(Role::Part(content), F::SUFFIX);
            let synced = recorded.next().unwrap_or_default();
            parts.push(open_part(files, name, synced)?);
        }
        let mut receiver = Self {
            guard,
            meta,
            parts,
            unsynced: 0,
        };
        receiver.sync()?;
        Ok(receiver)
    }

    /// Returns the snapshot's metadata.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns how much of each file is synced and would survive a crash. The sender resumes from
    /// there.
    #[must_use]
    pub fn progress(&self) -> SnapshotProgress {
        SnapshotProgress {
            id: self.meta.id,
            parts: self.parts.iter().map(|part| part.synced).collect(),
        }
    }

    /// Returns the total bytes received, whether or not they are synced.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.held).sum()
    }

    /// Returns whether every file has reached its full length.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let mut both = self.parts.iter().zip(&self.meta.files);
        both.all(|(part, file)| part.held == file.length)
    }

    /// Validates a chunk and appends it to its part.
    ///
    /// # Errors
    /// `ForeignId`, `UnknownFile`, `ChunkSize`, `Gap`, `Overlap`, `BeyondEnd` or `ChunkChecksum` if
    /// the chunk is refused, which changes nothing. `DiskFull` or `File` if it could not be stored.
    /// `SyncFailed` is fatal.
    pub fn accept(&mut self, chunk: &SnapshotChunk) -> Result<(), SnapshotError> {
        self.check(chunk)?;
        let part = &mut self.parts[chunk.file as usize];
        let files = self.guard.manager.files();
        files.append(&part.name, part.held, &chunk.data)?;
        part.held += chunk.data.len() as u64;
        self.unsynced += chunk.data.len() as u64;
        if self.unsynced >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    fn check(&self, chunk: &SnapshotChunk) -> Result<(), SnapshotError> {
        let (file, offset, bytes) = (chunk.file, chunk.offset, chunk.data.len());
        if chunk.id != self.meta.id {
            return Err(SnapshotError::ForeignId {
                expected: self.meta.id,
                found: chunk.id,
            });
        }
        let position = file as usize;
        let (Some(part), Some(file_meta)) =
            (self.parts.get(position), self.meta.files.get(position))
        else {
            return Err(unknown_file(&self.meta, file));
        };
        if bytes == 0 || bytes > CHUNK_BYTES {
            return Err(SnapshotError::ChunkSize { file, bytes });
        }
        let (end, length) = (offset.saturating_add(bytes as u64), file_meta.length);
        if end > length {
            return Err(SnapshotError::BeyondEnd { file, end, length });
        }
        let (expected, found) = (part.held, offset);
        if found > expected {
            return Err(SnapshotError::Gap {
                file,
                expected,
                found,
            });
        }
        if found < expected {
            return Err(SnapshotError::Overlap {
                file,
                expected,
                found,
            });
        }
        let (found, expected) = (crc32fast::hash(&chunk.data), chunk.crc32);
        if found != expected {
            return Err(SnapshotError::ChunkChecksum {
                file,
                offset,
                found,
                expected,
            });
        }
        Ok(())
    }

    /// Syncs the received data and reads it back, then syncs the progress record.
    ///
    /// # Errors
    /// `SyncFailed`, which is fatal; `DiskFull`, `File`; `FileLength` if a part became shorter.
    pub fn sync(&mut self) -> Result<(), SnapshotError> {
        let files = self.guard.manager.files();
        let mut progress = SnapshotProgress {
            id: self.meta.id,
            parts: Vec::new(),
        };
        let mut hashers = Vec::new();
        for part in &self.parts {
            if part.held != part.synced.synced {
                files.sync(&part.name)?;
            }
            let hasher = read_back(files, part)?;
            progress.parts.push(SnapshotPart {
                synced: part.held,
                crc32: hasher.clone().finalize(),
            });
            hashers.push(hasher);
        }
        let name = self.guard.key.name(Role::Progress, F::SUFFIX);
        write_record(files, &name, &progress)?;
        for (part, (synced, hasher)) in self
            .parts
            .iter_mut()
            .zip(progress.parts.into_iter().zip(hashers))
        {
            (part.synced, part.hasher) = (synced, hasher);
        }
        self.unsynced = 0;
        Ok(())
    }

    /// Verifies all parts and durably turns them into a complete snapshot.
    ///
    /// # Errors
    /// * `Incomplete`: the received data is synced, and another offer of this snapshot resumes it.
    /// * `FileChecksum`, `FileLength`: after the next offer, the corrupt file is received again
    ///   from the start, and the other files are kept.
    /// * `DiskFull`, `File`: the state is the same as after a crash.
    /// * `SyncFailed`, which is fatal.
    pub fn finish(mut self) -> Result<SnapshotRef<F>, SnapshotError> {
        if self.unsynced > 0 {
            self.sync()?;
        }
        for (file, (part, file_meta)) in (0..).zip(self.parts.iter().zip(&self.meta.files)) {
            if part.held != file_meta.length {
                return Err(SnapshotError::Incomplete {
                    file,
                    held: part.held,
                    length: file_meta.length,
                });
            }
        }
        let stamps = self.verify_parts()?;
        let manager = self.guard.manager.clone();
        let (files, key) = (manager.files(), self.guard.key);
        for (content, part) in contents(&self.meta).zip(&self.parts) {
            files.rename(&part.name, &key.name(Role::Table(content), F::SUFFIX))?;
        }
        // Sync the renames before writing the metadata file. If startup finds the metadata file, it
        // assumes that all tables exist.
        files.sync_dir()?;
        write_record(files, &key.name(Role::Meta, F::SUFFIX), &*self.meta)?;
        for role in [Role::Offer, Role::Progress] {
            files.remove(&key.name(role, F::SUFFIX))?;
        }
        let complete = manager.complete(key, &self.meta);
        manager.note_read_back(&key, stamps);
        Ok(complete)
    }

    /// Compares the checksum of each received file with the metadata, and empties any corrupt file
    /// so that it is sent again. Returns the stamp of each file.
    fn verify_parts(&mut self) -> Result<Vec<Option<FileStamp>>, SnapshotError> {
        let files = self.guard.manager.files();
        let (mut stamps, mut first_error) = (Vec::new(), None);
        for (part, file) in self.parts.iter_mut().zip(&self.meta.files) {
            match check_part(files, part, file) {
                Ok(()) => stamps.push(files.stamp(&part.name)?),
                Err(
                    cause @ (SnapshotError::FileChecksum { .. } | SnapshotError::FileLength { .. }),
                ) => {
                    *part = open_part(files, part.name.clone(), SnapshotPart::default())?;
                    first_error.get_or_insert(cause);
                }
                Err(error) => return Err(error),
            }
        }
        match first_error {
            None => Ok(stamps),
            Some(cause) => {
                self.sync()?;
                Err(cause)
            }
        }
    }
}

/// Reads back the data that was appended to `part` since it was last synced. Returns the checksum
/// of the whole part.
fn read_back<F: FileStore>(files: &F, part: &Part) -> Result<Hasher, SnapshotError> {
    let mut hasher = part.hasher.clone();
    let begin = part.synced.synced;
    assert!(
        begin <= part.held,
        "{}: {begin} bytes are synced, {} are held",
        part.name,
        part.held
    );
    files.sum(&part.name, begin, part.held - begin, &mut hasher)?;
    if part.held > begin {
        files.forget(&part.name, begin, part.held - begin);
    }
    Ok(hasher)
}

/// Verifies a fully synced part against its metadata.
fn check_part<F: FileStore>(
    files: &F,
    part: &Part,
    file_meta: &SnapshotFile,
) -> Result<(), SnapshotError> {
    // Planted fault: skip verifying the file against its metadata.
    if planted!(ResumeOntoForeignParts) {
        return Ok(());
    }
    check_length(files, &part.name, file_meta.length)?;
    check_sum(files, &part.name, &part.hasher, file_meta.crc32)
}

/// Returns the recorded progress for this offer, or `None` if there is no usable record.
fn read_progress<F: FileStore>(
    files: &F,
    key: &SnapshotKey,
    meta: &SnapshotMeta,
) -> Result<Option<Vec<SnapshotPart>>, SnapshotError> {
    let name = key.name(Role::Progress, F::SUFFIX);
    let recorded: Option<SnapshotProgress> =
        read_record(files, RecordKind::SnapshotProgress, &name)?;
    let parts = recorded
        .filter(|found| found.id == meta.id)
        .map(|found| found.parts);
    Ok(parts.filter(|parts| parts.len() == meta.files.len()))
}

/// Opens a partly received file, and truncates it to the synced length in the progress record. If
/// the file does not match that record, the file is emptied instead.
fn open_part<F: FileStore>(
    files: &F,
    name: String,
    recorded: SnapshotPart,
) -> Result<Part, SnapshotError> {
    let here = files.length(&name)?.unwrap_or(0);
    if recorded.synced > 0 && here >= recorded.synced {
        let hasher = checksum(files, &name, recorded.synced)?;
        if hasher.clone().finalize() == recorded.crc32 {
            files.truncate(&name, recorded.synced)?;
            return Ok(Part {
                name,
                held: recorded.synced,
                hasher,
                synced: recorded,
            });
        }
    }
    files.create(&name)?;
    Ok(Part {
        name,
        held: 0,
        hasher: Hasher::new(),
        synced: SnapshotPart::default(),
    })
}
