//! What happens to a shard, and what it asks its driver to do.

use std::collections::BTreeMap;
use std::sync::Arc;

use strata_proto::metapb::{self, Region};
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::snapshot::SnapshotError;
use strata_storage::{FetchedLog, LogFetch, WriteBatch};

use crate::error::{DiskShortage, Error};
use crate::local_regions::PeerView;
use crate::message::apply::{Applied, ApplyTask};
use crate::message::job::{JobDone, RegionJob};
use crate::message::store::StoreRequest;
use crate::region::split::{NewPeer, SplitProposal};
use crate::request::pending::{PendingRequest, ReadTask};
use crate::request::{RegionResponse, Reply};

/// Everything that can happen to a shard.
#[derive(Debug)]
pub enum ShardEvent {
    /// A raft message from another store.
    Message(Box<RaftMessage>),
    /// A request that has passed the gate.
    Request(Box<PendingRequest>),
    /// A read under the lease met a value that only the leader's time lets expire.
    NeedsClockEntry(Box<ReadTask>),
    /// A tick interval has passed. Missed ticks are dropped by the driver.
    Tick,
    /// Answer to [`ShardAction::WriteLog`]: this batch and all before it are written, and
    /// synced where they asked for it.
    LogPersisted {
        /// Number of the batch.
        number: u64,
    },
    /// Answer to [`ShardAction::Apply`]: entries are in the kv engine.
    Applied {
        /// The apply shard.
        apply_shard: usize,
        /// How many of the oldest unanswered batches are complete now; 0: more of the oldest one
        /// follows.
        batches: usize,
        /// Progress of the regions of this shard.
        regions: Vec<Applied>,
    },
    /// Values of a region have expired by the wall clock: its leader proposes a clock entry.
    AdvanceClock {
        /// The region.
        region_id: u64,
    },
    /// Response to [`ShardAction::FetchLog`].
    LogFetched(Box<FetchedLog>),
    /// Messages to a store did not arrive.
    Unreachable {
        /// The store.
        store_id: u64,
    },
    /// The store is admitted to its cluster, or barred.
    Admitted(bool),
    /// The disk is nearly full, or has room again.
    DiskNearlyFull(Option<DiskShortage>),
    /// Bytes of writes per second that each shard may propose; `None`: no limit.
    WriteRate(Option<u64>),
    /// Report every region that is led here.
    ReportAll,
    /// Answer to [`ShardAction::Job`].
    JobDone(JobDone),
    /// A snapshot that was handed to [`ShardAction::SendSnapshot`] is on its way still. Comes now
    /// and then before the answer, while it gets on.
    SnapshotProgress {
        /// The region.
        region_id: u64,
        /// The peer to which it is sent.
        to_peer_id: u64,
        /// Bytes of it that the peer's store has; `None`: it waits for its turn behind others.
        held_bytes: Option<u64>,
    },
    /// Answer to [`ShardAction::SendSnapshot`]; comes for every one of them.
    SnapshotSent {
        /// The region.
        region_id: u64,
        /// The peer to which it was sent.
        to_peer_id: u64,
        /// True: the peer's store has all of it. False: it failed, or was not tried.
        ok: bool,
    },
    /// Answer to [`StoreRequest::Unknown`]: the message is judged.
    UnknownHandled,
    /// Create a peer without range, membership and data; then let it take its message.
    Create {
        /// Id and epoch of the region; nothing else is known.
        region: Box<Region>,
        /// The peer.
        peer: metapb::Peer,
        /// What the shard publishes of it.
        view: Arc<PeerView>,
        /// The message that creates it.
        message: Box<RaftMessage>,
    },
    /// Make the peer of a region that was split off.
    New(NewPeer),
    /// Let go of a peer that waits for its first snapshot: another region is about to cover its range, and
    /// may hold what it waits for. Answer: [`StoreRequest::Withdrawn`], unless the peer is not silent.
    Withdraw {
        /// The region.
        region_id: u64,
    },
    /// Send a message to the store of its receiver.
    SendMessage(Box<RaftMessage>),
    /// Answer to [`StoreRequest::Reserve`].
    Reserved {
        /// The raft message with the snapshot.
        message: Box<RaftMessage>,
        /// Whether the range was free and the files are here.
        result: Result<(), SnapshotError>,
    },
}

