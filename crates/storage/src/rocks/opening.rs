//! Checks a folder before RocksDB opens it, and the reasons to refuse one.
//!
//! Current  Data without the file `CURRENT`, which names the live ones: opened as a new database,
//!          they would be deleted.
//! Logs     Damage where no torn write can be ([`wal`](crate::wal)): RocksDB would cut the log there.
//! Refusal  An [`OpenError`] is one line, with what to do about it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::options::OptionsError;
use crate::engine::EngineKind;
use crate::raft_log::{self, LogDamage, RecoveryError};
use crate::wal::{self, WalDamage};

/// Why an engine could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The settings could lose data.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A write-ahead log is damaged where no torn write can be.
    #[error(
        "{engine} engine: damaged write-ahead log: {damage}; restore the file, or treat the node as lost (docs/operating.md)"
    )]
    DamagedWal {
        /// The engine.
        engine: EngineKind,
        /// File, offset and fault.
        damage: WalDamage,
    },
    /// A write-ahead log cannot be read.
    #[error("{engine} engine: cannot read the write-ahead logs in {}: {detail}", dir.display())]
    UnreadableWal {
        /// The engine.
        engine: EngineKind,
        /// The engine's folder.
        dir: PathBuf,
        /// What the system reported.
        detail: String,
    },
    /// The raft log is damaged where no torn write can be.
    #[error("raft engine: damaged log: {damage}; {advice}", damage = .0, advice = .0.advice())]
    DamagedRaftLog(LogDamage),
    /// The raft log cannot be read.
    #[error("raft engine: cannot open the log in {}: {detail}; {advice}", dir.display())]
    UnreadableRaftLog {
        /// The engine's folder.
        dir: PathBuf,
        /// What the system reported.
        detail: String,
        /// What to do.
        advice: &'static str,
    },
    /// There is no raft log, and there should be one.
    #[error("raft engine: {} contains no log; restore the directory, or treat the node as lost (docs/operating.md)", .0.display())]
    RaftLogMissing(PathBuf),
    /// The logs of a raft engine in RocksDB end before what was synced.
    #[error("raft engine: the logs in {} end with batch {last}, but batch {synced} was synced: a file is \
             missing or truncated; restore the directory, or treat the node as lost (docs/operating.md)", dir.display())]
    RaftLogEnds {
        /// The engine's folder.
        dir: PathBuf,
        /// Last batch that is there.
        last: u64,
        /// Last batch that must be there.
        synced: u64,
    },
    /// The raft engine in RocksDB was left by a crash in a state that only a start mends. All
    /// synced data is there.
    #[error(
        "raft engine: the log ends in an incomplete write ({0}); start the node once to truncate it"
    )]
    UnfinishedRaftLog(WalDamage),
    /// The raft engine is a database, as versions before format 2 had it.
    #[error("raft engine: {} contains a database from an earlier version; restore the directory, or treat \
             the node as lost (docs/operating.md)", .0.display())]
    ForeignRaftEngine(PathBuf),
    /// There are data files but no `CURRENT`. To open this as a new database would delete them.
    #[error("{engine} engine: {} contains {data} but no file CURRENT; restore the directory, or treat the \
             node as lost (docs/operating.md)", dir.display())]
    CurrentMissing {
        /// The engine.
        engine: EngineKind,
        /// The engine's folder.
        dir: PathBuf,
        /// The first file of data that was found.
        data: String,
    },
    /// RocksDB refused.
    #[error("{engine} engine: cannot open {}: {detail}", dir.display())]
    Refused {
        /// The engine.
        engine: EngineKind,
        /// The engine's folder.
        dir: PathBuf,
        /// What RocksDB reported.
        detail: String,
    },
}

impl OpenError {
    /// The message without its advice, which is for starting a node.
    #[must_use]
    pub fn cause(&self) -> String {
        let message = self.to_string();
        message
            .rsplit_once("; ")
            .map_or(&*message, |(cause, _)| cause)
            .to_owned()
    }

    /// The raft engine in `dir`, a RocksDB, is not as its logs say, or RocksDB refuses.
    pub(crate) fn refused(dir: &Path, detail: String) -> Self {
        Self::Refused {
            engine: EngineKind::Raft,
            dir: dir.to_owned(),
            detail: advised(detail),
        }
    }

    /// The logs of the raft engine in `dir`, a RocksDB, cannot be read or cut.
    pub(crate) fn unreadable_logs(dir: &Path, error: &std::io::Error) -> Self {
        Self::UnreadableWal {
            engine: EngineKind::Raft,
            dir: dir.to_owned(),
            detail: error.to_string(),
        }
    }

    /// Why the raft log in `dir` could not be opened.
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

/// Refuses a folder for the raft log that holds a database, whose files have similar names, and one
/// without a log unless `create` is set.
pub(crate) fn check_raft_dir(dir: &Path, create: bool) -> Result<(), OpenError> {
    if dir.join("CURRENT").exists() {
        return Err(OpenError::ForeignRaftEngine(dir.to_owned()));
    }
    // A folder that cannot be listed is refused when it is opened.
    if create || raft_log::has_files(dir).unwrap_or(true) {
        return Ok(());
    }
    Err(OpenError::RaftLogMissing(dir.to_owned()))
}

/// Refuses a folder without `CURRENT` that holds logs or tables. A database whose creation was
/// interrupted has neither, and is completed. RocksDB would make a new database in either case, and
/// remove the files that do not belong to it.
pub(crate) fn check_current(kind: EngineKind, dir: &Path) -> Result<(), OpenError> {
    if let Some(name) = find_pipe(dir) {
        return Err(OpenError::Refused {
            engine: kind,
            dir: dir.to_owned(),
            detail: advised(format!("{name} is not a regular file")),
        });
    }
    if dir.join("CURRENT").exists() {
        return Ok(());
    }
    // A folder that cannot be listed is refused with its logs.
    let mut names: Vec<_> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.ends_with(".log") || name.ends_with(".sst"))
        .collect();
    names.sort();
    match names.into_iter().next() {
        None => Ok(()),
        Some(data) => Err(OpenError::CurrentMissing {
            engine: kind,
            dir: dir.to_owned(),
            data,
        }),
    }
}

/// Finds a pipe, socket or device in an engine's folder: RocksDB would wait for the writer of a pipe.
fn find_pipe(dir: &Path) -> Option<String> {
    let entries = std::fs::read_dir(dir).ok()?.flatten();
    let odd = |entry: &std::fs::DirEntry| {
        let kind = entry.file_type();
        kind.is_ok_and(|kind| !kind.is_file() && !kind.is_dir() && !kind.is_symlink())
    };
    let mut found = entries.filter(odd);
    found
        .next()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
}

/// Scans the logs of the kv engine; [`raft_db`](crate::raft_db) scans those of the raft engine.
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

/// Adds advice to an error of RocksDB. It is told by the text, as RocksDB does not pass on the
/// system's error number.
pub(super) fn advised(detail: impl Into<String>) -> String {
    let detail = detail.into();
    if detail.contains("No space left") || detail.contains("quota exceeded") {
        return format!("{detail}; free up space on this disk and restart the node");
    }
    let line = detail.replace(char::is_control, " ");
    format!("{line}; correct the cause and restart the node")
}
