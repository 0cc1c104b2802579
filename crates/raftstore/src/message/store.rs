//! Requests from shards to the store FSM, which alone changes the directory, and the answers.
//!
//! The requests of a shard are handled in order. Answers go to the region's shard.

use std::sync::Arc;

use strata_proto::metapb::{Peer, Region};
use strata_proto::raft_serverpb::RaftMessage;

use crate::message::shard::ShardEvent;

/// A request that concerns more than one region.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// A snapshot has arrived for a peer: reserve its range, unless another live region or reservation
    /// overlaps it. Answer: [`ShardEvent::Reserved`]. A granted reservation lasts until the region's
    /// `EndReservation` or `Destroyed`.
    Reserve {
        /// The region as the snapshot has it.
        region: Region,
        /// The raft message that holds the snapshot; comes back with the answer.
        message: Box<RaftMessage>,
    },
    /// End the reservation of a region: an earlier `SetRegion` has put the range into the directory, or the
    /// snapshot was not used. No answer.
    EndReservation {
        /// The region.
        region_id: u64,
    },
    /// The peer of a region on this store now has this range, epoch and membership. No
    /// answer.
    SetRegion {
        /// The region as it is from now on.
        region: Arc<Region>,
        /// Its peer on this store.
        peer: Peer,
    },
    /// A region was split: put all parts into the directory in one change. Answer: [`ShardEvent::New`] for
    /// each new region.
    Split {
        /// The region with its new range.
        region: Arc<Region>,
        /// The new regions with their peers on this store.
        created: Vec<(Arc<Region>, Peer)>,
        /// The region was led here: the new peers campaign at once.
        campaign: bool,
    },
    /// A peer that waited for its first snapshot was removed: see [`ShardEvent::Withdraw`]. No answer.
    Withdrawn {
        /// The region.
        region_id: u64,
    },
    /// A message for a region that the shard does not know. Answer: [`ShardEvent::UnknownHandled`]. If the
    /// message creates a peer, or needs a reply, [`ShardEvent::Create`] or [`ShardEvent::SendMessage`]
    /// comes as well, possibly later.
    Unknown {
        /// The message.
        message: Box<RaftMessage>,
    },
    /// The peer of a region is destroyed, its log and data are deleted. No answer.
    Destroyed {
        /// The region as its tombstone has it.
        region: Region,
    },
}

/// An event for one shard.
#[derive(Debug)]
pub struct StoreResponse {
    /// The raft shard.
    pub shard: usize,
    /// What it has to take.
    pub event: ShardEvent,
}
