//! The interface through which the core reads a replica's log and state.
//!
//! The core never writes: a Ready tells the driver what to write. The storage must return written
//! entries from the moment `advance*` is called, even if they are not synced yet. The core's own
//! log (`RaftLog`) holds the entries that are not written yet.
//!
//! For the entry at `first_index - 1`, only the term is known. This is the truncation point, up to
//! which the log was compacted or replaced by a snapshot.

use strata_proto::eraftpb::{ConfState, Entry, HardState, Snapshot};

use crate::types::{Index, PeerId, Term};

/// The state that a replica starts from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RaftState {
    /// The last saved term, vote and commit index, or zeroes if none were saved.
    pub hard_state: HardState,
    /// Membership as of the applied index.
    pub conf_state: ConfState,
}

/// Read access to a replica's saved log and state.
pub trait Storage {
    /// Returns the hard state and membership to start from.
    fn initial_state(&self) -> Result<RaftState, StorageError>;

    /// Returns a prefix of the entries in `[low, high)` that fits in `max_bytes`, as counted by
    /// [`entry_bytes`](crate::entry_bytes). The result may have fewer entries than would fit, but
    /// it must have at least one if the range is not empty. Fails with `Compacted` if
    /// `low < first_index`, and with `Unavailable` if `high > last_index + 1`.
    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError>;

    /// Returns whether the `entries` method can read from index `low` without waiting for the disk.
    /// If not, the storage starts a background fetch on behalf of the peer `reader`. The fetch
    /// should read enough data to serve about `calls` calls of `entries`. The driver reports the
    /// end of the fetch with [`RawNode::on_entries_fetched`](crate::RawNode::on_entries_fetched).
    fn prefetch(&self, reader: PeerId, low: Index, calls: usize) -> bool {
        let _ = (reader, low, calls);
        true
    }

    /// Returns the term at `index`, for `first_index - 1 ..= last_index`. Fails with `Compacted`
    /// before that range, and with `Unavailable` after it.
    fn term(&self, index: Index) -> Result<Term, StorageError>;

    /// Returns the index of the first readable entry, which is one past the truncation point.
    fn first_index(&self) -> Result<Index, StorageError>;

    /// Returns the index of the last entry, or the truncation point if the log is empty.
    fn last_index(&self) -> Result<Index, StorageError>;

    /// Returns a snapshot of the state machine at or after `request_index`, for the follower `to`.
    /// While the snapshot is being generated, fails with `SnapshotTemporarilyUnavailable`, and the
    /// leader retries later.
    fn snapshot(&self, request_index: Index, to: PeerId) -> Result<Snapshot, StorageError>;
}

/// Why a storage read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The requested entries were compacted.
    #[error("the entries are compacted")]
    Compacted,
    /// The requested entries do not exist yet.
    #[error("the entries are not available")]
    Unavailable,
    /// The snapshot is being generated. Retry later.
    #[error("the snapshot is not available yet")]
    SnapshotTemporarilyUnavailable,
    /// The storage failed. If the core cannot continue without the result, it panics, so that the
    /// driver stops the process.
    #[error("storage: {0}")]
    Other(String),
}
