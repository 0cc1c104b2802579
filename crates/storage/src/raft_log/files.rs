//! The folder of the log's files, as the rest of this module sees it.
//!
//! [`DiskDir`] is a folder of the disk; tests have one in memory that loses at a crash what
//! was not synced.

use std::fs::{File, OpenOptions};
use std::hash::BuildHasher;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

/// Ending of the names of the log's files.
const ENDING: &str = "log";
/// Ending of a file that is being made; after a crash it is made again.
const NEW_ENDING: &str = "new";

/// Name of the marker.
const MARKER: &str = "synced";

/// Numbers of files are lower, so that there are always higher ones for new files.
const NUMBER_END: u32 = 1 << 30;

/// A file that is read and written at any place.
pub(crate) trait LogFile: Send + Sync + 'static {
    /// Fills `into` with what is there from `offset` on; an error if the file ends before.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data`.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Returns when what was written survives a power cut, and the file's length with it. After the
    /// first failure all later calls fail, also those that were waiting: the system reports a
    /// failure only once, and then treats the lost pages as written.
    fn sync(&self) -> io::Result<()>;

    /// Bytes of the file.
    fn length(&self) -> io::Result<u64>;

    /// Cuts the file to `length` bytes.
    fn cut(&self, length: u64) -> io::Result<()>;
}

/// A folder of files with numbers as names.
pub(crate) trait LogDir: Send + Sync + 'static {
    /// A file of it.
    type File: LogFile;

    /// Numbers of all files, in no order. A folder that does not exist has none.
    fn list(&self) -> io::Result<Vec<u32>>;

    /// Opens a file, to be written too if `write`.
    fn open(&self, number: u32, write: bool) -> io::Result<Self::File>;

    /// Makes a file of these bytes. It survives a power cut when this returns; an earlier power cut
    /// leaves the whole file or none.
    fn create(&self, number: u32, bytes: &[u8]) -> io::Result<Self::File>;

    /// Removes a file. A power cut may bring it back.
    fn remove(&self, number: u32) -> io::Result<()>;

    /// Opens the marker, to be written too if `write`; `None` if there is none.
    fn open_marker(&self, write: bool) -> io::Result<Option<Self::File>>;

    /// Makes the marker, as [`LogDir::create`] makes a file.
    fn create_marker(&self, bytes: &[u8]) -> io::Result<Self::File>;

    /// Approximate free bytes on the disk.
    fn free_bytes(&self) -> u64;

    /// Path of a file, for messages.
    fn path(&self, number: u32) -> PathBuf;

    /// Path of the marker, for messages.
    fn marker_path(&self) -> PathBuf;

    /// An unpredictable random number.
    fn random_number(&self) -> u64;
}

/// A folder of the disk. Files are named `000001.log`, and the marker `synced`.
#[derive(Debug)]
pub(crate) struct DiskDir {
    path: PathBuf,
}

impl DiskDir {
    /// The folder `path`, which is not accessed yet.
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
        }
    }

    fn create_at(&self, path: PathBuf, bytes: &[u8]) -> io::Result<DiskFile> {
        let new = path.with_extension(NEW_ENDING);
        let make = || {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(true);
            let file = options.open(&new)?;
            file.write_all_at(bytes, 0)?;
            file.sync_all()?;
            std::fs::rename(&new, &path)?;
            File::open(&self.path)?.sync_all()?;
            Ok(file)
        };
        match make() {
            Ok(file) => Ok(DiskFile::new(file, path)),
            Err(error) => Err(named(&path, &error)),
        }
    }
}

fn open_at(path: PathBuf, write: bool) -> io::Result<DiskFile> {
    let open = || {
        // A pipe would wait for its other end.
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
        let entries = match std::fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut numbers = Vec::new();
        for entry in entries {
            let path = entry?.path();
            let is_log = path.extension().is_some_and(|ending| ending == ENDING);
            let number = path
                .file_stem()
                .and_then(|stem| stem.to_str()?.parse().ok());
            if let (true, Some(number)) = (is_log, number)
                && self.path(number) == path
                && number < NUMBER_END
            {
                numbers.push(number);
            }
        }
        Ok(numbers)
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
        self.path.join(format!("{number:06}.{ENDING}"))
    }

    fn marker_path(&self) -> PathBuf {
        self.path.join(MARKER)
    }

    fn random_number(&self) -> u64 {
        // The standard library's hashers have keys of the system's random numbers.
        std::hash::RandomState::new().hash_one(self.path.as_os_str())
    }
}

/// A file of the disk. Its errors name it.
#[derive(Debug)]
pub(crate) struct DiskFile {
    file: File,
    path: PathBuf,
    /// Whether a sync has failed; held during each.
    sync_failed: Mutex<bool>,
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

    fn cut(&self, length: u64) -> io::Result<()> {
        self.named(self.file.set_len(length))
    }
}

impl DiskFile {
    fn new(file: File, path: PathBuf) -> Self {
        Self {
            file,
            path,
            sync_failed: Mutex::new(false),
        }
    }

    fn named<T>(&self, response: io::Result<T>) -> io::Result<T> {
        response.map_err(|error| named(&self.path, &error))
    }
}

/// The same error, with the file that it is about.
fn named(path: &Path, error: &io::Error) -> io::Error {
    // The log keeps all its files open.
    let way_out = match error.raw_os_error() {
        Some(nix::libc::EMFILE) => "; raise the open file limit (`ulimit -Hn`)",
        _ => "",
    };
    io::Error::new(
        error.kind(),
        format!("{}: {error}{way_out}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Linux tells of a page that it could not write once, and counts it as written from then on.
    #[test]
    fn file_whose_sync_has_failed_never_says_again_that_it_is_synced() {
        // A device that cannot be synced.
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
