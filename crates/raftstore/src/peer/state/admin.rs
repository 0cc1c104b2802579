//! Administrative requests in progress: a leader transfer (`transfer_leader`), and a membership change or
//! a split (`region`).

use crate::request::pending::PendingRequest;

/// A leader transfer in progress.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// Peer id of the target.
    pub to: u64,
    pub pending: PendingRequest,
}

impl Transfer {
    /// The request that waits for the transfer.
    pub(crate) fn into_pending(self) -> PendingRequest {
        self.pending
    }
}

/// Pending changes of a peer's region.
#[derive(Debug, Default)]
pub(crate) struct PeerChanges {
    /// A request that is not proposed yet: a membership change or a split.
    pub waiting: Option<PendingRequest>,
    /// The joint membership may have to be left.
    pub leave_due: bool,
    /// Index of a split that this leader has proposed and not applied. Writes wait until it is.
    splits_at: Option<u64>,
}

impl PeerChanges {
    /// True if there may be something to propose.
    pub(crate) fn is_due(&self) -> bool {
        self.leave_due || self.waiting.is_some()
    }

    /// A split was proposed at `index`.
    pub(crate) fn begin_split(&mut self, index: u64) {
        self.splits_at = Some(index);
    }

    /// Entries up to `applied` are applied, or this peer leads no more (`None`).
    pub(crate) fn end_split(&mut self, applied: Option<u64>) {
        self.splits_at = self
            .splits_at
            .filter(|index| applied.is_some_and(|applied| applied < *index));
    }

    /// True while writes wait for a split.
    pub(crate) fn is_splitting(&self) -> bool {
        self.splits_at.is_some()
    }

    /// Takes the request that waits.
    pub(crate) fn take(&mut self) -> Option<PendingRequest> {
        self.waiting.take()
    }
}
