//! The events that a shard handles, and the actions that it requests from its driver.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use strata_proto::metapb::{self, Region};
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::snapshot::SnapshotError;
use strata_storage::{FetchedLog, LogFetch, WriteBatch};

use crate::containment::Containment;
use crate::error::Error;
use crate::liveness::Liveness;
use crate::local_regions::PeerView;
use crate::message::apply::{Applied, ApplyTask};
use crate::message::job::{JobDone, RegionJob};
use crate::message::split::{NewPeer, SplitProposal};
use crate::message::store::StoreRequest;
use crate::request::pending::{PendingRequest, ReadTask};
use crate::request::{RegionResponse, Reply};
use crate::space::Shortages;

/// News for a store's shards that needs no response. Both kinds of store, the running one and the
/// stepped one, pass it on unchanged.
#[derive(Clone, Debug)]
pub enum Notice {
    /// Values in a region have expired by the wall clock but not yet by the region clock.
    /// The leader should propose an entry that advances the region clock.
    AdvanceClock {
        /// The region.
        region_id: u64,
    },
    /// Messages to a store could not be delivered.
    Unreachable {
        /// The store.
        store_id: u64,
    },
    /// Whether the cluster has admitted this store. While it is not admitted, the store drops all
    /// incoming and outgoing Raft messages, and its peers do not tick.
    Admitted(bool),
    /// The set of running stores has changed. Sleeping regions exchange no heartbeats, so they rely
    /// on this to detect failures.
    Liveness(Box<Liveness>),
    /// A client is waiting for a region that has no known leader, and whose peers may be asleep.
    /// They are woken on all its stores.
    Wake(Box<Region>),
    /// The set of stores that lack disk space has changed. A region that cannot commit without those
    /// stores refuses writes, but still serves deletions and reads.
    Shortages(Box<Shortages>),
    /// The rate at which each shard may propose writes, in bytes per second, or `None` for
    /// no limit.
    WriteRate(Option<u64>),
    /// The control plane has decided how this damaged store should behave.
    Containment(Containment),
    /// Requests a report for every region that this store leads, in one batch per shard.
    ReportAll,
    /// Periodic progress report for a snapshot transfer. It arrives after
    /// `SendSnapshot` and before its response. The log after the snapshot is retained as long as
    /// the transfer makes progress.
    SnapshotProgress {
        /// The region.
        region_id: u64,
        /// The receiving peer.
        to_peer_id: u64,
        /// Bytes that the peer's store has received, or `None` while the snapshot is
        /// queued.
        held_bytes: Option<u64>,
    },
    /// Response to `SendSnapshot`. It always arrives.
    SnapshotSent {
        /// The region.
        region_id: u64,
        /// The receiving peer.
        to_peer_id: u64,
        /// Whether the peer's store has the whole snapshot. False if the transfer failed or
        /// never started.
        ok: bool,
    },
}

impl Notice {
    /// Returns which of a store's `shards` Raft shards get this notice.
    pub(crate) fn recipients(&self, shards: usize) -> Range<usize> {
        let region_id = match self {
            Self::Wake(region) => region.id,
            Self::AdvanceClock { region_id }
            | Self::SnapshotProgress { region_id, .. }
            | Self::SnapshotSent { region_id, .. } => *region_id,
            Self::Unreachable { .. }
            | Self::Admitted(_)
            | Self::Liveness(_)
            | Self::Shortages(_)
            | Self::WriteRate(_)
            | Self::Containment(_)
            | Self::ReportAll => return 0..shards,
        };
        let shard = shard_of(region_id, shards);
        shard..shard + 1
    }
}

