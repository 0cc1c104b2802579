//! Snapshots that a leader generates and sends (`region::snapshot::send`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::peer::state::recovery::{Recovery, STALLED_AFTER};

/// A snapshot that is being generated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GeneratingSnapshot {
    /// The snapshot's index. Until the worker starts, this is the applied index at the time of the
    /// request.
    pub index: u64,
    /// When the worker last reported progress, or when the job was submitted.
    pub progressed_at: Duration,
}

/// A leader's state for generating and sending snapshots.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSends {
    /// Followers that are recovering from a snapshot, by peer ID.
    pub recoveries: BTreeMap<u64, Recovery>,
    pub generating: Option<GeneratingSnapshot>,
    pub generated_at: Option<Duration>,
    /// When this peer became leader. For a short time after that, lagging followers are assumed to
    /// be recovering from the previous leader's snapshot. `None` once that time is over.
    pub leads_since: Option<Duration>,
    /// When this leader started retaining the log for a snapshot, in milliseconds since 1970.
    /// `None` if the log is not being retained.
    pub since_ms: Option<u64>,
    /// When this leader last published which followers need the retained log. `None` if the log is
    /// not retained for any follower.
    pub published_at: Option<Duration>,
    /// Whether the region worker is checking the generated snapshot.
    pub checking: bool,
    /// No snapshot is generated before this time.
    pub not_before: Duration,
    /// If this leader's last snapshot could not be generated for lack of disk space, how much more
    /// space it needed. Otherwise 0.
    pub needed_bytes: u64,
}

impl SnapshotSends {
    /// Returns whether any timeout is pending, in which case the peer must stay awake.
    /// `leads_since` is ignored. It matters only if the log grows, and the writes that grow the log
    /// wake the peer anyway.
    pub(crate) fn has_timers(&self) -> bool {
        self.since_ms.is_some()
            || self.generating.is_some()
            || self.generated_at.is_some()
            || !self.recoveries.is_empty()
    }

    /// Returns the snapshot that is being generated, unless it has stalled.
    pub(crate) fn generating(&self, now: Duration) -> Option<GeneratingSnapshot> {
        self.generating
            .filter(|generating| now < generating.progressed_at + STALLED_AFTER)
    }
}
