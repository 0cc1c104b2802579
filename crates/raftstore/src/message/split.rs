//! The messages that a split involves: a region's measured size, the split request that a shard
//! sends to its driver, and the peers to create.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use strata_proto::metapb::{Peer as PeerMeta, Region, RegionEpoch};

use crate::local_regions::PeerView;

/// Size of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    /// Approximate size on disk.
    pub bytes: u64,
    /// Split keys in ascending order. Empty if the region is small enough or cannot be split.
    pub split_keys: Vec<Bytes>,
    /// Whether the search for split keys was abandoned after scanning too many deleted keys. A
    /// split may still be possible.
    pub search_abandoned: bool,
    /// The state to pass to the next measurement.
    pub uncompressed: Option<Box<Uncompressed>>,
}

impl Measured {
    /// Returns whether a scan has found too much data for a merge.
    pub(crate) fn is_large(&self) -> bool {
        (self.uncompressed.as_ref()).is_some_and(|known| known.is_large == Some(true))
    }
}

/// What a leader knows about its region's uncompressed size (`admin::split::uncompressed`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uncompressed {
    /// The epoch version of the range that this describes.
    pub(crate) version: u64,
    /// Size of the entries that were applied since the last full scan.
    pub(crate) written: u64,
    /// How much may be written before the next full scan.
    pub(crate) room: u64,
    /// Whether the last scan found too much data for a merge. `None` before the first scan.
    pub(crate) is_large: Option<bool>,
    /// The value of `written` from which a small region may have become large.
    pub(crate) small_until: u64,
    /// The largest size on disk since the last scan.
    pub(crate) disk_bytes: u64,
    /// The last scan's split keys, so that a refused split is retried without another scan.
    pub(crate) split_keys: Vec<Bytes>,
}

/// A request to split a region.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitProposal {
    /// The region.
    pub region_id: u64,
    /// The region's epoch when it was measured.
    pub epoch: Option<RegionEpoch>,
    /// Split keys in ascending order. Each is the start key of a part.
    pub keys: Vec<Bytes>,
    /// The reason for the split.
    pub cause: SplitCause,
}

/// The reason why the store itself requests a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitCause {
    /// The region is too large.
    Size,
    /// The region is busier than all other regions on its store combined.
    Load,
}

impl fmt::Display for SplitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SplitCause::Size => "it has grown",
            SplitCause::Load => "it was the busiest region",
        })
    }
}

/// A peer to be created after a split.
#[derive(Debug)]
pub struct NewPeer {
    /// The new region.
    pub region: Arc<Region>,
    /// The peer.
    pub peer: PeerMeta,
    /// The peer's published state, which `LocalRegions` already refers to.
    pub view: Arc<PeerView>,
    /// Whether the peer campaigns immediately, because this store led the old region.
    pub campaign: bool,
}
