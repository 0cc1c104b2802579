//! Snapshot errors.
//!
//! Invalid input from another store or from a file results in one of these errors, never a panic. A
//! refusal leaves the engines, files and offsets unchanged, unless the variant says otherwise.

use strata_proto::raft_serverpb::PeerState;

use crate::engine::EngineError;
use crate::error::Error;

/// How a snapshot's metadata is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The metadata is not a well-formed protobuf message.
    #[error("not a well-formed message")]
    Malformed,
    /// The region is missing, or lacks an ID, epoch or peers.
    #[error("the region metadata is incomplete")]
    Region,
    /// The range is empty or inverted.
    #[error("the region's range is empty")]
    Range,
    /// Index or term is zero.
    #[error("position is index {index}, term {term}")]
    Position {
        /// The snapshot's index.
        index: u64,
        /// The snapshot's term.
        term: u64,
    },
    /// The index, term or membership differs from the enclosing Raft message.
    #[error("it differs from its raft message")]
    Message,
    /// The membership does not match the region's peers.
    #[error("the membership does not match the region's peers")]
    ConfState,
    /// The files have a format that this node's engine does not support.
    #[error("file format {found}, but this engine requires {expected}")]
    Form {
        /// The snapshot's format number.
        found: i32,
        /// The format number that the engine requires.
        expected: i32,
    },
    /// A file in the metadata has an unknown name, is not valid for this region, is listed twice or
    /// is out of order.
    #[error("unexpected file {0:?}")]
    File(String),
    /// A file is empty, or the total length is implausibly large.
    #[error("file {name:?} has length {length}")]
    Length {
        /// Name of the file.
        name: String,
        /// The file's length in bytes.
        length: u64,
    },
    /// The snapshot's ID does not match the hash of its metadata.
    #[error("id {found:016x}, its contents have {expected:016x}")]
    Id {
        /// The ID in the metadata.
        found: u64,
        /// The computed ID.
        expected: u64,
    },
}

