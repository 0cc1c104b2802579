//! Space on the disk that holds the data folder, and what happens when it runs short.
//!
//! A full disk ends the process (rule `failed-write-ends-the-process`). To prevent that, the store refuses
//! writes that need space while less than a reserve is free; deletes and reads go on. The reserve is for
//! consensus, and for flushes and compactions of earlier writes. It is no guarantee: a large snapshot or a
//! compaction may need more. Deleted values free their space when their tables are compacted, which is
//! started here while space is short.
//!
//! The free space above the reserve also limits how much log the store holds for followers that catch up
//! by a snapshot.

pub(crate) mod log_sync;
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

/// Folders in the data folder that may be on disks of their own.
const PARTS: [&str; 4] = [
    "kv",
    "raft",
    "raftdb",
    strata_storage::snapshot::SNAPSHOT_DIR,
];

/// Pause between two compactions of deleted values: each also reads the live values beside them.
const COMPACTION_PAUSE: Duration = Duration::from_secs(5);

/// Decides when writes are refused because space is short, and when they are accepted again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reserve {
    bytes: u64,
    short: bool,
}

impl Reserve {
    /// Space is short while less than `bytes` are free; 0: never.
    pub(crate) fn new(bytes: u64) -> Self {
        Reserve {
            bytes,
            short: false,
        }
    }

    /// Free bytes above the reserve.
    fn above(&self, available: u64) -> u64 {
        available.saturating_sub(self.bytes)
    }

    /// Takes a measurement; returns whether space is short, if that changed. It stays short until a
    /// quarter more than the reserve is free, so that it does not change with each file.
    fn measured(&mut self, available: u64) -> Option<bool> {
        let needed = match self.short {
            true => self.bytes.saturating_add(self.bytes / 4),
            false => self.bytes,
        };
        let short = available < needed;
        (std::mem::replace(&mut self.short, short) != short).then_some(short)
    }
}

/// Measures the disk until the node stops, and tells the store how much is free above the reserve, and
/// whether space is short.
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

/// Compacts tables with deleted values, as far as `available` bytes allow. Runs on a thread of its own,
/// for which a stopping node does not wait: RocksDB may be interrupted as by a crash.
fn compact(available: u64, store: &StoreHandle, logger: &Logger, compacting: Arc<AtomicBool>) {
    let failed = (logger.clone(), compacting.clone());
    let (store, logger) = (store.clone(), logger.clone());
    let work = move || {
        match store.compact_deleted(available) {
            Ok(true) => info!(logger, "compacted SST files with deleted values"),
            Ok(false) => {}
            // If a write failed, the next write ends the process.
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
    /// Its size; 0 where the system does not say.
    pub(crate) bytes: u64,
    /// Free bytes on the fullest of the folder's disks.
    pub(crate) free_bytes: u64,
    /// Bytes of the files in the folder.
    pub(crate) used_bytes: u64,
    /// Writes are refused because space is short.
    pub(crate) is_short: bool,
}

/// Measures one folder's disk. Clones share the last measurement, so that only the measuring thread waits
/// for a disk that hangs.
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

    /// The last measurement.
    pub(crate) fn usage(&self) -> DiskUsage {
        *self.usage.lock()
    }

    /// Measures anew. Blocks while the disk hangs.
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

    /// The data folder.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Bytes of the disk, and bytes that are free for this user; zeros where the system
    /// does not say.
    fn measure(&self) -> (u64, u64) {
        nix::sys::statvfs::statvfs(&self.dir).map_or((0, 0), |stat| {
            let unit = stat.fragment_size();
            (
                stat.blocks().saturating_mul(unit),
                stat.blocks_available().saturating_mul(unit),
            )
        })
    }

    /// Bytes of the smallest of the folder's disks, whether the folder is there already or not; none
    /// where the system does not say.
    pub(crate) fn smallest(&self) -> Option<u64> {
        let there = self.dir.ancestors().find(|dir| dir.exists());
        let here = there.unwrap_or(Path::new("."));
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

    /// Free bytes on the fullest of the folder's disks; `None` if the system does not say.
    fn available(&self) -> Option<u64> {
        let free = |dir: PathBuf| {
            let stat = nix::sys::statvfs::statvfs(&dir).ok()?;
            // Some file systems do not count.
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
    fn room_is_short_below_the_reserve_and_there_again_a_quarter_above_it() {
        let mut reserve = Reserve::new(1000);
        let measured = [1000, 999, 1000, 1249, 1250, 1249, 1000, 999];
        let said = measured.map(|available| reserve.measured(available));
        let short = Some(true);
        let room = Some(false);
        assert_eq!(said, [None, short, None, None, room, None, None, short]);
        let mut without = Reserve::new(0);
        assert_eq!(without.measured(0), None);
        assert_eq!((reserve.above(1001), reserve.above(999)), (1, 0));
    }

    #[test]
    fn the_disk_with_the_least_room_counts_and_a_missing_folder_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskSpace::new(dir.path());
        assert!(disk.available().unwrap() > 0);
        let nowhere = DiskSpace::new(&dir.path().join("missing"));
        assert_eq!(nowhere.available(), None);
    }

    #[test]
    fn files_in_the_folder_and_one_below_are_counted() {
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
