//! Tasks from a shard to an apply shard, and their results.
//!
//! Task     [`ApplyTask`]s, in order for each region: entries with the proposals that wait for them
//!          ([`Waiting`]), and changes of the region as a whole.
//! Result   [`ApplyOutput`]: a batch to write, and the effects that follow once it is written. Among them is
//!          the progress of each region, [`Applied`].

use std::sync::Arc;
use std::time::Duration;

use strata_proto::eraftpb::{ConfChangeV2, Entry};
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::RaftApplyState;
use strata_raft::EntryId;
use strata_storage::{Durability, Engine, EngineError, WriteBatch};

use crate::error::Error;
use crate::metrics::write_stages::{ExecutedWrite, WriteTimes};
use crate::request::pending::ReadTask;
use crate::request::{RegionResponse, Reply};

/// A task for an apply shard. Those of one region are executed in order.
#[derive(Debug)]
pub enum ApplyTask {
    /// Apply entries.
    Entries(EntriesTask),
    /// Adds a region whose peer was created by a split. Nothing is written.
    AddRegion {
        /// The region.
        region: Arc<Region>,
        /// Its state on disk.
        state: RaftApplyState,
    },
    /// Writes the first batch of an install (rule `install-repeated`), after the region's entries. Yields
    /// [`RegionChange::InstallBegun`].
    BeginInstall {
        /// The region as the snapshot has it.
        region: Arc<Region>,
        /// Its state as the batch writes it.
        state: RaftApplyState,
        /// To be written, synced.
        batch: WriteBatch,
    },
    /// Writes the region's tombstone (rule `tombstone-before-log`) and removes the region. Yields
    /// [`RegionChange::Destroyed`].
    Destroy {
        /// The region.
        region_id: u64,
        /// To be written, synced.
        batch: WriteBatch,
    },
}

impl ApplyTask {
    /// The region that the task is about.
    pub fn region_id(&self) -> u64 {
        match self {
            ApplyTask::Entries(task) => task.region_id,
            ApplyTask::AddRegion { region, .. } | ApplyTask::BeginInstall { region, .. } => {
                region.id
            }
            ApplyTask::Destroy { region_id, .. } => *region_id,
        }
    }

    /// Bytes of entries, or of the batch, that the task carries.
    pub fn bytes(&self) -> usize {
        match self {
            ApplyTask::Entries(task) => task.entries.iter().map(|entry| entry.data.len()).sum(),
            ApplyTask::AddRegion { .. } => 0,
            ApplyTask::BeginInstall { batch, .. } | ApplyTask::Destroy { batch, .. } => {
                batch.approximate_bytes()
            }
        }
    }
}

/// Entries of one region to be applied, with the proposals that wait for them.
#[derive(Debug)]
pub struct EntriesTask {
    /// The region.
    pub region_id: u64,
    /// Committed entries that are synced in the raft engine, without a gap.
    pub entries: Vec<Entry>,
    /// This store's proposals up to the index of the last entry, ascending.
    pub proposals: Vec<Proposal>,
    /// When the entries were handed over, by the driver's clock.
    pub committed: Duration,
}

/// An entry that this store proposed, with the requests that wait for it.
#[derive(Debug)]
pub struct Proposal {
    /// Term and index of the entry. If another entry was committed at this index, it was overwritten.
    pub id: EntryId,
    /// The requests, in the order of the entry's commands.
    pub waiting: Vec<Waiting>,
}

/// A request that waits for an entry to be applied.
#[derive(Debug)]
pub enum Waiting {
    /// The sender of the next `commands` commands of the entry.
    Write {
        /// How many commands are its own.
        commands: usize,
        /// Takes the outcomes; `None`: the sender was told that its deadline passed.
        reply: Option<Reply>,
        /// When the sender stops waiting.
        deadline: Duration,
        /// Times of the stages up to its proposal.
        times: WriteTimes,
    },
    /// The sender of the entry's next command, one of the system region.
    System {
        /// Takes the response; `None` as above.
        reply: Option<Reply>,
        /// When the sender stops waiting.
        deadline: Duration,
    },
    /// The sender of the entry's change of the region.
    Admin {
        /// Takes the region after the change; `None` as above.
        reply: Option<Reply>,
        /// When the sender stops waiting.
        deadline: Duration,
    },
    /// A read that needs the region's clock at the entry's.
    Clock(ReadTask),
}

