//! Snapshots that a leader generates and sends (`region::snapshot::send`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::peer::state::recovery::{Recovery, STALLED_AFTER};

/// A snapshot that is being made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GeneratingSnapshot {
    /// Its index; before the worker begins, the applied index at the request.
    pub index: u64,
    /// When the worker last reported progress, or when the job was given to it.
    pub progressed_at: Duration,
}

/// A leader's state for its snapshots.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSends {
    /// Followers that recover by a snapshot, by peer id.
    pub recoveries: BTreeMap<u64, Recovery>,
    pub generating: Option<GeneratingSnapshot>,
    pub generated_at: Option<Duration>,
    /// When the leadership began, for as long as followers that lag count as recovering.
    pub leads_since: Option<Duration>,
    /// Wall clock in milliseconds since 1970 when the log was first kept for a snapshot, while it is.
    pub since_ms: Option<u64>,
    /// When the followers were last published for which the log is kept, if it is.
    pub shown_at: Option<Duration>,
    /// The region worker is checking the snapshot that can be sent.
    pub checking: bool,
    /// No snapshot is made before this time.
    pub not_before: Duration,
}

impl SnapshotSends {
    /// Whether any of it has a timeout, so that the peer must not hibernate. A new leadership alone is no
    /// reason, as the log grows only with writes.
    pub(crate) fn are_timed(&self) -> bool {
        self.generating.is_some() || self.generated_at.is_some() || !self.recoveries.is_empty()
    }

    /// The snapshot that is being made, unless it has stalled.
    pub(crate) fn generating(&self, now: Duration) -> Option<GeneratingSnapshot> {
        self.generating
            .filter(|generating| now < generating.progressed_at + STALLED_AFTER)
    }
}
