//! Checks a directory before RocksDB opens it. A directory is refused if:
//!
//! * It has data files but no `CURRENT` file. RocksDB would create a new database and delete them.
//! * Its WAL has corruption that a torn write cannot explain ([`wal`](crate::wal)). RocksDB would
//!   truncate the WAL there.
//!
//! Each [`OpenError`] is a single line that includes advice.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use crate::engine::EngineKind;
use crate::raft_log::{self, DiskDir, LogDamage, RecoveryError, read_marker};
use crate::wal::{self, WalDamage};

/// Why an engine could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// A write-ahead log has corruption that a torn write cannot explain.
    #[error(
        "{engine} engine: damaged write-ahead log: {damage}; restore the file, or treat the node as lost (docs/operating.md)"
    )]
    DamagedWal {
        /// The engine.
        engine: EngineKind,
        /// The location and kind of the corruption.
        damage: WalDamage,
    },
    /// A write-ahead log cannot be read.
    #[error("{engine} engine: cannot read the write-ahead logs in {}: {detail}", dir.display())]
    UnreadableWal {
        /// The engine.
        engine: EngineKind,
        /// The engine's directory.
        dir: PathBuf,
        /// The operating system's error message.
        detail: String,
    },
    /// The Raft log has corruption that a torn write cannot explain.
    #[error("raft engine: damaged log: {damage}; {advice}", damage = .0, advice = .0.advice())]
    DamagedRaftLog(LogDamage),
    /// The Raft log cannot be read.
    #[error("raft engine: cannot open the log in {}: {detail}; {advice}", dir.display())]
    UnreadableRaftLog {
        /// The engine's directory.
        dir: PathBuf,
        /// The operating system's error message.
        detail: String,
        /// Advice for the operator.
        advice: &'static str,
    },
    /// The Raft log should exist, but is missing.
    #[error("raft engine: {} contains no log; restore the directory, or treat the node as lost (docs/operating.md)", .0.display())]
    RaftLogMissing(PathBuf),
    /// The RocksDB Raft engine's WAL ends before the last synced batch.
    #[error("raft engine: the logs in {} end with batch {last}, but batch {synced} was synced: a file is \
             missing or truncated; restore the directory, or treat the node as lost (docs/operating.md)", dir.display())]
    RaftLogEnds {
        /// The engine's directory.
        dir: PathBuf,
        /// The number of the last batch that was found in the WAL.
        last: u64,
        /// The number of the last batch that was synced.
        synced: u64,
    },
    /// A crash left a torn write in the RocksDB Raft engine. No synced data is missing, but the
    /// node must be started once to repair the torn write.
    #[error(
        "raft engine: the log ends in an incomplete write ({0}); start the node once to truncate it"
    )]
    UnfinishedRaftLog(WalDamage),
    /// The Raft log directory contains a RocksDB database, as used before format 2.
    #[error("raft engine: {} contains a database from an earlier version; restore the directory, or treat \
             the node as lost (docs/operating.md)", .0.display())]
    ForeignRaftEngine(PathBuf),
    /// There are data files but no `CURRENT`. Opening the directory as a new database would delete
    /// them.
    #[error("{engine} engine: {} contains {data} but no file CURRENT; restore the directory, or treat the \
             node as lost (docs/operating.md)", dir.display())]
    CurrentMissing {
        /// The engine.
        engine: EngineKind,
        /// The engine's directory.
        dir: PathBuf,
        /// Name of the first data file that was found.
        data: String,
    },
    /// RocksDB failed to open the database.
    #[error("{engine} engine: cannot open {}: {detail}", dir.display())]
    Refused {
        /// The engine.
        engine: EngineKind,
        /// The engine's directory.
        dir: PathBuf,
        /// RocksDB's error message.
        detail: String,
    },
}

impl OpenError {
    /// Returns the error message without the advice, because the advice applies only when a node is
    /// being started.
    #[must_use]
    pub fn cause(&self) -> String {
        let message = self.to_string();
        message
            .rsplit_once("; ")
            .map_or(&*message, |(cause, _)| cause)
            .to_owned()
    }

    /// Returns the error for a database that fails to open or is inconsistent with its WAL.
    pub(crate) fn refused(engine: EngineKind, dir: &Path, detail: impl Into<String>) -> Self {
        Self::Refused {
            engine,
            dir: dir.to_owned(),
            detail: with_advice(detail),
        }
    }

    /// Returns the error for a RocksDB Raft engine whose WAL cannot be read or truncated.
    pub(crate) fn unreadable_logs(dir: &Path, error: &std::io::Error) -> Self {
        Self::UnreadableWal {
            engine: EngineKind::Raft,
            dir: dir.to_owned(),
            detail: error.to_string(),
        }
    }

