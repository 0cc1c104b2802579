//! What a leader last reported to the scheduler (`peer::report`).

use std::time::Duration;

use strata_proto::metapb::Peer;

/// The parts of the last report that change without a log entry.
#[derive(Debug, Default)]
pub(crate) struct LastReport {
    /// When the report was last known to be accurate, or `None` if it must be sent again.
    checked_at: Option<Duration>,
    pending: Vec<u64>,
    size: Option<u64>,
}

impl LastReport {
    pub(crate) fn new(now: Duration, pending: &[Peer], size: Option<u64>) -> Self {
        LastReport {
            checked_at: Some(now),
            pending: pending.iter().map(|peer| peer.id).collect(),
            size,
        }
    }

    /// Makes the next report due, even if nothing has changed.
    pub(crate) fn invalidate(&mut self) {
        self.checked_at = None;
    }

    pub(crate) fn is_due(&self, now: Duration, interval: Duration) -> bool {
        self.checked_at.is_none_or(|at| at + interval <= now)
    }

    /// Returns the IDs of the peers that were reported as pending.
    pub(crate) fn pending(&self) -> &[u64] {
        &self.pending
    }

    /// Postpones the next check if the report is still accurate, and returns whether it is.
    pub(crate) fn confirm(&mut self, now: Duration, pending: &[Peer], size: Option<u64>) -> bool {
        let is_accurate = self.checked_at.is_some()
            && self.size == size
            && pending.iter().map(|peer| &peer.id).eq(&self.pending);
        self.checked_at = is_accurate.then_some(now);
        is_accurate
    }
}
