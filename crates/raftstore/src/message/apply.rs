//! Tasks from a shard to an apply shard, and their results.
//!
//! * An [`ApplyTask`] contains either entries and the proposals that wait for them ([`Waiting`]),
//!   or a change to the region as a whole. Each region's tasks are executed in order.
//! * An [`ApplyOutput`] contains a batch to write and the effects that follow the write, including
//!   each region's progress ([`Applied`]).

use std::sync::Arc;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::eraftpb::{ConfChangeV2, Entry};
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::{MergeStatus, RaftApplyState};
use strata_raft::EntryId;
use strata_storage::{Durability, Engine, EngineError, WriteBatch};

use crate::error::Error;
use crate::local_regions::Checkpoint;
use crate::message::job::AfterFlush;
use crate::metrics::write_stages::{ExecutedWrite, WriteTimes};
use crate::request::pending::ReadTask;
use crate::request::{RegionResponse, Reply};

/// A task for an apply shard. The tasks of one region are executed in order.
#[derive(Debug)]
pub enum ApplyTask {
    /// Applies entries.
    Entries(EntriesTask),
    /// Adds a region whose peer was created by a split. Nothing is written.
    AddRegion {
        /// The region.
        region: Arc<Region>,
        /// The region's apply state on disk.
        state: RaftApplyState,
    },
    /// Starts a snapshot install by writing the install's first batch. Runs after the region's
    /// earlier entries have been applied (rule `install-repeated`). Yields
    /// [`RegionChange::InstallBegun`].
    BeginInstall {
        /// The region as described by the snapshot.
        region: Arc<Region>,
        /// The apply state that the batch writes.
        state: RaftApplyState,
        /// The region's merge status according to the snapshot.
        merge: Box<MergeStatus>,
        /// The batch, which sets the state `Applying`.
        batch: WriteBatch,
    },
    /// Writes the region's tombstone (rule `tombstone-before-log`) and removes the region. Yields
    /// [`RegionChange::Destroyed`].
    Destroy {
        /// The region.
        region_id: u64,
        /// The batch, which holds the tombstone.
        batch: WriteBatch,
    },
    /// Continues after [`RegionChange::Skipped`], once that batch is durable.
    Resume {
        /// The region.
        region_id: u64,
    },
}

impl ApplyTask {
    /// Returns the ID of the task's region.
    pub fn region_id(&self) -> u64 {
        match self {
            ApplyTask::Entries(task) => task.region_id,
            ApplyTask::AddRegion { region, .. } | ApplyTask::BeginInstall { region, .. } => {
                region.id
            }
            ApplyTask::Destroy { region_id, .. } | ApplyTask::Resume { region_id } => *region_id,
        }
    }

    /// Returns the size of the task's entries or batch.
    pub fn bytes(&self) -> usize {
        match self {
            ApplyTask::Entries(task) => task.entries.iter().map(|entry| entry.data.len()).sum(),
            ApplyTask::AddRegion { .. } | ApplyTask::Resume { .. } => 0,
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
    /// Consecutive committed entries that are synced to the Raft engine.
    pub entries: Vec<Entry>,
    /// This store's proposals, in ascending index order, up to the last index in `entries`.
    pub proposals: Vec<Proposal>,
    /// When the entries were passed to the apply shard, by the driver's clock.
    pub committed: Duration,
}

/// An entry that this store proposed, with the requests that wait for it.
#[derive(Debug)]
pub struct Proposal {
    /// Term and index of the entry. If a different entry was committed at this index, the proposal
    /// was overwritten.
    pub id: EntryId,
    /// The requests, in the order of the entry's commands.
    pub waiting: Vec<Waiting>,
}

/// A request that waits for an entry to be applied.
#[derive(Debug)]
pub enum Waiting {
    /// A write request. It owns the entry's next commands, and `commands` is their number.
    Write {
        /// Number of commands in the request.
        commands: usize,
        /// Receives the outcomes of the commands. `None` if the request has already timed out.
        reply: Option<Reply>,
        /// When the sender stops waiting.
        deadline: Duration,
        /// The times at which the write passed each stage, up to and including its proposal.
        times: WriteTimes,
    },
    /// A request to the system region. It owns the entry's next command.
    System {
        /// Receives the response. `None` if the request has already timed out.
        reply: Option<Reply>,
        /// When the sender stops waiting.
        deadline: Duration,
    },
    /// An admin request. The entry contains its command.
    Admin {
        /// Receives the changed region. `None` if the request has already timed out.
        reply: Option<Reply>,
        /// When the sender stops waiting.
        deadline: Duration,
    },
    /// A read that waits for this entry to advance the region clock.
    Clock(ReadTask),
}

impl Waiting {
    /// Fails the waiting request with an error that applies to the whole entry.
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
            // A read can always be retried, so its outcome is never undetermined.
            (Waiting::Clock(read), Error::Undetermined { region_id, leader }) => {
                (Some(read.reply), Error::NotLeader { region_id, leader })
            }
            (Waiting::Clock(read), error) => (Some(read.reply), error),
        };
        out.extend(reply.map(|reply| (reply, Err(error))));
    }

    /// If the request's deadline has passed, removes and returns its `Reply`.
    pub(crate) fn take_late(&mut self, now: Duration) -> Option<Reply> {
        match self {
            Waiting::Write {
                reply, deadline, ..
            }
            | Waiting::System { reply, deadline }
            | Waiting::Admin { reply, deadline } => reply.take_if(|_| *deadline <= now),
            // A read's deadline is checked when the read is served.
            Waiting::Clock(_) => None,
        }
    }
}