/// An input event for a shard.
#[derive(Debug)]
pub enum ShardEvent {
    /// A Raft message from another store.
    Message(Box<RaftMessage>),
    /// A client request that the `Gate` has validated.
    Request(Box<PendingRequest>),
    /// A read found a value that has expired by the leader's time but not yet by the region
    /// clock. The leader should propose an entry that advances the region clock.
    NeedsClockEntry(Box<ReadTask>),
    /// Response to [`ShardAction::WriteLog`]: this batch and all earlier batches have been
    /// written. Any of them that required a sync has also been synced.
    LogPersisted {
        /// Number of the batch.
        number: u64,
    },
    /// Response to [`ShardAction::Apply`]: entries have been written to the data engine.
    Applied {
        /// The apply shard.
        apply_shard: usize,
        /// How many of the shard's outstanding apply batches are now complete. Batches complete
        /// in order, oldest first. The number is 0 if the oldest batch has been only partly
        /// applied.
        batches: usize,
        /// Progress of the regions of this shard.
        regions: Vec<Applied>,
    },
    /// A flush or compaction has changed a region's size, so its leader should measure it again.
    Compacted {
        /// The region.
        region_id: u64,
    },
    /// Response to [`StoreRequest::Unknown`]: the store FSM has processed the message.
    UnknownHandled,
    /// Creates a peer with no range, membership or data, and then delivers the message to it.
    Create {
        /// The region. Only its ID and epoch are known.
        region: Box<Region>,
        /// The peer.
        peer: metapb::Peer,
        /// The view in which the shard publishes the peer's state.
        view: Arc<PeerView>,
        /// The message that caused the peer to be created.
        message: Box<RaftMessage>,
    },
    /// Creates the peer of a region that was split off.
    New(NewPeer),
    /// Destroys the peer of a region that another region on this store has absorbed.
    Absorbed {
        /// The absorbed region.
        region_id: u64,
    },
    /// Drops a peer that is waiting for its first snapshot, because another region's snapshot
    /// is about to cover the peer's range. The peer is created again when that other region
    /// applies its split. The response is [`StoreRequest::Withdrawn`]. There is no response if
    /// the peer cannot be dropped.
    Withdraw {
        /// The region.
        region_id: u64,
    },
    /// Sends a message to its recipient's store.
    SendMessage(Box<RaftMessage>),
    /// Response to [`StoreRequest::Reserve`].
    Reserved {
        /// The Raft message with the snapshot.
        message: Box<RaftMessage>,
        /// `Ok` if the range was free and the snapshot files exist.
        result: Result<(), SnapshotError>,
    },
    /// A tick interval has passed. Missed ticks are dropped by the driver.
    Tick,
    /// Response to `FetchLog`.
    LogFetched(Box<FetchedLog>),
    /// Response to `Job`.
    JobDone(JobDone),
    /// News for the shards.
    Notice(Notice),
}

/// The store FSM's response to a [`StoreRequest`]: an event for one shard.
#[derive(Debug)]
pub struct StoreResponse {
    /// The Raft shard.
    pub shard: usize,
    /// The event to deliver.
    pub event: ShardEvent,
}

/// An action that a shard requests from its driver. Actions must be executed in order. As an
/// exception, the driver may execute [`ShardAction::Apply`] after the other actions from the same
/// `Shard::flush`.
#[derive(Debug)]
pub enum ShardAction {
    /// Sends messages to a store. They may be lost, and there is no response.
    Send {
        /// The store.
        to_store_id: u64,
        /// The messages, in order.
        messages: Vec<RaftMessage>,
    },
    /// Writes a batch to the Raft engine, after all earlier batches. Then sends the batch's
    /// `after_sync` messages. Response: [`ShardEvent::LogPersisted`].
    WriteLog(LogBatch),
    /// Passes tasks to an apply shard, in order. All entries must be committed and synced to this
    /// store's Raft engine. Response: [`ShardEvent::Applied`].
    Apply {
        /// The apply shard.
        apply_shard: usize,
        /// The tasks to apply.
        tasks: Vec<ApplyTask>,
    },
    /// Serves a read. The read's engine snapshot is taken only after this action is issued. The
    /// only possible response is [`ShardEvent::NeedsClockEntry`].
    Read(ReadTask),
    /// Reads log entries on another thread. Response: [`ShardEvent::LogFetched`].
    FetchLog(LogFetch),
    /// Delivers the result of a request. There is no response.
    Reply {
        /// Receives the result.
        reply: Reply,
        /// The result.
        result: Result<RegionResponse, Error>,
    },
    /// Sends reports to the scheduler. They may be lost, and there is no response.
    Report(Vec<RegionHeartbeatRequest>),
    /// Requests a split of a region that has grown too large. The split may fail, and there is no
    /// response.
    ProposeSplit(SplitProposal),
    /// Passes a job to the region worker or the log GC worker, in order. Response:
    /// [`ShardEvent::JobDone`].
    Job(RegionJob),
    /// Sends a snapshot and its files to a store. Response: [`Notice::SnapshotSent`].
    SendSnapshot {
        /// The store.
        to_store_id: u64,
        /// The Raft message, whose snapshot metadata describes the files.
        message: Box<RaftMessage>,
    },
    /// Sends a request to the store FSM, in order. Each kind of request documents its response.
    Store(StoreRequest),
}

