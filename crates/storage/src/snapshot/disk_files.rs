//! Snapshot files on disk, in RocksDB's SST format.
//!
//! These files use little of the page cache. Writeback of appended data starts immediately, and the
//! data is evicted when the caller no longer needs it ([`FileStore::forget`]). Files that are read
//! only once bypass the cache ([`direct`]).
//!
//! A file that is kept in memory is an anonymous file (`memfd_create`). RocksDB writes tables only
//! to paths, so such a file is reached through `/proc/self/fd`.
//!
//! Tables are ingested through hard links, where the file system supports them. Copying writes a
//! large region twice, and moving removes a file that a repeated installation needs.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use crc32fast::Hasher;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, pread};
use strata_proto::stratapb::SnapshotForm;

use super::direct;
use super::error::SnapshotError;
use super::files::{FileStamp, FileStore};

/// The directory in which Linux gives each open file a path. RocksDB needs such a path to write a
/// snapshot file that exists only in memory.
const DESCRIPTORS_DIR: &str = "/proc/self/fd";
/// Size of each read for a checksum, small enough to stay in the CPU cache.
const SUM_BYTES: usize = 128 << 10;

/// A directory of snapshot files. Clones are handles to the same directory.
#[derive(Clone, Debug)]
pub struct DiskFiles {
    dir: Arc<Path>,
    /// The files that are kept in memory, by name. Closing one frees its memory.
    in_memory: Arc<Mutex<BTreeMap<String, File>>>,
}

impl DiskFiles {
    /// Opens or creates a directory, which the caller must use exclusively.
    ///
    /// # Errors
    /// `File`, `DiskFull`, `SyncFailed`.
    pub fn open(dir: &Path) -> Result<Self, SnapshotError> {
        let files = Self {
            dir: dir.into(),
            in_memory: Arc::default(),
        };
        if !dir.is_dir() {
            fs::create_dir_all(dir).map_err(|e| files.error("", "create the directory", &e))?;
        }
        // Sync the parent even if the directory exists, because the process that created it may
        // have exited before it synced the parent.
        let parent = dir.parent().filter(|p| *p != Path::new(""));
        sync_path(parent.unwrap_or(Path::new("."))).map_err(|e| files.sync_error("", &e))?;
        Ok(files)
    }

