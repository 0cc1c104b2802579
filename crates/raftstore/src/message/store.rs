//! Requests from shards to the store FSM, which is the only writer of `LocalRegions`.
//!
//! A shard's requests are handled in order. Responses go to the region's shard (`shard`).

use std::sync::Arc;

use strata_proto::metapb::{Peer, Region};
use strata_proto::raft_serverpb::RaftMessage;

/// A request that concerns more than one region.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// Reserves the range of a snapshot that has arrived for a peer, unless the range overlaps
    /// another live region or reservation. Response: `ShardEvent::Reserved`. A granted reservation
    /// lasts until the shard sends `EndReservation` or `Destroyed` for the region.
    Reserve {
        /// The region as described by the snapshot.
        region: Region,
        /// The Raft message that contains the snapshot. It is returned in the response.
        message: Box<RaftMessage>,
    },
    /// Ends a region's reservation. Either an earlier `SetRegion` has added the range to
    /// `LocalRegions`, or the snapshot was not used. There is no response.
    EndReservation {
        /// The region.
        region_id: u64,
    },
    /// Updates the range, epoch and membership of a region on this store. There is no response.
    SetRegion {
        /// The updated region.
        region: Arc<Region>,
        /// The region's peer on this store.
        peer: Peer,
    },
    /// Adds all parts of a split region to `LocalRegions` in one change. Response:
    /// `ShardEvent::New` for each new region.
    Split {
        /// The region with its new range.
        region: Arc<Region>,
        /// The new regions with their peers on this store.
        created: Vec<(Arc<Region>, Peer)>,
        /// Whether this store led the region, in which case the new peers campaign immediately.
        campaign: bool,
    },
    /// Widens a merge target and removes the source that it has absorbed, in one change of
    /// `LocalRegions`. Response: `ShardEvent::Absorbed` for the source.
    Absorbed {
        /// The region with its new range.
        region: Arc<Region>,
        /// ID of the absorbed source region.
        source_id: u64,
    },
    /// A peer that was waiting for its first snapshot has been dropped (see
    /// `ShardEvent::Withdraw`). There is no response.
    Withdrawn {
        /// The region.
        region_id: u64,
    },
    /// A message for a region that the shard does not know. Response:
    /// `ShardEvent::UnknownHandled`. If the message creates a peer or needs a reply,
    /// `ShardEvent::Create` or `ShardEvent::SendMessage` is sent as well, possibly later.
    Unknown {
        /// The message.
        message: Box<RaftMessage>,
    },
    /// A region's peer has been destroyed, and its log and data have been deleted. There is no
    /// response.
    Destroyed {
        /// The region as recorded in its tombstone.
        region: Region,
    },
}