/// The Raft engine writes of one step, combined across a shard's peers.
#[derive(Clone, Debug, PartialEq)]
pub struct LogBatch {
    /// Sequence number of the batch within its shard, starting at 1.
    pub number: u64,
    /// The changes.
    pub batch: WriteBatch,
    /// Whether the batch must be synced before the response. False if it contains only commit
    /// indexes, which are safe to lose.
    pub sync: bool,
    /// Messages that may be sent only once the batch is durable, such as votes and append
    /// responses, grouped by destination store. They are sent right after the sync, without another
    /// step of the shard, and may be lost.
    pub after_sync: BTreeMap<u64, Vec<RaftMessage>>,
}

/// Returns the Raft shard that owns a region's peer.
pub fn shard_of(region_id: u64, shards: usize) -> usize {
    spread(region_id, shards)
}

/// Returns the apply shard that applies a region's entries.
pub fn apply_shard_of(region_id: u64, apply_shards: usize) -> usize {
    spread(region_id, apply_shards)
}

/// Maps a region ID to a shard by multiplicative hashing.
///
/// A plain modulo could map all regions to one shard, because their IDs are often evenly spaced.
/// For example, a split allocates the IDs of a region and its peers together, and each store
/// initially leads every n-th region.
///
/// Multiplying by an irrational number avoids this: the fractional parts of the products are evenly
/// distributed for any spacing of the IDs (Knuth, volume 3, 6.4). The multiplier is the square root
/// of 2, because the usual golden ratio distributes poorly if the IDs are 3 apart.
fn spread(region_id: u64, shards: usize) -> usize {
    /// The fractional part of the square root of 2, times 2^64.
    const STEP: u64 = 0x6a09_e667_f3bc_c908;
    /// An offset, chosen so that the first regions of a new cluster (IDs from 2 up) are spread
    /// evenly.
    const FIRST: u64 = 4;
    let position = region_id.wrapping_add(FIRST).wrapping_mul(STEP) >> 32;
    ((position * shards as u64) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_that_a_store_initially_leads_are_spread_over_its_shards() {
        let most = |regions: &mut dyn Iterator<Item = u64>, shards| {
            let mut counts = vec![0; shards];
            regions.for_each(|region_id| counts[shard_of(region_id, shards)] += 1);
            counts.into_iter().max()
        };
        // In a cluster of three stores, each store initially leads every third region.
        for first in 2..5 {
            assert_eq!(
                most(&mut (first..8).step_by(3), 2),
                Some(1),
                "starting at region {first}"
            );
            assert_eq!(
                most(&mut (first..14).step_by(3), 2),
                Some(2),
                "starting at region {first}"
            );
        }
        for shards in [2, 3, 4, 8] {
            assert!(most(&mut (2..8), shards) <= Some(6_usize.div_ceil(shards) + 1));
        }
    }

    #[test]
    fn regions_are_spread_evenly_over_shards_for_any_id_stride() {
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