/// A change to a region's range, membership or existence.
#[derive(Clone, Debug, PartialEq)]
pub enum RegionChange {
    /// A conf change entry was applied, or refused.
    Conf {
        /// Index of the entry.
        index: u64,
        /// The membership change that the entry contains.
        change: ConfChangeV2,
        /// The region with its new membership, or `None` if the change was refused.
        region: Option<Arc<Region>>,
    },
    /// The region was split.
    Split(SplitApplied),
    /// A step of a merge was applied.
    Merge(Box<MergeApplied>),
    /// A checkpoint was applied. The region itself is unchanged.
    Checkpoint(Checkpoint),
    /// This store's peer was removed. Its tombstone is in the same batch.
    Removed {
        /// The region without the removed peer.
        region: Arc<Region>,
    },
    /// The replica has halted, because its next entry needs a damaged file. The string describes
    /// the damage. No more entries are applied until a snapshot is installed.
    Halted(String),
    /// The region's only replica has skipped a command whose data is unreadable. The entry's
    /// replies and the region's later tasks wait for [`ApplyTask::Resume`].
    Skipped,
    /// The batch of [`ApplyTask::BeginInstall`] has been written.
    InstallBegun,
    /// The batch of [`ApplyTask::Destroy`] has been written.
    Destroyed,
}

impl RegionChange {
    /// Returns the step that must wait until the change is durable. Most changes have none, because
    /// their entries are replayed after a crash (rule `commit-before-change`).
    pub(crate) fn after_flush(&self) -> Option<AfterFlush> {
        match self {
            Self::Conf { .. }
            | Self::Split(_)
            | Self::Merge(_)
            | Self::Checkpoint(_)
            | Self::Removed { .. }
            | Self::Halted(_) => None,
            Self::Skipped => Some(AfterFlush::Resume),
            Self::InstallBegun => Some(AfterFlush::Install),
            Self::Destroyed => Some(AfterFlush::Destroy),
        }
    }
}

/// Result of a split on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitApplied {
    /// The region with its new range.
    pub region: Arc<Region>,
    /// The new regions in key order, each with its peer on this store.
    pub created: Vec<(Arc<Region>, Peer)>,
}

/// Result of a step of a merge on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct MergeApplied {
    /// The region after the step.
    pub region: Arc<Region>,
    /// The region's merge status after the step.
    pub status: MergeStatus,
    /// ID of the source region that this merge step has absorbed, if any. The source's tombstone is
    /// in the same batch.
    pub absorbed: Option<u64>,
}

/// A region's apply progress, which is reported to its shard once the batch is written.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The region.
    pub region_id: u64,
    /// The region's apply state.
    pub state: RaftApplyState,
    /// Encoded size of the applied entries.
    pub entry_bytes: usize,
    /// Whether the entries have deleted data other than locks.
    pub has_deleted: bool,
    /// Changes to the region, in log order.
    pub changes: Vec<RegionChange>,
}

/// Result of one batch of applied entries.
///
/// The driver must write `batch` first. Only then does it deliver the replies, serve the reads and
/// send `applied` to the regions' shards.
#[derive(Debug, Default)]
pub struct ApplyOutput {
    /// The batch to write to the data engine.
    pub batch: WriteBatch,
    /// Replies with their results.
    pub replies: Vec<(Reply, Result<RegionResponse, Error>)>,
    /// Stage times of the writes in `replies`, to be recorded when the replies are delivered.
    pub(crate) writes: Vec<ExecutedWrite>,
    /// Reads that waited for one of these entries to advance the region clock, and can now be
    /// served.
    pub reads: Vec<ReadTask>,
    /// Progress by region.
    pub applied: Vec<Applied>,
    /// Tasks that did not fit in the batch. They must be applied after it is written, and before
    /// any other task for the same regions.
    pub rest: Vec<ApplyTask>,
}

impl ApplyOutput {
    /// Returns `Unsynced`, unless a planted fault flushes on the apply thread.
    pub(crate) fn durability(&self) -> Durability {
        let mut changes = self.applied.iter().flat_map(|applied| &applied.changes);
        if planted!(FlushOnApplyThread) && changes.any(|change| change.after_flush().is_some()) {
            return Durability::Synced;
        }
        Durability::Unsynced
    }

    /// Writes the batch.
    ///
    /// # Errors
    /// Same as [`Engine::write`].
    pub fn write<E: Engine>(&self, kv: &E) -> Result<(), EngineError> {
        kv.write(&self.batch, self.durability())
    }

    /// Tries to write the batch without blocking, and returns whether it was written. Returns false
    /// if the engine would stall the write, or if tasks remain in `rest`. A thread that may block
    /// must then call [`ApplyOutput::write`], and apply the remaining tasks.
    ///
    /// # Errors
    /// Same as [`Engine::write`].
    pub fn write_at_once<E: Engine>(&self, kv: &E) -> Result<bool, EngineError> {
        // If tasks remain, leave the batch to the apply thread. The remaining tasks may read the
        // batch's data, so that thread writes the batch before it applies them.
        let waits = self.durability() == Durability::Synced || !self.rest.is_empty();
        if waits {
            return Ok(false);
        }
        kv.write_at_once(&self.batch)
    }
}
