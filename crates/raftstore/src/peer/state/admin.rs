//! A leader transfer in progress (`transfer_leader`), and queued admin commands (`admin::queue`).

use crate::request::pending::PendingRequest;

/// A leader transfer in progress.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// Peer ID of the target.
    pub to: u64,
    pub pending: PendingRequest,
}

/// The admin commands that a leader has yet to propose, and the split that holds back its writes.
#[derive(Debug, Default)]
pub(crate) struct AdminQueue {
    /// An admin request that has not been proposed yet.
    pub waiting: Option<PendingRequest>,
    /// Whether the leader should propose the conf change that leaves the joint membership.
    pub leave_due: bool,
    /// Index of a split that this leader has proposed but not applied. Writes wait until it is
    /// applied.
    splits_at: Option<u64>,
}

impl AdminQueue {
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
}