/// Everything that a shard asks its driver to do, in the order given; [`ShardAction::Apply`] may
/// come after the others of its flush.
#[derive(Debug)]
pub enum ShardAction {
    /// Send messages to a store; they may be lost. No answer.
    Send {
        /// The store.
        to_store_id: u64,
        /// The messages, in order.
        messages: Vec<RaftMessage>,
    },
    /// Write a batch to the raft engine, batches in order; then send what waits for it.
    /// Answer: [`ShardEvent::LogPersisted`].
    WriteLog(LogBatch),
    /// Hand tasks to an apply shard, batches in order. Precondition: all entries are
    /// committed, and synced in this store's raft engine. Answer: [`ShardEvent::Applied`].
    Apply {
        /// The apply shard.
        apply_shard: usize,
        /// What to apply.
        tasks: Vec<ApplyTask>,
    },
    /// Serve a read on a snapshot taken from now on. Answer: [`ShardEvent::NeedsClockEntry`],
    /// or none.
    Read(ReadTask),
    /// Read log entries on another thread. Response: [`ShardEvent::LogFetched`].
    FetchLog(LogFetch),
    /// Deliver a result. No answer.
    Reply {
        /// Takes the result.
        reply: Reply,
        /// The result.
        result: Result<RegionResponse, Error>,
    },
    /// Hand reports to the scheduler; they may be lost. No answer.
    Report(Vec<RegionHeartbeatRequest>),
    /// Have a region split that has grown too large; that may fail. No answer.
    ProposeSplit(SplitProposal),
    /// Hand a job to the region worker, or to the log gc worker, jobs in order. Answer:
    /// [`ShardEvent::JobDone`].
    Job(RegionJob),
    /// Send a snapshot to a store, with its files. Answer: [`ShardEvent::SnapshotSent`].
    SendSnapshot {
        /// The store.
        to_store_id: u64,
        /// The raft message, whose snapshot describes the files.
        message: Box<RaftMessage>,
    },
    /// Ask the store FSM, requests in order. Answer: as each request says.
    Store(StoreRequest),
}

/// What several peers append to the raft engine in one step.
#[derive(Clone, Debug, PartialEq)]
pub struct LogBatch {
    /// Number of the batch within its shard, counted from 1.
    pub number: u64,
    /// The changes.
    pub batch: WriteBatch,
    /// True: the batch must be synced before it is answered. False: it holds nothing but
    /// commit indices, which may be lost.
    pub sync: bool,
    /// Messages by store that promise what is in the batch, as votes and answers to appends
    /// do. They leave when it is synced, without another step of the shard; they may be lost.
    pub after_sync: BTreeMap<u64, Vec<RaftMessage>>,
}

/// The raft shard that owns a region's peer.
pub fn shard_of(region_id: u64, shards: usize) -> usize {
    spread(region_id, shards)
}

/// The apply shard that applies a region's entries.
pub fn apply_shard_of(region_id: u64, apply_shards: usize) -> usize {
    spread(region_id, apply_shards)
}

/// A split takes ids for a region and its peers together, so those of its regions lie some numbers apart,
/// and their remainder by the number of shards would be the same for all. So do those of the regions that
/// one store leads first. Multiples of an irrational number fill the range between two integers evenly,
/// whatever the step (Knuth, volume 3, 6.4); of the square root of 2 also in steps of 3, where those of the
/// golden ratio gather.
fn spread(region_id: u64, shards: usize) -> usize {
    /// The fraction of the square root of 2, of 2^64.
    const STEP: u64 = 0x6a09_e667_f3bc_c908;
    /// Spreads the first regions of a new cluster, from 2 on.
    const FIRST: u64 = 4;
    let place = region_id.wrapping_add(FIRST).wrapping_mul(STEP) >> 32;
    ((place * shards as u64) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_regions_that_a_store_leads_are_spread_evenly() {
        let most = |regions: &mut dyn Iterator<Item = u64>, shards| {
            let mut counts = vec![0; shards];
            regions.for_each(|region_id| counts[shard_of(region_id, shards)] += 1);
            counts.into_iter().max()
        };
        // Of three stores each leads every third region.
        for first in 2..5 {
            assert_eq!(
                most(&mut (first..8).step_by(3), 2),
                Some(1),
                "from region {first} on"
            );
            assert_eq!(
                most(&mut (first..14).step_by(3), 2),
                Some(2),
                "from region {first} on"
            );
        }
        for shards in [2, 3, 4, 8] {
            assert!(most(&mut (2..8), shards) <= Some(6_usize.div_ceil(shards) + 1));
        }
    }

    #[test]
    fn regions_are_spread_evenly_however_far_apart_their_ids_lie() {
        const REGIONS: u64 = 64;
        for shards in [1, 2, 3, 4, 8, 16] {
            for apart in 1..=8 {
                let mut counts = vec![0; shards];
                for number in 0..REGIONS {
                    counts[shard_of(1_000_000 + number * apart, shards)] += 1;
                }
                let most = counts.iter().max().unwrap();
                assert!(
                    *most <= 2 * REGIONS as usize / shards,
                    "{shards} shards, ids {apart} apart: {counts:?}"
                );
            }
        }
    }
}
