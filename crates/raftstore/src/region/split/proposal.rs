//! A split that the store requests from its driver.

use std::fmt;

use bytes::Bytes;
use strata_proto::metapb::RegionEpoch;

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
