//! Errors from state records and peer storage.

use std::fmt;

use crate::engine::{Cf, EngineError, EngineKind};

/// The kind of a record, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// A region's hard state and last index, in the Raft engine.
    RaftLocalState,
    /// A copy of the Raft state in the data engine, kept during a snapshot installation.
    RaftLocalStateCopy,
    /// A region's applied index, truncated index and clock.
    RaftApplyState,
    /// Range, peers and state of a region's replica.
    RegionLocalState,
    /// The identity of the data directory.
    StoreIdent,
    /// The recorded incarnation of another store. An incarnation identifies one data directory of
    /// that store.
    StoreIncarnation,
    /// The runs of this store, and those that it has witnessed.
    Runs,
    /// The cluster-wide decisions that the system region (region 1) has made.
    ClusterDecisions,
    /// A client session.
    Session,
    /// A record of the system region.
    System,
    /// A snapshot's metadata, stored next to its files.
    SnapshotMeta,
    /// How much of each snapshot file has been received. The record is stored next to those files.
    SnapshotProgress,
}

impl fmt::Display for RecordKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RaftLocalState => "RaftLocalState",
            Self::RaftLocalStateCopy => "RaftLocalState copy",
            Self::RaftApplyState => "RaftApplyState",
            Self::RegionLocalState => "RegionLocalState",
            Self::StoreIdent => "StoreIdent",
            Self::StoreIncarnation => "StoreIncarnation",
            Self::Runs => "RunRecord",
            Self::ClusterDecisions => "ClusterDecisions",
            Self::Session => "session",
            Self::System => "system record",
            Self::SnapshotMeta => "SnapshotMeta",
            Self::SnapshotProgress => "SnapshotProgress",
        })
    }
}

/// How a state record is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record is shorter than a checksum.
    #[error("too short ({0} bytes)")]
    TooShort(usize),
    /// The checksum does not match.
    #[error("checksum {found:08x}, expected {expected:08x}")]
    Checksum {
        /// The stored checksum.
        found: u32,
        /// The computed checksum.
        expected: u32,
    },
    /// The checksum matches, but the message cannot be decoded.
    #[error("not a well-formed message")]
    Protobuf,
}

/// An inconsistency found by a region's startup check (rule `start-check`). Every variant means
/// that acknowledged state was lost, so the process must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartCheckError {
    /// The region exists in the data engine but not in the Raft engine.
    #[error("raft state is missing, applied index is {applied}")]
    MissingRaftState {
        /// Applied index.
        applied: u64,
    },
    /// The Raft engine has a log, but the data engine has no apply state.
    #[error("apply state is missing, last index is {last}")]
    MissingApplyState {
        /// Last index.
        last: u64,
    },
    /// The log ends before the applied index.
    #[error("applied index {applied} is above last index {last}")]
    AppliedAboveLast {
        /// Applied index.
        applied: u64,
        /// Last index.
        last: u64,
    },
    /// The log is truncated beyond the applied index.
    #[error("truncated index {truncated} is above applied index {applied}")]
    TruncatedAboveApplied {
        /// Truncated index.
        truncated: u64,
        /// Applied index.
        applied: u64,
    },
    /// The commit index is beyond the end of the log.
    #[error("commit index {commit} is above last index {last}")]
    CommitAboveLast {
        /// Commit index of the hard state.
        commit: u64,
        /// Last index.
        last: u64,
    },
    /// A log entry is missing.
    #[error("entry {index} is missing between truncated index {truncated} and last index {last}")]
    MissingEntry {
        /// First missing index.
        index: u64,
        /// Truncated index.
        truncated: u64,
        /// Last index.
        last: u64,
    },
    /// The log has an entry after the recorded last index.
    #[error("entry {index} is beyond last index {last}")]
    EntryAfterLast {
        /// Index of the unexpected entry.
        index: u64,
        /// Last index.
        last: u64,
    },
    /// An entry's term differs from the term in the state record.
    #[error("entry {index} has term {found}, expected {expected}")]
    TermMismatch {
        /// Index of the entry.
        index: u64,
        /// Term of the entry.
        found: u64,
        /// Term in the state record.
        expected: u64,
    },
    /// The last entry's term is higher than the hard state's term.
    #[error("hard state has term {term}, last entry has term {last_term}")]
    TermBehindLog {
        /// Term of the hard state.
        term: u64,
        /// Term of the last entry.
        last_term: u64,
    },
}

/// Why the two engines do not have a consistent store identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentError {
    /// Only one engine has an identity; the other was lost or replaced.
    #[error(
        "the {engine} engine has lost the store's identity; treat the node as lost (docs/operating.md)"
    )]
    Missing {
        /// The engine that has no identity.
        engine: EngineKind,
    },
    /// The engines come from different directories. Each tuple is (cluster ID, store ID,
    /// incarnation).
    #[error(
        "the engines belong to different stores: kv {kv:?}, raft {raft:?} (cluster, store, \
         incarnation); restore this node's original kv and raft directories"
    )]
    Differ {
        /// The identity in the data engine.
        kv: (u64, u64, u64),
        /// The identity in the Raft engine.
        raft: (u64, u64, u64),
    },
    /// A bootstrap was requested for a directory that is already initialised.
    #[error("the data directory is already initialized")]
    NotNew,
}

/// Errors of this crate. Opening a data directory uses [`DataDirError`](crate::DataDirError)
/// instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A state record is corrupt. The process stops rather than serve wrong data.
    #[error(
        "{kind} under key {key} is corrupt: {cause}; treat the node as lost (docs/operating.md)"
    )]
    CorruptRecord {
        /// The kind of record.
        kind: RecordKind,
        /// The record's engine key, in hexadecimal.
        key: String,
        /// How the record is corrupt.
        cause: RecordError,
    },
    /// A Raft log entry is corrupt.
    #[error(
        "region {region_id}: log entry {index} is corrupt; treat the node as lost (docs/operating.md)"
    )]
    CorruptEntry {
        /// The region.
        region_id: u64,
        /// The entry's index according to its key.
        index: u64,
    },
    /// The stored value of a raw key is corrupt.
    #[error(
        "{cf}: the value under key {key} is corrupt: {detail}; treat the node as lost (docs/operating.md)"
    )]
    CorruptValue {
        /// The value's column family.
        cf: Cf,
        /// The value's engine key, in hexadecimal.
        key: String,
        /// How the value is corrupt.
        detail: String,
    },
    /// The state on disk is inconsistent (rule `start-check`), so the process stops.
    #[error(
        "region {region_id}: start check failed: {cause}; treat the node as lost (docs/operating.md)"
    )]
    StartCheck {
        /// The region.
        region_id: u64,
        /// The inconsistency that was found.
        cause: StartCheckError,
    },
    /// The engines do not have a consistent store identity.
    #[error(transparent)]
    Ident(#[from] IdentError),
}

impl Error {
    /// See [`EngineError::damage`].
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        match self {
            Self::Engine(error) => error.damage(),
            _ => None,
        }
    }

    /// Returns whether the process must stop.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_fatal(),
            Self::CorruptRecord { .. }
            | Self::CorruptEntry { .. }
            | Self::CorruptValue { .. }
            | Self::StartCheck { .. }
            | Self::Ident(_) => true,
        }
    }
}