    /// Returns the path of a file.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        match self.in_memory.lock().get(name) {
            Some(file) => format!("{DESCRIPTORS_DIR}/{}", file.as_raw_fd()).into(),
            None => self.dir.join(name),
        }
    }

    fn error(&self, name: &str, action: &'static str, error: &io::Error) -> SnapshotError {
        let (path, detail) = (self.display(name), error.to_string());
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                SnapshotError::DiskFull { path, detail }
            }
            _ => SnapshotError::File {
                path,
                action,
                detail,
            },
        }
    }

    fn sync_error(&self, name: &str, error: &io::Error) -> SnapshotError {
        SnapshotError::SyncFailed {
            path: self.display(name),
            detail: error.to_string(),
        }
    }

    fn open_to_read(&self, name: &str) -> Result<File, SnapshotError> {
        File::open(self.path(name)).map_err(|e| self.error(name, "open", &e))
    }

    /// Returns the error for a file that is shorter than `expected`.
    fn too_short(&self, name: &str, file: &File, expected: u64) -> SnapshotError {
        SnapshotError::FileLength {
            path: self.display(name),
            found: file.metadata().map_or(0, |found| found.len()),
            expected,
        }
    }

    fn open_to_write(&self, name: &str) -> Result<File, SnapshotError> {
        let opened = OpenOptions::new().write(true).open(self.path(name));
        opened.map_err(|e| self.error(name, "open", &e))
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        self.in_memory.lock().remove(name);
        match fs::remove_file(self.path(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Starts writing a range of the file to disk, so that the next sync is faster. Errors are ignored
/// here, because the next sync reports them.
fn start_writeback(file: &File, offset: u64, bytes: usize) {
    let range = (
        libc::off64_t::try_from(offset),
        libc::off64_t::try_from(bytes),
    );
    if let (Ok(offset), Ok(bytes)) = range {
        // SAFETY: the descriptor is open while `file` is borrowed; no memory is passed.
        let _ = unsafe {
            libc::sync_file_range(file.as_raw_fd(), offset, bytes, libc::SYNC_FILE_RANGE_WRITE)
        };
    }
}

/// Returns the free space on the disk that holds `dir`, or `u64::MAX` if it is unknown.
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    // Some file systems report a size of 0 blocks. Their free space is unknown, and must not count
    // as none.
    let found = statvfs(dir).ok().filter(|found| found.blocks() > 0);
    found.map_or(u64::MAX, |found| {
        let blocks = found.blocks_available();
        blocks.saturating_mul(found.fragment_size())
    })
}

fn sync_path(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

impl FileStore for DiskFiles {
    const FORM: SnapshotForm = SnapshotForm::Sst;
    const SUFFIX: &'static str = ".sst";

    fn create(&self, name: &str) -> Result<(), SnapshotError> {
        // Unlink first: an existing file may be hard-linked into RocksDB and must not be truncated.
        let created = self.unlink(name).and_then(|()| {
            let path = self.path(name);
            OpenOptions::new().write(true).create_new(true).open(path)
        });
        created
            .map(drop)
            .map_err(|e| self.error(name, "create", &e))
    }

    fn keep_in_memory(&self, name: &str) -> Result<(), SnapshotError> {
        let create = |_| Ok(memfd_create("snapshot", MFdFlags::MFD_CLOEXEC)?);
        let file = fs::metadata(DESCRIPTORS_DIR).and_then(create);
        let file = file.map_err(|e| self.error(name, "create in memory", &e))?;
        self.in_memory.lock().insert(name.to_owned(), file.into());
        Ok(())
    }

    fn memory_bytes(&self) -> u64 {
        let files = self.in_memory.lock();
        let found = files.values().flat_map(File::metadata);
        found.map(|found| found.len()).sum()
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.dir)
    }

    fn append(&self, name: &str, offset: u64, data: &[u8]) -> Result<(), SnapshotError> {
        let file = self.open_to_write(name)?;
        let found = file.metadata().map_err(|e| self.error(name, "inspect", &e));
        let found = found?.len();
        if found != offset {
            return Err(SnapshotError::FileLength {
                path: self.display(name),
                found,
                expected: offset,
            });
        }
        file.write_all_at(data, offset).map_err(|error| {
            // Undo a partial write, because a retry expects the old length.
            let _ = file.set_len(offset);
            self.error(name, "write", &error)
        })?;
        start_writeback(&file, offset, data.len());
        Ok(())
    }

    fn forget(&self, name: &str, offset: u64, length: u64) {
        let range = (i64::try_from(offset), i64::try_from(length));
        if let (Ok(offset), Ok(length), Ok(file)) = (range.0, range.1, File::open(self.path(name)))
        {
            // This is only a hint, so errors are ignored.
            let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            let _ = posix_fadvise(file, offset, length, advice);
        }
    }

    fn stamp(&self, name: &str) -> Result<Option<FileStamp>, SnapshotError> {
        let found = fs::metadata(self.path(name)).map_err(|e| self.error(name, "inspect", &e))?;
        Ok(Some(FileStamp {
            number: found.ino(),
            length: found.len(),
            written_ns: i128::from(found.mtime()) * 1_000_000_000 + i128::from(found.mtime_nsec()),
        }))
    }

    fn truncate(&self, name: &str, length: u64) -> Result<(), SnapshotError> {
        let opened = OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.path(name));
        let file = opened.map_err(|e| self.error(name, "open", &e))?;
        let found = file
            .metadata()
            .map_err(|e| self.error(name, "inspect", &e))?;
        if found.nlink() > 1 {
            // RocksDB may share this file through a hard link, so it must not be truncated. Copy
            // the first `length` bytes to a new file instead.
            self.create(name)?;
            let mut copy = self.open_to_write(name)?;
            let kept = io::copy(&mut file.take(length), &mut copy);
            // The receiver has recorded these bytes as synced, so the copy must be synced too.
            let synced = kept.and_then(|_| copy.sync_all());
            return synced.map_err(|e| self.error(name, "write", &e));
        }
        if found.len() > length {
            let cut = file.set_len(length);
            cut.map_err(|e| self.error(name, "truncate", &e))?;
        }
        Ok(())
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
        let file = self.open_to_read(name)?;
        // Do not zero the buffer, because zeroing would cost a page fault for each page.
        let mut data: Vec<u8> = Vec::with_capacity(length);
        while data.len() < length {
            let at = offset + data.len() as u64;
            match pread(&file, spare_capacity(&mut data), at) {
                Ok(0) => return Err(self.too_short(name, &file, offset + length as u64)),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(self.error(name, "read", &error.into())),
            }
        }
        data.truncate(length);
        Ok(data.into())
    }

    fn sum(
        &self,
        name: &str,
        offset: u64,
        length: u64,
        hasher: &mut Hasher,
    ) -> Result<(), SnapshotError> {
        let file = self.open_to_read(name)?;
        let (mut at, end) = (offset, offset.saturating_add(length));
        let mut piece = vec![0; SUM_BYTES.min(usize::try_from(length).unwrap_or(SUM_BYTES))];
        while at < end {
            let bytes = (end - at).min(piece.len() as u64) as usize;
            match file.read_exact_at(&mut piece[..bytes], at) {
                Ok(()) => hasher.update(&piece[..bytes]),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(self.too_short(name, &file, at + bytes as u64));
                }
                Err(error) => return Err(self.error(name, "read", &error)),
            }
            at += bytes as u64;
        }
        Ok(())
    }

    fn read_once(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
        match direct::read(&self.path(name), offset, length) {
            Ok(Some(data)) => Ok(data),
            Ok(None) => self.read(name, offset, length),
            Err(error) => Err(self.error(name, "read", &error)),
        }
    }

    fn length(&self, name: &str) -> Result<Option<u64>, SnapshotError> {
        match fs::metadata(self.path(name)) {
            Ok(found) => Ok(Some(found.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.error(name, "inspect", &error)),
        }
    }

    fn sync(&self, name: &str) -> Result<(), SnapshotError> {
        let file = self.open_to_write(name)?;
        file.sync_all().map_err(|e| self.sync_error(name, &e))
    }

    fn sync_dir(&self) -> Result<(), SnapshotError> {
        sync_path(&self.dir).map_err(|e| self.sync_error("", &e))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), SnapshotError> {
        let mut in_memory = self.in_memory.lock();
        in_memory.remove(to);
        if let Some(file) = in_memory.remove(from) {
            in_memory.insert(to.to_owned(), file);
            return Ok(());
        }
        drop(in_memory);
        let renamed = fs::rename(self.path(from), self.path(to));
        renamed.map_err(|e| self.error(from, "rename", &e))
    }

    fn remove(&self, name: &str) -> Result<(), SnapshotError> {
        (self.unlink(name)).map_err(|e| self.error(name, "remove", &e))
    }

    fn list(&self) -> Result<Vec<(String, u64)>, SnapshotError> {
        let failed = |error: io::Error| self.error("", "list", &error);
        let mut names = Vec::new();
        for entry in fs::read_dir(&*self.dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            let found = entry.metadata().map_err(failed)?;
            // Snapshot files always have UTF-8 names, so skip any others.
            if let (true, Ok(name)) = (found.is_file(), entry.file_name().into_string()) {
                names.push((name, found.len()));
            }
        }
        names.sort();
        Ok(names)
    }

    fn display(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}
