//! The file system interface of the log.
//!
//! [`DiskDir`] is a directory on disk. Tests use an in-memory directory that loses unsynced data in
//! a crash.

use std::fs::{File, OpenOptions};
use std::hash::BuildHasher;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use crate::file_identity::{Tail, is_displaced};

/// Extension of log files.
const EXTENSION: &str = "log";
/// Extension of a file that is still being created. If a crash leaves such a file behind, the next
/// attempt to create the file overwrites it.
const NEW_EXTENSION: &str = "new";

/// File name of the synced marker.
const MARKER: &str = "synced";

/// Exclusive upper limit for the file numbers found on disk. The limit ensures that a higher number
/// is always available for a new file.
const NUMBER_END: u32 = 1 << 30;

/// A file with random-access reads and writes.
pub(crate) trait LogFile: Send + Sync + 'static {
    /// Fills `into` with the bytes at `offset`. Fails if the file is too short.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data`.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Blocks until the written data and the file's length are durable. After one sync has failed,
    /// all later syncs fail too, including those already waiting. This is needed because the
    /// operating system reports a failure only once and then treats the lost pages as written.
    fn sync(&self) -> io::Result<()>;

    /// Returns the file's length in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Truncates the file to `length` bytes.
    fn truncate(&self, length: u64) -> io::Result<()>;
}

/// A directory of numbered files.
pub(crate) trait LogDir: Send + Sync + 'static {
    /// The type of an open file.
    type File: LogFile;

    /// Returns the numbers of all files, in any order. A missing directory is treated as empty.
    fn list(&self) -> io::Result<Vec<u32>>;

    /// Opens a file for reading, and also for writing if `write` is set.
    fn open(&self, number: u32, write: bool) -> io::Result<Self::File>;

    /// Atomically creates a file with the given contents. The file is durable when this returns. A
    /// power cut during the call leaves either the whole file or no file.
    fn create(&self, number: u32, bytes: &[u8]) -> io::Result<Self::File>;

    /// Removes a file. The removal is not synced, so a power cut may undo it.
    fn remove(&self, number: u32) -> io::Result<()>;

    /// Opens the synced marker file for reading, and also for writing if `write` is set. Returns
    /// `None` if it does not exist.
    fn open_marker(&self, write: bool) -> io::Result<Option<Self::File>>;

    /// Creates the synced marker file, with the same guarantees as [`LogDir::create`].
    fn create_marker(&self, bytes: &[u8]) -> io::Result<Self::File>;

    /// Returns the approximate free space on the disk, in bytes.
    fn free_bytes(&self) -> u64;

    /// Returns the path of a file, for error messages.
    fn path(&self, number: u32) -> PathBuf;

    /// Returns the path of the synced marker file, for error messages.
    fn marker_path(&self) -> PathBuf;

    /// Returns an unpredictable random number.
    fn random_number(&self) -> u64;
}

/// A directory on disk. Log files have names like `000001.log`, and the marker is named `synced`.
#[derive(Debug)]
pub(crate) struct DiskDir {
    path: PathBuf,
}

impl DiskDir {
    /// Creates a handle for `path` without accessing it.
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
        }
    }

    /// Returns the directory's path.
    pub fn root(&self) -> &Path {
        &self.path
    }

    fn create_at(&self, path: PathBuf, bytes: &[u8]) -> io::Result<DiskFile> {
        let new = path.with_extension(NEW_EXTENSION);
        let create = || {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(true);
            let file = options.open(&new)?;
            file.write_all_at(bytes, 0)?;
            file.sync_all()?;
            std::fs::rename(&new, &path)?;
            File::open(&self.path)?.sync_all()?;
            Ok(file)
        };
        match create() {
            Ok(file) => Ok(DiskFile::new(file, path)),
            Err(error) => Err(named(&path, &error)),
        }
    }
}

