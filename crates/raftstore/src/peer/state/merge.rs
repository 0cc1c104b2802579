//! The state of a peer that takes part in a merge (`admin::merge`).

use std::collections::BTreeSet;
use std::time::Duration;

use strata_proto::metapb::Region;
use strata_proto::stratapb::MergeStatus;

/// The merge state of a region. The region is either the frozen source of a merge, or the target
/// that expects to absorb the source.
#[derive(Debug, Default)]
pub(crate) struct Merging {
    pub status: MergeStatus,
    /// IDs of the source's peers that have confirmed the merge, including this peer.
    pub confirmed: BTreeSet<u64>,
    /// Whether the log GC worker is checking that this store can confirm the merge.
    pub is_confirming: bool,
    /// When the source's leader stops waiting for confirmations and proposes `Thaw`. `None` after a
    /// leader change, because a new leader does not wait for confirmations.
    pub thaw_at: Option<Duration>,
    /// When the source last asked the scheduler whether it was merged away.
    pub asked_at: Option<Duration>,
    /// Whether the target's leader should check if the source has applied `Seal`, and so can be
    /// absorbed.
    pub checks_source: bool,
    /// The source region. Set once the target has reserved the range of a snapshot that covers the
    /// source's last key.
    pub reserved_source: Option<Region>,
}

impl Merging {
    pub(crate) fn new(status: MergeStatus) -> Self {
        Merging {
            status,
            ..Merging::default()
        }
    }
}
