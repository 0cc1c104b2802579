//! A leader transfer in progress (`transfer_leader`), and queued admin commands (`admin::queue`).

use strata_proto::stratapb::merge_command::Step;

use crate::request::RequestBody;
use crate::request::pending::PendingRequest;

/// A leader transfer in progress.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// Peer ID of the target.
    pub to: u64,
    pub pending: PendingRequest,
}

/// The admin commands that a leader has not proposed yet. Also records whether the leader is
/// holding writes back until a proposed change is applied.
#[derive(Debug, Default)]
pub(crate) struct AdminQueue {
    /// An admin request that has not been proposed yet.
    pub waiting: Option<Box<PendingRequest>>,
    /// Whether the leader should propose the conf change that leaves the joint membership.
    pub leave_due: bool,
    /// Index of a split, freeze or merge that this leader has proposed but not applied. Writes wait
    /// until it is applied.
    holds_until: Option<u64>,
}

impl AdminQueue {
    /// Returns whether an admin command may be waiting to be proposed.
    pub(crate) fn is_due(&self) -> bool {
        self.leave_due || self.waiting.is_some()
    }

    /// Holds writes back until the entry at `index` is applied.
    pub(crate) fn hold_writes(&mut self, index: u64) {
        self.holds_until = Some(index);
    }

    /// Stops holding writes back once `applied` has reached the index of the proposed change. Pass
    /// `None` after a leader change, to release the writes unconditionally.
    pub(crate) fn release_writes(&mut self, applied: Option<u64>) {
        self.holds_until = self
            .holds_until
            .filter(|index| applied.is_some_and(|applied| applied < *index));
    }

    /// Returns whether writes must wait for a proposed change to be applied. Writes also wait while
    /// a freeze is queued, so that the slowest follower can catch up.
    pub(crate) fn holds_writes(&self) -> bool {
        let is_freeze = |pending: &PendingRequest| match &pending.request.body {
            RequestBody::Merge(command) => command.step() == Step::Freeze,
            _ => false,
        };
        self.holds_until.is_some() || self.waiting.as_deref().is_some_and(is_freeze)
    }
}
