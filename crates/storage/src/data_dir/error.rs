//! Why a data folder was refused: each variant is one line for the user.

use std::path::PathBuf;

use crate::error::Error;
use crate::rocks::OpenError;

/// Why a data folder was refused. The folder was not touched unless the variant says so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DataDirError {
    /// A newer version of the program made it.
    #[error("{}: data format {found} is newer than {known}, which this version supports; use a newer version", dir.display())]
    NewerFormat {
        /// The folder.
        dir: PathBuf,
        /// Its version.
        found: u32,
        /// The version of this program.
        known: u32,
    },
    /// An earlier version of the program made it.
    #[error("{}: data format {found} is from an earlier version, and this one supports {known}; export \
             the data with that version (strata kv export) and import it into a new directory with this \
             one (strata kv import)", dir.display())]
    OlderFormat {
        /// The folder.
        dir: PathBuf,
        /// Its version.
        found: u32,
        /// The version of this program.
        known: u32,
    },
    /// `FORMAT` holds something else than a version.
    #[error("{}: the file FORMAT contains {found:?}, not a version; is this a data directory?", dir.display())]
    UnknownFormat {
        /// The folder.
        dir: PathBuf,
        /// The beginning of what the file holds.
        found: String,
    },
    /// There are engines, but no `FORMAT`.
    #[error("{}: contains {name} but no file FORMAT; is this a data directory?", dir.display())]
    FormatMissing {
        /// The folder.
        dir: PathBuf,
        /// What was found.
        name: String,
    },
    /// Another process has it open.
    #[error("{}: in use by another process{}; stop it or choose another directory", dir.display(), process_id.map(|id| format!(" (pid {id})")).unwrap_or_default())]
    InUse {
        /// The folder.
        dir: PathBuf,
        /// The other process, if it left its id.
        process_id: Option<u32>,
    },
    /// It cannot be written.
    #[error("{}: read-only ({reason}); make the data directory writable, or choose another", dir.display())]
    ReadOnly {
        /// The folder, or the first part of it that forbids writing.
        dir: PathBuf,
        /// What forbids it.
        reason: String,
    },
    /// The path is not a folder.
    #[error("{}: not a directory; choose another path", dir.display())]
    NotADirectory {
        /// The path.
        dir: PathBuf,
    },
    /// There is no store's data, and the folder was to be read only.
    #[error("{}: contains no store data; specify the --data-dir of a node that has run before", dir.display())]
    NoStore {
        /// The folder.
        dir: PathBuf,
    },
    /// The folder belongs to another store than the command line names.
    #[error("{}: belongs to store {found}, not to store {asked}; use the data directory of store {asked}, \
             or the ID {found}", dir.display())]
    ForeignStore {
        /// The folder.
        dir: PathBuf,
        /// Store of the folder.
        found: u64,
        /// Store of the command line.
        asked: u64,
    },
    /// The folder belongs to a cluster with another token.
    #[error("{}: belongs to cluster {cluster_id}, which has a different cluster token; use that token, or \
             choose another directory", dir.display())]
    ForeignCluster {
        /// The folder.
        dir: PathBuf,
        /// Its cluster.
        cluster_id: u64,
    },
    /// The folder belongs to a cluster of other initial stores.
    #[error("{}: belongs to a cluster with the initial stores {found:?}, not {asked:?}; specify those, or \
             choose another directory", dir.display())]
    ForeignStores {
        /// The folder.
        dir: PathBuf,
        /// Initial stores of the folder.
        found: Vec<u64>,
        /// Initial stores of the command line.
        asked: Vec<u64>,
    },
    /// The folder was initialised, but its engines are empty. New files were made in it.
    #[error("{}: its engines have lost the store's identity; treat the node as lost (docs/operating.md)", dir.display())]
    EnginesLost {
        /// The folder.
        dir: PathBuf,
    },
    /// The disk is full. What was made of a new folder is completed by the next start.
    #[error("{}: cannot {action}: {detail}; free up space on this disk and restart the node", path.display())]
    DiskFull {
        /// The file or folder.
        path: PathBuf,
        /// What was tried.
        action: &'static str,
        /// What the system reported.
        detail: String,
    },
    /// A file operation failed.
    #[error("{}: cannot {action}: {detail}; repair or remove it and restart the node", path.display())]
    File {
        /// The file or folder.
        path: PathBuf,
        /// What was tried.
        action: &'static str,
        /// What the system reported.
        detail: String,
    },
    /// An engine could not be opened; its logs are as they were.
    #[error(transparent)]
    Engine(#[from] OpenError),
    /// The engines do not hold one store's identity, or fail.
    #[error(transparent)]
    Storage(Error),
}
