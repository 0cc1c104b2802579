//! Monitors the free space on the data directory's disk, and reacts when it runs low.
//!
//! A full disk terminates the process (rule `failed-write-ends-the-process`). To prevent that, the
//! store rejects writes that need space while the free space is below a reserve. Deletes and reads
//! continue. The reserve is for Raft, and for flushes and compactions of earlier writes. It is not
//! a guarantee: a large snapshot or a compaction may need more. Deleted values free their space
//! only when their SST files are compacted, so this module starts compactions while space is low.
//!
//! The free space above the reserve also limits how much log the store retains for followers that
//! recover from a snapshot.

#[path = "../../../control/src/store/log_sync.rs"]
pub(crate) mod log_sync;
#[path = "../../../control/src/store/throttle.rs"]
pub(crate) mod throttle;
pub(crate) mod volume;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slog::{Logger, info, warn};
use strata_raftstore::{DiskShortage, StoreHandle};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// Subdirectories of the data directory that may be on separate disks.
const PARTS: [&str; 4] = [
    "kv",
    "raft",
    "raftdb",
    strata_storage::snapshot::SNAPSHOT_DIR,
];

/// Minimum interval between compactions that reclaim deleted values. They are costly, because they
/// also read the live values in the same files.
const COMPACTION_PAUSE: Duration = Duration::from_secs(5);

/// Decides when to reject writes because space is low, and when to accept them again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reserve {
    bytes: u64,
    short: bool,
}

impl Reserve {
    /// Creates a reserve of `bytes`. 0 disables the reserve.
    pub(crate) fn new(bytes: u64) -> Self {
        Reserve {
            bytes,
            short: false,
        }
    }

    /// Returns the number of free bytes above the reserve.
    fn above(&self, available: u64) -> u64 {
        available.saturating_sub(self.bytes)
    }

    /// Records a measurement. If the state changed, returns whether space is now low. Space stays
    /// low until 1.25 times the reserve is free, so that the state does not flap with each file.
    fn measured(&mut self, available: u64) -> Option<bool> {
        let needed = match self.short {
            true => self.bytes.saturating_add(self.bytes / 4),
            false => self.bytes,
        };
        let short = available < needed;
        (std::mem::replace(&mut self.short, short) != short).then_some(short)
    }
}

/// Measures the disk until the node stops. Notifies the store of the free space above the reserve,
/// and of whether space is low.
pub(crate) async fn watch_space(
    disk: DiskSpace,
    mut reserve: Reserve,
    interval: Duration,
    store: StoreHandle,
    logger: Logger,
    mut stopping: watch::Receiver<bool>,
) {
    let compacting = Arc::new(AtomicBool::new(false));
    let mut next_compaction = Instant::now();
    loop {
        let measuring = disk.clone();
        // A failed measurement changes nothing.
        let available = spawn_blocking(move || measuring.available()).await.ok();
        let available = available.flatten();
        if let Some(available) = available {
            store.set_free_space(reserve.above(available));
        }
        match available.and_then(|available| reserve.measured(available)) {
            Some(true) => {
                warn!(logger, "the disk is nearly full: rejecting writes; reads, raw deletes and range deletions still work";
                    "free_bytes" => available, "reserve_bytes" => reserve.bytes,
                    "folder" => %disk.dir.display());
                let shortage = DiskShortage {
                    free_bytes: available.unwrap_or(0),
                    reserve_bytes: reserve.bytes,
                };
                disk.set_short(true);
                store.set_disk_nearly_full(Some(shortage));
            }
            Some(false) => {
                info!(logger, "disk space is available again: accepting writes";
                    "free_bytes" => available, "folder" => %disk.dir.display());
                disk.set_short(false);
                store.set_disk_nearly_full(None);
            }
            None => {}
        }
        if let Some(available) = available
            && reserve.short
            && Instant::now() >= next_compaction
            && !compacting.swap(true, Ordering::SeqCst)
        {
            next_compaction = Instant::now() + COMPACTION_PAUSE;
            compact(available, &store, &logger, compacting.clone());
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            _ = stopping.changed() => return,
        }
    }
}

/// Starts a thread that compacts SST files with deleted values, using at most `available` bytes of
/// disk. A stopping node does not wait for the thread, because RocksDB recovers from an interrupted
/// compaction as it does from a crash.
fn compact(available: u64, store: &StoreHandle, logger: &Logger, compacting: Arc<AtomicBool>) {
    let failed = (logger.clone(), compacting.clone());
    let (store, logger) = (store.clone(), logger.clone());
    let work = move || {
        match store.compact_deleted(available) {
            Ok(true) => info!(logger, "compacted SST files with deleted values"),
            Ok(false) => {}
            // Only warn: if the cause was a failed disk write, the next write terminates the
            // process.
            Err(error) => warn!(logger, "failed to compact deleted values"; "reason" => %error),
        }
        compacting.store(false, Ordering::SeqCst);
    };
    let thread = std::thread::Builder::new().name("compact-deleted".to_owned());
    if let Err(error) = thread.spawn(work) {
        warn!(failed.0, "cannot start a thread to compact deleted values"; "reason" => %error);
        failed.1.store(false, Ordering::SeqCst);
    }
}

/// The last measurement of a disk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskUsage {
    /// The disk's capacity, or 0 if it is unknown.
    pub(crate) bytes: u64,
    /// Free bytes on the data directory's disk. With several disks, the minimum.
    pub(crate) free_bytes: u64,
    /// Total size of the files in the data directory.
    pub(crate) used_bytes: u64,
    /// Whether writes are rejected because space is low.
    pub(crate) is_short: bool,
}

/// Measures the disk of a data directory. Clones share the last measurement, so that only the
/// measuring thread blocks on a hung disk.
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
        let mut usage = self.usage.lock();
        *usage = DiskUsage {
            bytes,
            free_bytes,
            used_bytes,
            is_short: usage.is_short,
        };
    }

    fn set_short(&self, is_short: bool) {
        self.usage.lock().is_short = is_short;
    }

    /// Returns the data directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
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

    /// Returns the capacity of the data directory's smallest disk, or `None` if it is unknown. The
    /// directory does not have to exist yet.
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
    fn available(&self) -> Option<u64> {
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
    fn low_space_state_ends_only_a_quarter_above_the_reserve() {
        let mut reserve = Reserve::new(1000);
        let measured = [1000, 999, 1000, 1249, 1250, 1249, 1000, 999];
        let changes = measured.map(|available| reserve.measured(available));
        let short = Some(true);
        let recovered = Some(false);
        assert_eq!(
            changes,
            [None, short, None, None, recovered, None, None, short]
        );
        let mut without = Reserve::new(0);
        assert_eq!(without.measured(0), None);
        assert_eq!((reserve.above(1001), reserve.above(999)), (1, 0));
    }

    #[test]
    fn free_space_is_known_only_for_an_existing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpace::new(dir.path());
        assert!(disk.available().unwrap() > 0);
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
