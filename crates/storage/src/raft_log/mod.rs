//! The raft engine: a log in recycled files, with an index in memory.
//!
//! Why      Peers answer only when their entries and votes are synced here. A general engine
//!          appends to a growing log, so that each sync also updates the file's metadata; it writes
//!          the same entries into memtables and often into tables, and deletes them soon after.
//!          Here an entry is written once, into a file whose length and blocks exist already
//!          ([decision](../../../../docs/decisions/raft-log-files.md)).
//! In       [`Log::write`](log::Log::write) makes one record of a batch ([`form`]), [`state`] puts
//!          it at the end of the newest file and into the [`index`], and copies the live
//!          values of the oldest.
//! Out      The index says where an entry lies, `log` reads it and checks it; small records are
//!          kept in memory.
//! Opening  [`recovery`] reads all files into the index, and refuses what a torn write cannot
//!          explain. The [`synced_marker`] says how far the log must reach.
//! Files    [`files`]: a folder of the disk, or of memory in tests.
//!
//! There is no background thread: garbage is collected by the threads that write, and by callers of
//! `reclaim` after large deletions.
//!
//! Invariants
//! * A crash leaves a prefix of the batches in the order they were written, with all that were
//!   synced. All that an opened log holds is on disk.
//! * A file is recycled only when it has no live values, their copies are on disk, and no reader uses
//!   it.
//! * At most about half of the bytes are dead, apart from a few files. For that, writes scan at most
//!   three times the bytes that they write; `reclaim` scans the whole log once.

mod files;
mod form;
mod index;
mod log;
mod recovery;
mod state;
mod synced_marker;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::engine::{
    Cf, Direction, Durability, Engine, EngineError, EngineKind, ReadView, Visitor,
};
use files::LogDir;
pub(crate) use files::{DiskDir, DiskFile};
use log::{Log, LogView};
pub(crate) use recovery::RecoveryError;
pub(crate) use recovery::read_marker;
pub use recovery::{LogDamage, LogFault};
pub(crate) use synced_marker::{SyncedMarker, SyncedPoint};

/// Whether a folder holds files of a log.
pub(crate) fn has_files(dir: &Path) -> std::io::Result<bool> {
    Ok(!DiskDir::new(dir).list()?.is_empty())
}

/// The raft engine on disk. Clones are handles of the same log.
#[derive(Clone)]
pub struct RaftLogEngine {
    log: Arc<Log<DiskDir>>,
    /// Dropped after the log, such as the lock of its folder.
    _keep: Option<Arc<dyn Send + Sync>>,
}

/// The state of a [`RaftLogEngine`] at one moment. It holds the index as a copy.
#[derive(Clone)]
pub struct RaftLogSnapshot {
    view: Arc<LogView<DiskDir>>,
}

impl RaftLogEngine {
    /// Opens the log in `dir`, which is made if there is none, or in which one begins. Files
    /// have `file_bytes`. What is found is durable when this returns.
    pub(crate) fn open(
        dir: &Path,
        file_bytes: u64,
        keep: Option<Arc<dyn Send + Sync>>,
    ) -> Result<Self, RecoveryError> {
        std::fs::create_dir_all(dir)?;
        // A process that was killed may have made a file whose name is not on disk yet.
        std::fs::File::open(dir)?.sync_all()?;
        Ok(Self {
            log: Arc::new(Log::open(DiskDir::new(dir), file_bytes, true)?),
            _keep: keep,
        })
    }

    /// Opens the log in `dir` for reading its present contents; nothing is written.
    pub(crate) fn open_read_only(
        dir: &Path,
        keep: Option<Arc<dyn Send + Sync>>,
    ) -> Result<Self, RecoveryError> {
        Ok(Self {
            log: Arc::new(Log::open(DiskDir::new(dir), 0, false)?),
            _keep: keep,
        })
    }

    /// As [`RaftLogEngine::open_read_only`], with the records that precede any damage.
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
    /// Bytes of the files whose records count.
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
    type Snapshot = RaftLogSnapshot;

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

    fn reclaim(&self) -> Result<bool, EngineError> {
        self.log.reclaim()
    }

    fn snapshot(&self) -> RaftLogSnapshot {
        RaftLogSnapshot {
            view: Arc::new(self.log.view()),
        }
    }
}

impl ReadView for RaftLogSnapshot {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.view.get(cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.view.scan(cf, (start, end), direction, visit)
    }
}

impl std::fmt::Debug for RaftLogEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RaftLogEngine")
    }
}

impl std::fmt::Debug for RaftLogSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RaftLogSnapshot")
    }
}
