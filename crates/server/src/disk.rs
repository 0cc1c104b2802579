//! Measures the disk of the data directory.

use std::fs::File;
use std::io;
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

/// Measures the disk of a data directory. Clones share the last measurement, so readers never touch
/// the disk. If the disk hangs, only the measuring thread blocks.
#[derive(Debug, Clone)]
pub(crate) struct DiskSpace {
    dir: PathBuf,
    usage: Arc<Mutex<DiskUsage>>,
}

impl DiskSpace {
    pub(crate) fn new(dir: &Path) -> Self {
        DiskSpace {
            dir: dir.to_owned(),
            usage: Arc::default(),
        }
    }

    /// Returns the last measurement.
    pub(crate) fn usage(&self) -> DiskUsage {
        *self.usage.lock()
    }

    /// Takes a new measurement. Blocks while the disk hangs.
    pub(crate) fn refresh(&self) {
        let (bytes, free_bytes) = self.measure();
        let free_bytes = self.available().unwrap_or(free_bytes);
        let used_bytes = used_by(&self.dir, 2);
        *self.usage.lock() = DiskUsage {
            bytes,
            free_bytes,
            used_bytes,
        };
    }

    /// Updates the directory's modification time and syncs the directory. This tests the disk
    /// without needing any free space.
    pub(crate) fn probe(&self) -> io::Result<()> {
        let dir = File::open(&self.dir)?;
        dir.set_modified(SystemTime::now())?;
        dir.sync_all()
    }

    /// Returns the disk's capacity and the bytes available to this user, or zeros if they are
    /// unknown.
    fn measure(&self) -> (u64, u64) {
        nix::sys::statvfs::statvfs(&self.dir).map_or((0, 0), |stat| {
            let unit = stat.fragment_size();
            (
                stat.blocks().saturating_mul(unit),
                stat.blocks_available().saturating_mul(unit),
            )
        })
    }

    /// The data directory may span several disks. Returns the capacity of the smallest disk, or
    /// `None` if it is unknown. The directory does not have to exist yet.
    pub(crate) fn smallest(&self) -> Option<u64> {
        let existing = self.dir.ancestors().find(|dir| dir.exists());
        let here = existing.unwrap_or(Path::new("."));
        let parts = PARTS.iter().map(|part| self.dir.join(part));
        std::iter::once(here.to_owned())
            .chain(parts)
            .filter_map(|dir| {
                let stat = nix::sys::statvfs::statvfs(&dir).ok()?;
                let bytes = stat.blocks().saturating_mul(stat.fragment_size());
                (bytes > 0).then_some(bytes)
            })
            .min()
    }

    /// Returns the lowest free space among the data directory's disks, or `None` if it is unknown.
    /// Blocks while the disk hangs.
    ///
    /// This method also updates the shared last measurement, so that a `disk-full` finding does not
    /// show an outdated amount of free space.
    pub(crate) fn available(&self) -> Option<u64> {
        let free = |dir: PathBuf| {
            let stat = nix::sys::statvfs::statvfs(&dir).ok()?;
            // Some file systems report no block counts; their free space is unknown.
            let bytes = stat.blocks_available().saturating_mul(stat.fragment_size());
            (stat.blocks() > 0).then_some(bytes)
        };
        let parts = PARTS.iter().map(|part| self.dir.join(part));
        std::iter::once(self.dir.clone())
            .chain(parts)
            .filter_map(free)
            .min()
            .inspect(|free_bytes| self.usage.lock().free_bytes = *free_bytes)
    }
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
        let (capacity, available) = disk.measure();
        assert!(capacity >= available && capacity > 0);
    }
}
