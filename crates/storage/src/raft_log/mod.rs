//! The `log` Raft engine: a log in recycled files, with an in-memory index.
//!
//! This is the optional one of the two Raft engines. To learn how a node stores its logs, read the
//! default one, `raft_db`. Neither is the Raft core's `RaftLog`, which is one replica's view of its log.
//!
//! Peers respond only after their entries and votes are synced here. A general-purpose engine
//! appends to a growing WAL, so each sync also updates the file's metadata. Such an engine also
//! writes the same entries to memtables and often to tables, only to delete them soon after. This
//! engine writes each entry once, into a preallocated file
//! ([decision](../../../../docs/decisions/raft-log-files.md)).
//!
//! * Writing: [`Log::write`](log::Log::write) encodes a batch as one record ([`codec`]). [`state`]
//!   appends it to the newest file, updates the [`index`], and copies the live values out of the
//!   oldest file.
//! * Reading: the index gives an entry's location, and `log` reads and verifies it. Small records
//!   are kept in memory.
//! * Opening: [`recovery`] rebuilds the index from all files. It tolerates a torn write, but
//!   refuses any other corruption. The [`synced_marker`] records how far the log was synced, so
//!   that the loss of the last synced records is detected.
//! * Files: [`files`] abstracts the directory, which is in memory in tests.
//!
//! There is no background thread. Garbage is collected by the writing threads, and by callers of
//! `reclaim` after large deletions.
//!
//! Invariants
//! * A crash preserves a prefix of the batches that includes all synced ones. After opening, all
//!   contents of the log are durable.
//! * A file is recycled only when it has no live values, the values that were copied out of it are
//!   durable, and no reader is using it.
//! * Apart from a few files, at most about half of the bytes are garbage. Garbage collection has a
//!   bounded cost: a write scans at most three times as many bytes as it writes, and a `reclaim`
//!   pass scans the log at most once.
//!
//! # Generations
//!
//! Each use of a file is a new *generation*.
//!
//! * A record is valid only with its generation's random tag and the next sequence number, so
//!   neither stale bytes nor a client's value can be mistaken for one. Every read verifies a
//!   checksum.
//! * A file is reused only after the data relocated from it, and then its new header, are synced.
//!   The header names the oldest generation still in use.
//! * Each record stores the log's synced position. An invalid record with no synced data after it
//!   is a torn write. Any other stops the node, as does a log that ends before its synced marker.
//! * Startup begins a new generation, because a torn write may have left bytes that would later
//!   appear valid.
//! * After a failed sync, all later syncs of that file fail, because the kernel reports the error
//!   only once. Recovery rewrites the last records before syncing them.

mod codec;
mod files;
mod index;
mod log;
mod recovery;
mod state;
mod synced_marker;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::engine::{
    Cf, Direction, Durability, Engine, EngineError, EngineKind, ReadView, Visitor,
};
use crate::rocks::RocksSnapshot;
use files::LogDir;
pub(crate) use files::{DiskDir, DiskFile};
use log::Log;
pub(crate) use recovery::RecoveryError;
pub(crate) use recovery::read_marker;
pub use recovery::{LogDamage, LogError};
pub(crate) use synced_marker::{SyncedMarker, SyncedPoint};

/// Returns whether a directory contains log files.
pub(crate) fn has_files(dir: &Path) -> std::io::Result<bool> {
    Ok(!DiskDir::new(dir).list()?.is_empty())
}

/// The `log` Raft engine. Clones are handles to the same log.
#[derive(Clone)]
pub struct RaftLogEngine {
    log: Arc<Log<DiskDir>>,
    /// A resource that must outlive the log, such as the directory lock.
    _keep: Option<Arc<dyn Send + Sync>>,
}

impl RaftLogEngine {
    /// Opens the log in `dir`, creating the directory and the log if necessary. New files have a
    /// size of `file_bytes`. All recovered data is durable when this returns.
    pub(crate) fn open(
        dir: &Path,
        file_bytes: u64,
        keep: Option<Arc<dyn Send + Sync>>,
    ) -> Result<Self, RecoveryError> {
        std::fs::create_dir_all(dir)?;
        // A killed process may have created a file without syncing its directory entry.
        std::fs::File::open(dir)?.sync_all()?;
        Ok(Self {
            log: Arc::new(Log::open(DiskDir::new(dir), file_bytes, true)?),
            _keep: keep,
        })
    }

    /// Returns the log's directory.
    pub(crate) fn dir(&self) -> &Path {
        self.log.dir.root()
    }

    /// Returns the path of a file that is in use, but has been removed, replaced or truncated.
    pub(crate) fn lost_file(&self) -> Option<PathBuf> {
        let mut files = self.log.live_files().into_iter();
        let lost = files.find(|live| live.file.is_lost(live.generation, live.end))?;
        // The log may have removed or recycled the file itself in the meantime.
        let mut files = self.log.live_files().into_iter();
        let is_used = files.any(|live| live.generation == lost.generation);
        is_used.then(|| self.log.dir.path(lost.number))
    }

    /// Opens the log in `dir` read-only.
    pub(crate) fn open_read_only(
        dir: &Path,
        keep: Option<Arc<dyn Send + Sync>>,
    ) -> Result<Self, RecoveryError> {
        Ok(Self {
            log: Arc::new(Log::open(DiskDir::new(dir), 0, false)?),
            _keep: keep,
        })
    }

    /// Like [`RaftLogEngine::open_read_only`], but recovers the records before any corruption
    /// instead of failing.
    pub(crate) fn open_until_damage(dir: &Path) -> Result<Self, RecoveryError> {
        let dir = DiskDir::new(dir);
        let found = recovery::recover_until_damage(&dir)?;
        Ok(Self {
            log: Arc::new(Log::from_recovered(dir, 0, false, found)?),
            _keep: None,
        })
    }
}

#[cfg(test)]
impl RaftLogEngine {
    /// Returns the size of the files that are in use.
    fn used_bytes(&self) -> u64 {
        self.log.used_bytes()
    }
}

impl ReadView for RaftLogEngine {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.log.get(cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.log.scan(cf, (start, end), direction, visit)
    }
}

impl Engine for RaftLogEngine {
    /// The log has no snapshots. This type lets a `DiskEngine` forward the call like any other.
    type Snapshot = RocksSnapshot;

    fn kind(&self) -> EngineKind {
        EngineKind::Raft
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        self.log.write(batch, durability)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        self.log.make_durable()
    }

    fn held_bytes(&self) -> u64 {
        self.log.held_bytes()
    }

    fn reclaim(&self, _: bool) -> Result<bool, EngineError> {
        self.log.reclaim()
    }

    fn snapshot(&self) -> RocksSnapshot {
        unreachable!("a store takes snapshots only of its data engine")
    }
}

impl std::fmt::Debug for RaftLogEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RaftLogEngine")
    }
}