impl Waiting {
    /// Answers with an error that concerns the whole entry.
    pub(crate) fn refuse(
        self,
        error: Error,
        out: &mut Vec<(Reply, Result<RegionResponse, Error>)>,
    ) {
        let (reply, error) = match (self, error) {
            (
                Waiting::Write { reply, .. }
                | Waiting::System { reply, .. }
                | Waiting::Admin { reply, .. },
                error,
            ) => (reply, error),
            // A read can always be repeated, so its outcome is never undetermined.
            (Waiting::Clock(read), Error::Undetermined { region_id, leader }) => {
                (Some(read.reply), Error::NotLeader { region_id, leader })
            }
            (Waiting::Clock(read), error) => (Some(read.reply), error),
        };
        out.extend(reply.map(|reply| (reply, Err(error))));
    }

    /// Takes the reply if its deadline has passed.
    pub(crate) fn take_late(&mut self, now: Duration) -> Option<Reply> {
        match self {
            Waiting::Write {
                reply, deadline, ..
            }
            | Waiting::System { reply, deadline }
            | Waiting::Admin { reply, deadline } => reply.take_if(|_| *deadline <= now),
            // Its deadline is checked when it is served.
            Waiting::Clock(_) => None,
        }
    }
}

/// A change of a region itself. One from the log is replayed from it after a crash (rule
/// `change-committed-for-good`). The batch of any other is synced before the shard hears of it.
#[derive(Clone, Debug, PartialEq)]
pub enum RegionChange {
    /// A conf change entry was applied, or refused.
    Conf {
        /// Index of the entry.
        index: u64,
        /// The change of the membership.
        change: ConfChangeV2,
        /// The region with the new membership; `None`: refused, nothing changed.
        region: Option<Arc<Region>>,
    },
    /// The region was split.
    Split(SplitApplied),
    /// This store's peer was removed. Its tombstone is in the same batch.
    Removed {
        /// The region without it.
        region: Arc<Region>,
    },
    /// [`ApplyTask::BeginInstall`] is synced.
    InstallBegun,
    /// [`ApplyTask::Destroy`] is synced.
    Destroyed,
}

/// Result of a split on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitApplied {
    /// The region with its new range.
    pub region: Arc<Region>,
    /// The new regions with this store's peers, in the order of their keys.
    pub created: Vec<(Arc<Region>, Peer)>,
}

/// Progress of a region, for its shard, once the batch is written.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The region.
    pub region_id: u64,
    /// Its apply state.
    pub state: RaftApplyState,
    /// Encoded bytes of the applied entries.
    pub entry_bytes: usize,
    /// Changes of the region, in the order of the log.
    pub changes: Vec<RegionChange>,
}

/// Result of one batch of applied entries.
///
/// The driver writes `batch` first. Only then it delivers the replies, serves the reads, and sends `applied`
/// to the shards of its regions.
#[derive(Debug)]
pub struct ApplyOutput {
    /// To be written to the kv engine.
    pub batch: WriteBatch,
    /// Synced where an install begins or the peer is removed, else unsynced.
    pub durability: Durability,
    /// Replies with their results.
    pub replies: Vec<(Reply, Result<RegionResponse, Error>)>,
    /// Times of the writes among the replies, to be recorded when these are delivered.
    pub(crate) writes: Vec<ExecutedWrite>,
    /// Reads that waited for a clock entry.
    pub reads: Vec<ReadTask>,
    /// Progress by region.
    pub applied: Vec<Applied>,
    /// Tasks that the batch had no room for. They must be applied once it is written, before any other task
    /// of the same regions.
    pub rest: Vec<ApplyTask>,
}

impl ApplyOutput {
    /// Writes the batch, and syncs it if it must be.
    ///
    /// # Errors
    /// As [`Engine::write`].
    pub fn write<E: Engine>(&self, kv: &E) -> Result<(), EngineError> {
        kv.write(&self.batch, self.durability)
    }

    /// Writes the batch if that does not block, neither for a sync nor for a stalled engine. False: nothing
    /// is written, and a thread that may block has to call [`ApplyOutput::write`].
    ///
    /// # Errors
    /// As [`Engine::write`].
    pub fn write_at_once<E: Engine>(&self, kv: &E) -> Result<bool, EngineError> {
        // Remaining tasks would read data that is not written yet.
        let waits = self.durability == Durability::Synced || !self.rest.is_empty();
        if waits {
            return Ok(false);
        }
        kv.write_at_once(&self.batch)
    }
}
