//! What happens to a stepped store, and what it asks its driver to do.
//!
//! | effect | what the driver does | answer |
//! |---|---|---|
//! | `Send` | takes the messages to a store, or loses them | none |
//! | `WriteLog` | writes to the raft engine, in order per shard, then sends what the batch says is to be sent after its sync | `LogPersisted` |
//! | `Apply` | nothing yet; in order per shard and apply shard | `Apply` with the same work |
//! | `WriteData` | writes to the kv engine, in order per apply shard | `DataWritten`; after it `WriteData` of the rest, where it has one, before other work |
//! | `Read` | nothing yet | `Serve` with the same task |
//! | `FetchLog` | runs it on the raft engine, in any order | `LogFetched`, always |
//! | `Reply` | delivers the result | none |
//! | `Job` | lets the worker of its kind get to it, jobs in order | `JobDone` |
//! | `SendSnapshot` | takes files and message to a store, or loses them | `SnapshotSent`, always |
//! | `Report` | takes the reports to the scheduler, or loses them | none |
//! | `ProposeSplit` | asks the region's leader for a split, with ids that nobody has; or does nothing | none |
//! | `Fatal` | ends the process | none |

use std::time::Duration;

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::{Durability, Engine, EngineError, FetchedLog, LogFetch, WriteBatch};

use crate::error::{DiskShortage, Error};
use crate::message::apply::{ApplyOutput, ApplyTask};
use crate::message::job::{JobDone, RegionJob};
use crate::message::shard::LogBatch;
use crate::region::split::SplitProposal;
use crate::request::pending::ReadTask;
use crate::request::{RegionResponse, Reply, Request};

/// Everything that can happen to a store.
#[derive(Debug)]
pub enum StoreEvent {
    /// A raft message from another store.
    Message(RaftMessage),
    /// A request from a client, which lets it run whatever becomes of the client.
    Request {
        /// The request.
        request: Request,
        /// Takes the result.
        reply: Reply,
    },
    /// A tick interval has passed.
    Tick,
    /// Answer to [`StoreEffect::WriteLog`]: written, and synced where it asked for it.
    LogPersisted {
        /// The raft shard.
        shard: usize,
        /// Number of the batch.
        number: u64,
    },
    /// Answer to [`StoreEffect::Apply`]: the apply shard gets to it.
    Apply(ApplyWork),
    /// As [`StoreEvent::Apply`], by the shard's own task: up to where it takes long. The driver tries
    /// [`DataWrite::write_at_once`] first.
    ApplyQuick(ApplyWork),
    /// Answer to [`StoreEffect::WriteData`]: written.
    DataWritten(DataWrite),
    /// Answer to [`StoreEffect::Read`]: a reader gets to it.
    Serve(ReadTask),
    /// Values of a region have expired by the wall clock: its leader proposes a clock entry.
    AdvanceClock {
        /// The region.
        region_id: u64,
    },
    /// Response to [`StoreEffect::FetchLog`].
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
    /// Answer to [`StoreEffect::Job`].
    JobDone(JobDone),
    /// What was handed to [`StoreEffect::SendSnapshot`] is on its way still: now and then.
    SnapshotProgress {
        /// The region.
        region_id: u64,
        /// The peer to which it is sent.
        to_peer_id: u64,
        /// Bytes of it that the peer's store has; `None`: it waits for its turn behind others.
        held_bytes: Option<u64>,
    },
    /// Answer to [`StoreEffect::SendSnapshot`].
    SnapshotSent {
        /// The region.
        region_id: u64,
        /// The peer to which it was sent.
        to_peer_id: u64,
        /// True: the peer's store has all of it.
        ok: bool,
    },
}

/// Everything that a store asks its driver to do, in the order given.
#[derive(Debug)]
pub enum StoreEffect {
    /// Send messages to a store.
    Send {
        /// The store.
        to_store_id: u64,
        /// The messages, in order.
        messages: Vec<RaftMessage>,
    },
    /// Write a batch to the raft engine; when that is synced, send its
    /// [`LogBatch::after_sync`].
    WriteLog {
        /// The raft shard that asks.
        shard: usize,
        /// The batch.
        batch: LogBatch,
    },
    /// Let an apply shard get to some work.
    Apply(ApplyWork),
    /// Write a batch to the kv engine.
    WriteData(DataWrite),
    /// Let a reader get to a read.
    Read(ReadTask),
    /// Read log entries from the raft engine.
    FetchLog(LogFetch),
    /// Deliver a result.
    Reply {
        /// Takes the result.
        reply: Reply,
        /// The result.
        result: Result<RegionResponse, Error>,
    },
    /// Hand reports to the scheduler.
    Report(Vec<RegionHeartbeatRequest>),
    /// Have a region split that has grown too large.
    ProposeSplit(SplitProposal),
    /// Hand a job to the worker of its kind.
    Job(RegionJob),
    /// Send a snapshot to a store, with its files.
    SendSnapshot {
        /// The store.
        to_store_id: u64,
        /// The raft message, whose snapshot describes the files.
        message: Box<RaftMessage>,
    },
    /// End the process: the line to log.
    Fatal(String),
}

/// Entries on their way from a raft shard to an apply shard.
#[derive(Debug)]
pub struct ApplyWork {
    /// The raft shard that asks.
    pub shard: usize,
    /// The apply shard.
    pub apply_shard: usize,
    /// What to apply.
    pub tasks: Vec<ApplyTask>,
}

/// A batch for the kv engine, with what may leave once it is written.
#[derive(Debug)]
pub struct DataWrite {
    /// The raft shard whose work it is.
    pub shard: usize,
    /// The apply shard that made it.
    pub apply_shard: usize,
    /// When its execution began.
    pub(crate) begun: Duration,
    pub(crate) output: ApplyOutput,
}

impl DataWrite {
    /// What to write.
    pub fn batch(&self) -> &WriteBatch {
        &self.output.batch
    }

    /// True if the work had no room in this batch: another one of it follows, which goes
    /// before other work of the apply shard.
    pub fn has_rest(&self) -> bool {
        !self.output.rest.is_empty()
    }

    /// Writes it if nothing has to be waited for; see [`ApplyOutput::write_at_once`].
    ///
    /// # Errors
    /// As there.
    pub fn write_at_once(&self, kv: &impl Engine) -> Result<bool, EngineError> {
        self.output.write_at_once(kv)
    }

    /// Whether the batch has to be synced.
    pub fn durability(&self) -> Durability {
        self.output.durability
    }
}
