//! Why a backup, restore or salvage failed. Every message is one line that says what to do.

use crate::Space;
use crate::archive::ArchiveError;
use crate::repository::{Name, Problem};

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a backup, restore or salvage.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The archive cannot be read or written.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// A raw or scheduler call failed.
    #[error(transparent)]
    Client(#[from] strata_client::Error),
    /// A transactional call failed.
    #[error(transparent)]
    Txn(#[from] strata_client::TxnError),
    /// The keyspace to back up does not exist, or its deletion began before the backup ended.
    #[error("keyspace {0:?} does not exist, or is being deleted: see `strata keyspace list`")]
    NoKeyspace(String),
    /// A keyspace, user or grant of the archive conflicts with the target.
    #[error("{0}")]
    Conflict(String),
    /// The service safe point has expired, so garbage collection may have removed data from the
    /// snapshot.
    #[error(
        "the backup's service safe point has expired, so the snapshot may \
         be incomplete: start the backup again"
    )]
    HoldLapsed,
    /// A range deletion may have removed data from the snapshot.
    #[error(
        "a range of transactional keys was deleted during the backup, so the snapshot may be incomplete: start the backup again"
    )]
    Erased,
    /// The async commit with this start timestamp keeps its locks.
    #[error(
        "transaction {0} keeps keys locked, and may have committed: settle it with `strata txn abort {0}`, and back up again"
    )]
    AsyncCommit(u64),
    /// The transaction with this start timestamp has committed after the backup had begun to omit it.
    #[error(
        "transaction {0} has committed during the backup, so the snapshot may hold only part of it: start the backup again"
    )]
    LateCommit(u64),
    /// The data of the requested time cannot be read. The message names the times that can.
    #[error("{0}")]
    Time(String),
    /// The cluster does not record erasures, so it cannot prove that a snapshot is intact.
    #[error(
        "some node runs a release before 0.8.0: upgrade it, or use that release's command line"
    )]
    NoHistory,
    /// The archive does not cover the selected keyspace or prefix.
    #[error("the archive does not cover {0}: see `strata backup verify`")]
    NotCovered(String),
    /// An overwrite was given the archive of the cluster with this ID, which is not the target.
    #[error(
        "the archive is from another cluster, with ID {0}: check --endpoints, or add --allow-other-cluster"
    )]
    OtherCluster(u64),
    /// This many keys differ from the archive after an overwrite.
    #[error(
        "a client has changed {0} of the keys during the overwrite: stop it, and repeat the command"
    )]
    Disturbed(u64),
    /// The cluster holds an incomplete restore of the archive with this id.
    #[error(
        "the restore of archive {0:016x} into this cluster is incomplete: repeat it with that archive and the same flags, or run `strata backup abandon`"
    )]
    IncompleteRestore(u64),
    /// The cluster holds an incomplete restore with this ID, of this timestamp.
    #[error("restore {0:016x} of these keys to {date} (timestamp {1}) is incomplete: repeat its command unchanged, or run `strata backup abandon {0:016x}`", date = crate::repository::date(*.1))]
    IncompleteTime(u64, u64),
    /// The same, for an undo.
    #[error("an undo of these keys to {date} is incomplete: repeat it with --to {1}, which also undoes all writes since, or run `strata backup abandon {0:016x}`", date = crate::repository::date(*.1))]
    IncompleteUndo(u64, u64),
    /// A restore failed after it had recorded its marker in the target cluster.
    #[error("the restore is incomplete (repeat the command to resume it): {0}")]
    Unfinished(Box<Error>),
    /// Another run has resumed or abandoned the restore.
    #[error("another command has taken over or abandoned this restore: see `strata status`")]
    Superseded,
    /// The archive was salvaged, and the caller has not allowed salvaged archives.
    #[error(
        "the archive is salvaged, so it may lack writes or hold partial transactions: accept that with --allow-salvaged"
    )]
    Salvaged,
    /// The target's API v1 mode differs from the archive's.
    #[error(
        "API v1 is {archive} in the archive but {target} in this cluster, which is permanent: restore into a new cluster"
    )]
    ModeConflict {
        /// The archive's API v1 mode.
        archive: &'static str,
        /// The target's API v1 mode.
        target: &'static str,
    },
    /// The target has data in the archive's range.
    #[error(
        "the cluster already has {0} data in the archive's range: restore into an empty cluster or range, or see --overwrite"
    )]
    NotEmpty(Space),
    /// The target differs from the archive after a restore.
    #[error(
        "the restored {space} data differs from the archive (it has {found} keys, the archive {expected}): \
         if a client wrote to the cluster, stop it and restore into a new cluster"
    )]
    Mismatch {
        /// The first key space in which the cluster and the archive differ.
        space: Space,
        /// Number of keys in `space`, according to the archive.
        expected: u64,
        /// Number of keys in `space` that were found in the cluster.
        found: u64,
    },
    /// The changes of the cluster cannot be read.
    #[error(transparent)]
    Feed(#[from] strata_client::internal::feed::FeedError),
    /// A repository is unavailable or unsuitable.
    #[error("{0}")]
    Repository(String),
    /// This location has no objects of a repository.
    #[error("{0} holds no repository: check the path, or create one with `strata backup follow`")]
    NoRepository(String),
    /// An object of a repository is damaged.
    #[error("object {0} {1}: `strata backup verify` lists the times that --at can still restore")]
    Damaged(Name, Problem),
    /// Another follower has written the next log entry.
    #[error("another follower has taken over this repository: run only one")]
    Displaced,
    /// Another repository has taken the place of a follower's.
    #[error(
        "{0} now holds another repository, which is left unchanged: check the mount or the bucket"
    )]
    RepositoryReplaced(String),
    /// The cluster lacks changes that a follower has read.
    #[error("the cluster's history has forked, because it was reverted or replaced by a copy")]
    Forked,
    /// Another cluster has taken the place of a follower's.
    #[error(
        "the cluster was replaced by another one, which has no backup: follow it into a new repository"
    )]
    ClusterReplaced,
    /// A temporary file cannot be written or read.
    #[error("cannot use the scratch directory ({0}): specify another --scratch-dir")]
    Scratch(std::io::Error),
    /// A data directory cannot be salvaged.
    #[error("{0}")]
    Salvage(String),
}
