//! Errors from opening a data directory. Each message is a single line for the user.

use std::path::PathBuf;

use crate::engine::EngineError;
use crate::error::Error;
use crate::rocks::OpenError;

/// Why a data directory was refused. The directory was not modified unless the variant says so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DataDirError {
    /// The directory was created by a newer version.
    #[error("{}: data format {found} is newer than {known}, which this version supports; use a newer version", dir.display())]
    NewerFormat {
        /// The data directory.
        dir: PathBuf,
        /// The directory's format version.
        found: u32,
        /// The format version that this binary supports.
        known: u32,
    },
    /// The directory was created by an older version with an unsupported format.
    #[error("{}: data format {found} is from an earlier version, and this one supports {known}; export \
             the data with that version (strata kv export) and import it into a new directory with this \
             one (strata kv import)", dir.display())]
    OlderFormat {
        /// The data directory.
        dir: PathBuf,
        /// The directory's format version.
        found: u32,
        /// The format version that this binary supports.
        known: u32,
    },
    /// `FORMAT` does not contain a valid version.
    #[error("{}: the file FORMAT contains {found:?}, not a version; is this a data directory?", dir.display())]
    UnknownFormat {
        /// The data directory.
        dir: PathBuf,
        /// The beginning of the file's contents.
        found: String,
    },
    /// There are engines, but no `FORMAT`.
    #[error("{}: contains {name} but no file FORMAT; is this a data directory?", dir.display())]
    FormatMissing {
        /// The data directory.
        dir: PathBuf,
        /// Name of the file or subdirectory that was found.
        name: String,
    },
    /// Another process has the directory open.
    #[error("{}: in use by another process{}; stop it or choose another directory", dir.display(), process_id.map(|id| format!(" (pid {id})")).unwrap_or_default())]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// ID of the other process, if it is recorded in the lock file.
        process_id: Option<u32>,
    },
    /// The directory is not writable.
    #[error("{}: read-only ({reason}); make the data directory writable, or choose another", dir.display())]
    ReadOnly {
        /// The path that is not writable: the data directory, an engine's subdirectory, or the
        /// nearest existing parent of a new data directory.
        dir: PathBuf,
        /// Why the path is not writable.
        reason: String,
    },
    /// The path is not a directory.
    #[error("{}: not a directory; choose another path", dir.display())]
    NotADirectory {
        /// The path.
        dir: PathBuf,
    },
    /// The operation needs the directory of an existing store, but this one has no store data.
    #[error("{}: contains no store data; specify the --data-dir of a node that has run before", dir.display())]
    NoStore {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory belongs to a different store than the command line specifies.
    #[error("{}: belongs to store {found}, not to store {asked}; use the data directory of store {asked}, \
             or the ID {found}", dir.display())]
    ForeignStore {
        /// The data directory.
        dir: PathBuf,
        /// Store ID recorded in the directory.
        found: u64,
        /// Store ID on the command line.
        asked: u64,
    },
    /// The directory belongs to a cluster with a different token.
    #[error("{}: belongs to cluster {cluster_id}, which has a different cluster token; use that token, or \
             choose another directory", dir.display())]
    ForeignCluster {
        /// The data directory.
        dir: PathBuf,
        /// Cluster ID recorded in the directory.
        cluster_id: u64,
    },
    /// The directory belongs to a cluster with different initial stores.
    #[error("{}: belongs to a cluster with the initial stores {found:?}, not {asked:?}; specify those, or \
             choose another directory", dir.display())]
    ForeignStores {
        /// The data directory.
        dir: PathBuf,
        /// Initial stores recorded in the directory.
        found: Vec<u64>,
        /// Initial stores on the command line.
        asked: Vec<u64>,
    },
    /// The directory was initialised earlier, but its engines are now empty. Unlike most errors,
    /// this one leaves the directory modified: the attempt to open it has created new files.
    #[error("{}: its engines have lost the store's identity; treat the node as lost (docs/operating.md)", dir.display())]
    EnginesLost {
        /// The data directory.
        dir: PathBuf,
    },
    /// The record of an earlier repair cannot be used.
    #[error("{}: {reason}; remove it and its spare, and start the node with --join instead of --id and --initial-cluster", path.display())]
    RebuildUnusable {
        /// The file `REBUILD`.
        path: PathBuf,
        /// What is wrong with the file.
        reason: &'static str,
    },
    /// The disk is full. If the directory was only partly created, the next startup completes it.
    #[error("{}: cannot {action}: {detail}; free up space on this disk and restart the node", path.display())]
    DiskFull {
        /// The file or directory.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The operating system's error message.
        detail: String,
    },
    /// A file operation failed.
    #[error("{}: cannot {action}: {detail}; repair or remove it and restart the node", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The operating system's error message.
        detail: String,
    },
    /// An engine could not be opened. Its logs are unchanged.
    #[error(transparent)]
    Engine(#[from] OpenError),
    /// An engine failed, or the engines do not have a consistent store identity.
    #[error(transparent)]
    Storage(#[from] Error),
}

impl From<EngineError> for DataDirError {
    fn from(error: EngineError) -> Self {
        Self::Storage(error.into())
    }
}
