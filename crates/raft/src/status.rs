//! A view of a replica for operators and tests.

use strata_proto::eraftpb::{ConfState, HardState};

use crate::progress::Progress;
use crate::types::{Index, PeerId, SoftState};

/// Event counters of a replica since it was created. They never decrease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of vote and pre-vote requests that were ignored because a leader may hold a lease.
    pub votes_withheld: u64,
    /// Number of appends that overwrote entries of an earlier leader.
    pub conflicts: u64,
}

/// Copy of a replica's state.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    /// ID of the replica.
    pub id: PeerId,
    /// The in-memory term, vote and commit index, which may be unsaved.
    pub hard_state: HardState,
    /// Role and leader.
    pub soft_state: SoftState,
    /// Highest index that the driver reported as applied.
    pub applied: Index,
    /// Highest index known to be synced in this replica's own log.
    pub persisted: Index,
    /// First index of the log. The truncation point is at `first_index - 1`.
    pub first_index: Index,
    /// Last index of the log, synced or not.
    pub last_index: Index,
    /// The applied membership.
    pub conf_state: ConfState,
    /// On a leader, the progress of every member including itself, ordered by ID. Otherwise empty.
    pub progress: Vec<(PeerId, Progress)>,
    /// Target of the leader transfer in progress.
    pub transferee: Option<PeerId>,
}