fn open_at(path: PathBuf, write: bool) -> io::Result<DiskFile> {
    let open = || {
        // Accept only regular files, because opening a named pipe would block until its other end
        // is opened.
        if !std::fs::metadata(&path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        OpenOptions::new().read(true).write(write).open(&path)
    };
    match open() {
        Ok(file) => Ok(DiskFile::new(file, path)),
        Err(error) => Err(named(&path, &error)),
    }
}

impl LogDir for DiskDir {
    type File = DiskFile;

    fn list(&self) -> io::Result<Vec<u32>> {
        // Ignore files that this log would have named differently.
        let number_of = |path: PathBuf| {
            let number = path.file_stem()?.to_str()?.parse().ok()?;
            (self.path(number) == path && number < NUMBER_END).then_some(number)
        };
        let logs = crate::wal::log_files(&self.path)?;
        Ok(logs.into_iter().filter_map(number_of).collect())
    }

    fn open(&self, number: u32, write: bool) -> io::Result<DiskFile> {
        open_at(self.path(number), write)
    }

    fn create(&self, number: u32, bytes: &[u8]) -> io::Result<DiskFile> {
        self.create_at(self.path(number), bytes)
    }

    fn remove(&self, number: u32) -> io::Result<()> {
        let path = self.path(number);
        std::fs::remove_file(&path).map_err(|error| named(&path, &error))
    }

    fn open_marker(&self, write: bool) -> io::Result<Option<DiskFile>> {
        match open_at(self.marker_path(), write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    fn create_marker(&self, bytes: &[u8]) -> io::Result<DiskFile> {
        self.create_at(self.marker_path(), bytes)
    }

    fn free_bytes(&self) -> u64 {
        statvfs(&self.path).map_or(0, |found| {
            found
                .blocks_available()
                .saturating_mul(found.fragment_size())
        })
    }

    fn path(&self, number: u32) -> PathBuf {
        self.path.join(format!("{number:06}.{EXTENSION}"))
    }

    fn marker_path(&self) -> PathBuf {
        self.path.join(MARKER)
    }

    fn random_number(&self) -> u64 {
        // The standard library seeds its hashers from the system's random source.
        std::hash::RandomState::new().hash_one(self.path.as_os_str())
    }
}

/// A file on disk. Its errors include its path.
#[derive(Debug)]
pub(crate) struct DiskFile {
    file: File,
    path: PathBuf,
    /// Whether a sync has failed. This mutex is held during each sync.
    sync_failed: Mutex<bool>,
    /// The generation that the file held at the previous check, and the end of its records.
    tail: Mutex<(u64, Tail)>,
}

impl LogFile for DiskFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.named(self.file.read_exact_at(into, offset))
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.named(self.file.write_all_at(data, offset))
    }

    fn sync(&self) -> io::Result<()> {
        let mut failed = self.sync_failed.lock();
        let synced = match *failed {
            true => Err(io::Error::other("an earlier sync failed")),
            false => self.file.sync_data(),
        };
        *failed = synced.is_err();
        self.named(synced)
    }

    fn length(&self) -> io::Result<u64> {
        self.named(self.file.metadata().map(|found| found.len()))
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.named(self.file.set_len(length))
    }
}

impl DiskFile {
    fn new(file: File, path: PathBuf) -> Self {
        Self {
            file,
            path,
            sync_failed: Mutex::new(false),
            tail: Mutex::default(),
        }
    }

    /// Returns whether the file has left its path, or has lost its header or records. The records
    /// of its `generation` reach up to `end`.
    pub fn is_lost(&self, generation: u64, end: u64) -> bool {
        let mut tail = self.tail.lock();
        if tail.0 != generation {
            *tail = (generation, Tail::default());
        }
        let mut header = [0; 8];
        let is_truncated = self.file.read_at(&mut header, 0).is_ok() && header == [0; 8];
        is_truncated
            || tail.1.is_overwritten(&self.file, end)
            || is_displaced(&self.file, &self.path)
    }

    fn named<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.map_err(|error| named(&self.path, &error))
    }
}

/// Adds the file's path to an error.
fn named(path: &Path, error: &io::Error) -> io::Error {
    // The log keeps all its files open, so the process can reach its limit on open files.
    let advice = match error.raw_os_error() {
        Some(nix::libc::EMFILE) => "; raise the open file limit (`ulimit -Hn`)",
        _ => "",
    };
    io::Error::new(error.kind(), format!("{}: {error}{advice}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A retried sync must not report success: Linux reports a failed page write only once, and
    /// then treats the page as written.
    #[test]
    fn all_syncs_fail_after_the_first_failure() {
        // Syncing `/dev/null` always fails.
        let null = File::open("/dev/null").unwrap();
        let mut file = DiskFile::new(null, PathBuf::from("000001.log"));
        let first = file.sync().unwrap_err().to_string();
        assert!(first.contains("000001.log: Invalid argument"), "{first}");
        file.file = tempfile::tempfile().unwrap();
        for _ in 0..2 {
            let later = file.sync().unwrap_err().to_string();
            assert_eq!(later, "000001.log: an earlier sync failed");
        }
    }
}