    /// Converts an error from recovering the Raft log in `dir`.
    pub(crate) fn of_raft_log(dir: &Path, error: RecoveryError) -> Self {
        match error {
            RecoveryError::Damage(damage) => Self::DamagedRaftLog(damage),
            RecoveryError::System(error) => Self::UnreadableRaftLog {
                dir: dir.to_owned(),
                detail: error.to_string(),
                advice: match error.kind() {
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                        "free up space on this disk and restart the node"
                    }
                    _ => "correct the cause and restart the node",
                },
            },
        }
    }
}

/// Refuses a Raft log directory that contains a RocksDB database. (RocksDB's WAL files are named
/// like Raft log files.) Unless `create` is set, also refuses a directory without a log.
pub(crate) fn check_raft_dir(dir: &Path, create: bool) -> Result<(), OpenError> {
    if dir.join("CURRENT").exists() {
        return Err(OpenError::ForeignRaftEngine(dir.to_owned()));
    }
    // If the directory cannot be listed, assume that it has a log. Opening the log then reports the
    // error.
    if create || raft_log::has_files(dir).unwrap_or(true) {
        return Ok(());
    }
    // The directory has no log files. If it still has a synced marker, the disk is mounted and the
    // files were lost. Accept the directory, so that opening the log reports the loss as damage.
    if read_marker(&DiskDir::new(dir)).is_ok_and(|marker| marker.generation > 0) {
        return Ok(());
    }
    Err(OpenError::RaftLogMissing(dir.to_owned()))
}

/// Refuses a directory that has WAL or SST files but no `CURRENT`, because RocksDB would create a
/// new database and delete them. A database whose creation was interrupted has no such files, so it
/// is accepted.
pub(crate) fn check_current(kind: EngineKind, dir: &Path) -> Result<(), OpenError> {
    if let Some(name) = find_pipe(dir) {
        let detail = format!("{name} is not a regular file");
        return Err(OpenError::refused(kind, dir, detail));
    }
    if dir.join("CURRENT").exists() {
        return Ok(());
    }
    // Ignore a failure to list the directory here. The later check of the WAL files reports it.
    let names = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| {
            [".log", ".sst", ".blob"]
                .iter()
                .any(|end| name.ends_with(end))
        });
    match names.min() {
        None => Ok(()),
        Some(data) => Err(OpenError::CurrentMissing {
            engine: kind,
            dir: dir.to_owned(),
            data,
        }),
    }
}

/// Refuses a directory with a data file that this process may not read. RocksDB opens most of them
/// only on demand, when a failure would end the process. Damage is left to the repair.
pub(super) fn check_readable(kind: EngineKind, dir: &Path) -> Result<(), OpenError> {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path
            .extension()
            .is_some_and(|end| end == "sst" || end == "blob")
            && let Err(errno @ (Errno::EACCES | Errno::ELOOP)) =
                open(&path, OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty())
        {
            let detail = format!("cannot read {}: {}", path.display(), errno.desc());
            return Err(OpenError::refused(kind, dir, detail));
        }
    }
    Ok(())
}

/// Finds a pipe, socket or device in an engine's directory. RocksDB would block on opening a pipe.
fn find_pipe(dir: &Path) -> Option<String> {
    let mut entries = std::fs::read_dir(dir).ok()?.flatten();
    let odd = |entry: &std::fs::DirEntry| {
        let kind = entry.file_type();
        kind.is_ok_and(|kind| !kind.is_file() && !kind.is_dir() && !kind.is_symlink())
    };
    entries
        .find(odd)
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
}

/// Checks the data engine's WAL files. [`raft_db`](crate::raft_db) checks those of the Raft engine.
pub(super) fn check_logs(dir: &Path) -> Result<(), OpenError> {
    match wal::check_dir(dir) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(damage)) => Err(OpenError::DamagedWal {
            engine: EngineKind::Kv,
            damage,
        }),
        Err(error) => Err(OpenError::UnreadableWal {
            engine: EngineKind::Kv,
            dir: dir.to_owned(),
            detail: error.to_string(),
        }),
    }
}

/// Adds advice to a RocksDB error. The cause is recognised by its text, because RocksDB does not
/// expose the operating system's error code.
pub(super) fn with_advice(detail: impl Into<String>) -> String {
    let detail = detail.into();
    if detail.contains("No space left") || detail.contains("quota exceeded") {
        return format!("{detail}; free up space on this disk and restart the node");
    }
    let line = detail.replace(char::is_control, " ");
    format!("{line}; correct the cause and restart the node")
}
