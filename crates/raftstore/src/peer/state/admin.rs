//! Administrative requests in progress: a leader transfer (`transfer_leader`), and a membership change or
//! a split (`region`).

use crate::request::pending::PendingRequest;

/// A leader transfer in progress.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// Peer ID of the target.
    pub to: u64,
    pub pending: PendingRequest,
}

impl Transfer {
    /// Returns the request that waits for the transfer.
    pub(crate) fn into_pending(self) -> PendingRequest {
        self.pending
    }
}

/// Pending changes to a peer's region.
#[derive(Debug, Default)]
pub(crate) struct PeerChanges {
    /// A membership change or split request that has not been proposed yet.
    pub waiting: Option<PendingRequest>,
    /// Whether the leader should propose the conf change that leaves the joint membership.
    pub leave_due: bool,
    /// Index of a split that this leader has proposed but not applied. Writes wait until it is
    /// applied.
    splits_at: Option<u64>,
}

impl PeerChanges {
    /// Returns whether there may be something to propose.
    pub(crate) fn is_due(&self) -> bool {
        self.leave_due || self.waiting.is_some()
    }

    /// Records that a split was proposed at `index`.
    pub(crate) fn begin_split(&mut self, index: u64) {
        self.splits_at = Some(index);
    }

    /// Ends the wait for a proposed split once `applied` has reached the split's index. `None`
    /// means that the leader has changed, and always ends the wait.
    pub(crate) fn end_split(&mut self, applied: Option<u64>) {
        self.splits_at = self
            .splits_at
            .filter(|index| applied.is_some_and(|applied| applied < *index));
    }

    /// Returns whether writes are waiting for a split.
    pub(crate) fn is_splitting(&self) -> bool {
        self.splits_at.is_some()
    }

    /// Takes the waiting request.
    pub(crate) fn take(&mut self) -> Option<PendingRequest> {
        self.waiting.take()
    }
}