/// Errors from snapshot operations.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// An engine failed, or a state record is corrupt.
    #[error(transparent)]
    Storage(#[from] Error),
    /// The disk is full. Data that was already accepted and synced is kept.
    #[error("{path}: disk full: {detail}; free up space on this disk")]
    DiskFull {
        /// The file.
        path: String,
        /// The operating system's error message.
        detail: String,
    },
    /// A sync failed. The state on disk is unknown, so the process must exit (rule
    /// `failed-write-ends-the-process`).
    #[error("{path}: sync failed, the process must exit: {detail}")]
    SyncFailed {
        /// The file or directory.
        path: String,
        /// The operating system's error message.
        detail: String,
    },
    /// Some other file operation failed.
    #[error("{path}: cannot {action}: {detail}")]
    File {
        /// The file.
        path: String,
        /// The operation that failed.
        action: &'static str,
        /// The operating system's error message.
        detail: String,
    },
    /// The engine cannot read a file that it was asked to ingest.
    #[error("{path}: not a well-formed table: {detail}")]
    Table {
        /// The file.
        path: String,
        /// How the file is invalid.
        detail: String,
    },
    /// A file does not match its checksum in the metadata.
    #[error("{path}: checksum {found:08x}, expected {expected:08x}")]
    FileChecksum {
        /// The file.
        path: String,
        /// Checksum of the bytes that were read.
        found: u32,
        /// Checksum in the metadata.
        expected: u32,
    },
    /// A file does not match its length in the metadata.
    #[error("{path}: length {found}, expected {expected}")]
    FileLength {
        /// The file.
        path: String,
        /// The actual length.
        found: u64,
        /// The expected length.
        expected: u64,
    },
    /// The node that held these files has crashed (simulator only).
    #[error("snapshot files of a crashed node")]
    Crashed,
    /// A snapshot was requested for a region that is not on this store.
    #[error("region {region_id}: not on this store")]
    NoSuchRegion {
        /// The region.
        region_id: u64,
    },
    /// A snapshot was requested from a replica that cannot provide one. The replica is destroyed or
    /// frozen, is installing a snapshot itself, or has applied nothing.
    #[error("region {region_id}: no snapshot in state {state:?} at index {applied}")]
    NotServing {
        /// The region.
        region_id: u64,
        /// The replica's state.
        state: PeerState,
        /// The replica's applied index.
        applied: u64,
    },
    /// The metadata is inconsistent with itself or with its Raft message.
    #[error("invalid snapshot metadata: {0}")]
    BadMeta(#[from] MetaError),
    /// The total size of all snapshot files would exceed the limit. Retry later.
    #[error("{wanted} more bytes needed for snapshots, with {used} of {bytes_max} in use")]
    SizeLimitExceeded {
        /// Bytes in use or reserved.
        used: u64,
        /// Additional bytes requested.
        wanted: u64,
        /// The limit on the total size of all snapshot files.
        bytes_max: u64,
    },
    /// A snapshot that this store must send fits neither on its disk nor in its memory.
    #[error("the snapshot does not fit on this store: free up {needed_bytes} more bytes")]
    NoSpace {
        /// An estimate of how much more free disk space the store needs to generate the snapshot.
        needed_bytes: u64,
    },
    /// A snapshot of the region is already being received.
    #[error("region {region_id}: a snapshot is already being received")]
    Busy {
        /// The region.
        region_id: u64,
    },
    /// The maximum number of snapshots is already being received. Retry later.
    #[error("{slots} snapshots are already being received")]
    TooMany {
        /// The maximum number of snapshots that can be received at once.
        slots: usize,
    },
    /// A frame arrived out of order.
    #[error("received {found}, expected {expected}")]
    UnexpectedFrame {
        /// The kind of frame that was expected.
        expected: &'static str,
        /// The kind of frame that arrived.
        found: &'static str,
    },
    /// The sender was silent for too long. The received data is kept, so the transfer can resume.
    #[error("no data from the sender for {silent_ms} ms")]
    Stalled {
        /// Milliseconds since the sender's last frame.
        silent_ms: u64,
    },
    /// The offered Raft message has no snapshot, or it is misaddressed: its sender is not the
    /// sending store, or its recipient is not the receiving store.
    #[error("region {region_id}: the offer is not a snapshot from store {from} to store {to}")]
    Misaddressed {
        /// The region in the message.
        region_id: u64,
        /// The sending store.
        from: u64,
        /// The receiving store.
        to: u64,
    },
    /// A chunk belongs to another snapshot.
    #[error("chunk of snapshot {found:016x} in the stream of {expected:016x}")]
    ForeignId {
        /// ID of the snapshot that is being received.
        expected: u64,
        /// The snapshot ID in the chunk.
        found: u64,
    },
    /// A chunk refers to a file that the snapshot does not have.
    #[error("snapshot {id:016x} has {files} files, none with number {file}")]
    UnknownFile {
        /// The snapshot.
        id: u64,
        /// The requested file number.
        file: u32,
        /// Number of files in the snapshot.
        files: usize,
    },
    /// A chunk starts after the end of the received data, which would leave a gap.
    #[error("file {file}: gap, chunk at {found}, expected {expected}")]
    Gap {
        /// The file number.
        file: u32,
        /// Bytes received so far.
        expected: u64,
        /// The chunk's offset.
        found: u64,
    },
    /// A chunk overlaps data that was already received.
    #[error("file {file}: overlap, chunk at {found}, expected {expected}")]
    Overlap {
        /// The file number.
        file: u32,
        /// Bytes received so far.
        expected: u64,
        /// The chunk's offset.
        found: u64,
    },
    /// A chunk or a read offset is beyond the end of its file.
    #[error("file {file}: offset {end} is beyond its length {length}")]
    BeyondEnd {
        /// The file number.
        file: u32,
        /// The offset at which the chunk ends, or the offset that a read requested.
        end: u64,
        /// Length of the file.
        length: u64,
    },
    /// A chunk is empty or too large.
    #[error("file {file}: chunk of {bytes} bytes")]
    ChunkSize {
        /// The file number.
        file: u32,
        /// Size of the chunk.
        bytes: usize,
    },
    /// A chunk was corrupted in transit.
    #[error("file {file}: chunk at {offset} has checksum {found:08x}, expected {expected:08x}")]
    ChunkChecksum {
        /// The file number.
        file: u32,
        /// The chunk's offset.
        offset: u64,
        /// Checksum of the received bytes.
        found: u32,
        /// Checksum that the sender computed.
        expected: u32,
    },
    /// The stream ended early. The received data is kept, so the transfer can resume.
    #[error("file {file}: received {held} of {length} bytes")]
    Incomplete {
        /// The file number.
        file: u32,
        /// Bytes received so far.
        held: u64,
        /// Length of the file.
        length: u64,
    },
    /// A snapshot's range overlaps the range of another live replica on this store.
    #[error("region {region_id}: snapshot overlaps the range of region {other}")]
    Overlapping {
        /// The snapshot's region.
        region_id: u64,
        /// The overlapping region.
        other: u64,
    },
    /// A snapshot's index is not above the replica's applied index.
    #[error("region {region_id}: snapshot at {index} is not above applied {applied}")]
    Stale {
        /// The region.
        region_id: u64,
        /// The snapshot's index.
        index: u64,
        /// Applied index.
        applied: u64,
    },
    /// A snapshot has an older epoch than the replica's region.
    #[error("region {region_id}: snapshot's epoch is {found:?}, the region's {current:?}")]
    StaleEpoch {
        /// The region.
        region_id: u64,
        /// The snapshot's conf_ver and version.
        found: (u64, u64),
        /// The region's conf_ver and version.
        current: (u64, u64),
    },
    /// The hard state has not reached the snapshot's term.
    #[error("region {region_id}: hard state has term {term}, the snapshot {snapshot_term}")]
    TermBehind {
        /// The region.
        region_id: u64,
        /// Term of the hard state.
        term: u64,
        /// Term of the snapshot.
        snapshot_term: u64,
    },
    /// An interrupted installation cannot be repeated, because a state record that the installation
    /// wrote is missing.
    #[error("region {region_id}: a snapshot is being installed, but its {record} is missing")]
    InstallRecord {
        /// The region.
        region_id: u64,
        /// The missing record.
        record: &'static str,
    },
    /// An interrupted installation cannot be repeated, because its files are missing.
    #[error("region {region_id}: files of the snapshot at {index}, term {term} are missing")]
    FilesMissing {
        /// The region.
        region_id: u64,
        /// The snapshot's index.
        index: u64,
        /// The snapshot's term.
        term: u64,
    },
}

impl SnapshotError {
    /// Returns whether the process must stop, because the state on disk may differ from what was
    /// acknowledged.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Storage(error) => error.is_fatal(),
            Self::SyncFailed { .. } | Self::InstallRecord { .. } | Self::FilesMissing { .. } => {
                true
            }
            Self::DiskFull { .. }
            | Self::File { .. }
            | Self::Table { .. }
            | Self::FileChecksum { .. }
            | Self::FileLength { .. }
            | Self::Crashed
            | Self::NoSuchRegion { .. }
            | Self::NotServing { .. }
            | Self::BadMeta(_)
            | Self::SizeLimitExceeded { .. }
            | Self::NoSpace { .. }
            | Self::Busy { .. }
            | Self::TooMany { .. }
            | Self::UnexpectedFrame { .. }
            | Self::Stalled { .. }
            | Self::Misaddressed { .. }
            | Self::ForeignId { .. }
            | Self::UnknownFile { .. }
            | Self::Gap { .. }
            | Self::Overlap { .. }
            | Self::BeyondEnd { .. }
            | Self::ChunkSize { .. }
            | Self::ChunkChecksum { .. }
            | Self::Incomplete { .. }
            | Self::Overlapping { .. }
            | Self::Stale { .. }
            | Self::StaleEpoch { .. }
            | Self::TermBehind { .. } => false,
        }
    }
}

impl From<EngineError> for SnapshotError {
    fn from(error: EngineError) -> Self {
        Self::Storage(error.into())
    }
}
