//! A split that the store requests from its driver.

use std::fmt;

use bytes::Bytes;
use strata_proto::metapb::RegionEpoch;

/// A request to split a region.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitProposal {
    /// The region.
    pub region_id: u64,
    /// Its epoch when it was measured.
    pub epoch: Option<RegionEpoch>,
    /// Split keys, ascending: each begins a part.
    pub keys: Vec<Bytes>,
    /// Why.
    pub cause: SplitCause,
}

/// Why the store itself asks for a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitCause {
    /// It holds too much.
    Size,
    /// It is busier than all others of its store together.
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
