//! Errors that a raw node returns.
//!
//! An error leaves the node unchanged, with one exception. A message that is refused because of its
//! contents may already have raised the replica's term, or been recorded as contact with a leader.
//! The driver may count refused messages, but needs to take no other action unless
//! [`Error::shows_lost_entries`].

use std::time::Duration;

use crate::storage::StorageError;
use crate::types::{Index, PeerId, Term};

/// Why a call was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This replica is not the leader. Followers never forward proposals, so the caller must retry
    /// on `leader`.
    #[error("not the leader, leader is {leader:?}")]
    NotLeader {
        /// The leader, if this replica knows it.
        leader: Option<PeerId>,
    },
    /// The leader is not accepting proposals, because a leader transfer is in progress or the
    /// uncommitted entries have reached their limit. Retry later.
    #[error("proposal dropped")]
    ProposalDropped,
    /// An earlier membership change is not yet applied on this replica. Retry once it is.
    #[error("the membership change at index {index} is not applied yet")]
    ConfChangePending {
        /// Index that has to be applied first.
        index: Index,
    },
    /// The change is not valid for the current membership.
    #[error("membership change refused: {0}")]
    ConfChange(#[from] ConfChangeError),
    /// The leader has not committed an entry of its own term yet, so its commit index may be stale
    /// (Raft paper, section 8). Retry later.
    #[error("no entry of term {term} is committed yet")]
    ReadNotReady {
        /// The leader's term.
        term: Term,
    },
    /// The leader already has too many reads that are waiting for a heartbeat round.
    #[error("too many pending reads")]
    TooManyReads,
    /// Campaigning now could violate a leader's lease, because less than one election timeout has
    /// passed since this replica started or last heard from a leader.
    #[error("cannot campaign before {until:?}")]
    CampaignTooEarly {
        /// Earliest time on the driver's clock at which the replica may campaign.
        until: Duration,
    },
    /// This replica cannot become leader: it is not a voter, or it has yet to apply a committed
    /// membership change or install a snapshot.
    #[error("this replica cannot campaign")]
    NotPromotable,
    /// The message type is local, and is never sent between replicas.
    #[error("message type {msg_type} is local")]
    LocalMessage {
        /// The numeric message type.
        msg_type: i32,
    },
    /// A response from a peer that is not a member of the group.
    #[error("response from peer {from}, which is not a member")]
    UnknownPeer {
        /// The sender named in the message.
        from: PeerId,
    },
    /// The message is invalid: no correct replica would send it.
    #[error("malformed message from peer {from}: {reason}")]
    Malformed {
        /// The sender named in the message.
        from: PeerId,
        /// Why the message is invalid.
        reason: &'static str,
    },
    /// The configuration is inconsistent.
    #[error("invalid configuration: {0}")]
    InvalidConfig(&'static str),
    /// The stored state is inconsistent, and the replica must not start from it.
    #[error("the stored state is inconsistent: {0}")]
    CorruptState(String),
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The reason for refusing a heartbeat that proves the loss of acknowledged entries.
pub(crate) const LOST_ENTRIES: &str = "commit index beyond the end of this log";

impl Error {
    /// Returns whether the leader's message shows that this replica has lost entries that it
    /// acknowledged. The driver should stop the replica, whose vote could discard committed entries.
    #[must_use]
    pub fn shows_lost_entries(&self) -> bool {
        matches!(self, Error::Malformed { reason, .. } if *reason == LOST_ENTRIES)
    }
}

/// Why a membership change was refused. The membership is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeError {
    /// Peer id 0, or an unknown kind of change.
    #[error("change {position} has an invalid peer or type")]
    Invalid {
        /// Zero-based position of the invalid change.
        position: usize,
    },
    /// The change would leave no voter.
    #[error("no voter would remain")]
    NoVoters,
    /// The group must leave its joint membership before it can enter another.
    #[error("the membership is already joint")]
    AlreadyJoint,
    /// There is no joint membership to leave.
    #[error("the membership is not joint")]
    NotJoint,
    /// A stored or received conf state gives a peer two conflicting roles, or has no voter.
    #[error("the conf state is inconsistent")]
    InvalidConfState,
    /// The replica has no membership yet, and is waiting for a snapshot.
    #[error("the membership is unknown")]
    UnknownMembership,
    /// The driver tried to apply a membership change that a newly received snapshot already
    /// includes. The driver can ignore this error. The error never occurs for a change after the
    /// snapshot's index, because the driver reports a snapshot as applied before it applies later
    /// entries.
    #[error("a snapshot has replaced the log")]
    CoveredBySnapshot,
    /// The entry's data cannot be decoded.
    #[error("the entry holds no membership change")]
    Undecodable,
}
