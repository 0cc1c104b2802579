//! Measures the disk of the data directory.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use strata_control::DiskUsage;

/// Subdirectories of the data directory that may be on separate disks.
const PARTS: [&str; 4] = [
    "kv",
    "raft",
    "raftdb",
    strata_storage::snapshot::SNAPSHOT_DIR,
];

/// A read probe chooses among this many tables.
const PROBED_TABLES_MAX: usize = 16;
const BLOCK_BYTES: u64 = 4096;

/// Direct reads need an aligned buffer.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES as usize]);

/// Measures the disk of a data directory. Clones share the last measurement, so readers never touch
/// the disk. If the disk hangs, only the measuring thread blocks.
#[derive(Debug, Clone)]
pub struct DiskSpace {
    dir: PathBuf,
    usage: Arc<Mutex<DiskUsage>>,
}

impl DiskSpace {
    /// Creates the measurement of a data directory.
    pub fn new(dir: &Path) -> Self {
        DiskSpace {
            dir: dir.to_owned(),
            usage: Arc::default(),
        }
    }

    /// Returns the last measurement.
    pub fn usage(&self) -> DiskUsage {
        *self.usage.lock()
    }

    /// Takes a new measurement. Blocks while the disk hangs.
    pub fn refresh(&self) {
        let (bytes, free_bytes) = self.fullest().unwrap_or_default();
        let linked = self.parts().filter(|part| part.is_symlink());
        let used_bytes = used_by(&self.dir, 2) + linked.map(|part| used_by(&part, 1)).sum::<u64>();
        *self.usage.lock() = DiskUsage {
            bytes,
            free_bytes,
            used_bytes,
        };
    }

    /// Updates a directory's modification time and syncs the directory, on each disk. This tests the
    /// disks without needing any free space.
    pub(crate) fn probe(&self) -> io::Result<()> {
        let mut devices = BTreeSet::new();
        for dir in [self.dir.clone()]
            .into_iter()
            .chain(self.parts())
            .flat_map(File::open)
        {
            if devices.insert(dir.metadata()?.dev()) {
                // A mounted volume may belong to another user.
                let _ = dir.set_modified(SystemTime::now());
                dir.sync_all()?;
            }
        }
        Ok(())
    }

    /// Reads one block of a large table from the device. Returns `None` if there is no table, or the file
    /// system has no direct reads. The block varies, because devices have caches too.
    pub(crate) fn probe_read(&self) -> Option<usize> {
        let files = std::fs::read_dir(self.dir.join("kv")).ok()?.flatten();
        let is_table = |path: &PathBuf| {
            path.extension()
                .is_some_and(|it| it == "sst" || it == "blob")
        };
        let tables = files.map(|file| file.path()).filter(is_table);
        let sized = tables.filter_map(|path| Some((path.metadata().ok()?.len(), path)));
        let (bytes, path) = sized.take(PROBED_TABLES_MAX).max()?;
        let block = crate::wall_clock::wall_clock_ms() % (bytes / BLOCK_BYTES).max(1);
        let mut options = File::options();
        options.read(true).custom_flags(nix::libc::O_DIRECT);
        let (file, mut buffer) = (options.open(path).ok()?, Block([0; _]));
        file.read_at(&mut buffer.0, block * BLOCK_BYTES).ok()
    }

    fn parts(&self) -> impl Iterator<Item = PathBuf> {
        PARTS.iter().map(|part| self.dir.join(part))
    }

    /// Returns the capacity and free space of the disk with the least free space.
    fn fullest(&self) -> Option<(u64, u64)> {
        let disks = self.parts().chain([self.dir.clone()]).filter_map(measure);
        disks.min_by_key(|(_, free_bytes)| *free_bytes)
    }

    /// The data directory may span several disks. Returns the capacity of the smallest disk, or
    /// `None` if it is unknown. The directory does not have to exist yet.
    pub fn smallest(&self) -> Option<u64> {
        let existing = self.dir.ancestors().find(|dir| dir.exists());
        let here = existing.unwrap_or(Path::new("."));
        let disks = self.parts().chain([here.to_owned()]).filter_map(measure);
        disks.map(|(bytes, _)| bytes).min()
    }

    /// Returns the lowest free space among the data directory's disks, or `None` if it is unknown.
    /// Blocks while the disk hangs.
    ///
    /// This method also updates the shared last measurement, so that a `disk-full` finding does not
    /// show an outdated amount of free space.
    pub(crate) fn available(&self) -> Option<u64> {
        let fullest = self.fullest()?;
        let mut usage = self.usage.lock();
        (usage.bytes, usage.free_bytes) = fullest;
        Some(usage.free_bytes)
    }
}

/// Returns a disk's capacity and the bytes available to this user. Some file systems report neither.
fn measure(dir: PathBuf) -> Option<(u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(&dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
    (stat.blocks() > 0).then(|| (bytes(stat.blocks()), bytes(stat.blocks_available())))
}

fn used_by(dir: &Path, depth: u32) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() && depth > 1 => used_by(&entry.path(), depth - 1),
            Ok(metadata) if metadata.is_file() => metadata.len(),
            _ => 0,
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_is_known_only_for_an_existing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpace::new(dir.path());
        assert!(disk.available().unwrap() > 0);
        assert!(disk.usage().free_bytes > 0);
        let nowhere = DiskSpace::new(&dir.path().join("missing"));
        assert_eq!(nowhere.available(), None);
    }

    #[test]
    fn usage_includes_files_in_direct_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a"), [0; 10]).unwrap();
        std::fs::create_dir(dir.path().join("kv")).unwrap();
        std::fs::write(dir.path().join("kv/b"), [0; 5]).unwrap();
        let disk = DiskSpace::new(dir.path());
        disk.refresh();
        assert_eq!(disk.usage().used_bytes, 15);
        let usage = disk.usage();
        assert!(usage.bytes >= usage.free_bytes && usage.bytes > 0);
    }

    #[test]
    fn usage_includes_an_engine_behind_a_symbolic_link() {
        let [dir, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        std::fs::write(elsewhere.path().join("table"), [0; 5]).unwrap();
        std::os::unix::fs::symlink(&elsewhere, dir.path().join("kv")).unwrap();
        let disk = DiskSpace::new(dir.path());
        disk.refresh();
        assert_eq!(disk.usage().used_bytes, 5);
    }
}
