//! The events that a stepped store handles, and the effects that it requests from its driver.
//!
//! | effect | what the driver does | response |
//! |---|---|---|
//! | `Send` | delivers the messages to a store, or drops them | none |
//! | `WriteLog` | writes to the Raft engine, in order per shard, then sends the batch's `after_sync` messages | `LogPersisted` |
//! | `Apply` | queues the work, in order per shard and apply shard | `Apply` with the same work |
//! | `WriteData` | writes to the data engine, in order per apply shard | `DataWritten`; any remaining tasks yield another `WriteData`, which precedes other work |
//! | `Read` | queues the read | `Serve` with the same task |
//! | `FetchLog` | runs the fetch on the Raft engine, in any order | `LogFetched`, always |
//! | `Reply` | delivers the result | none |
//! | `Job` | passes the job to the appropriate worker, in order | `JobDone` |
//! | `SendSnapshot` | delivers the files and message to a store, or drops them | `SnapshotSent`, always |
//! | `Report` | delivers the reports to the scheduler, or drops them | none |
//! | `ProposeSplit` | obtains new IDs and asks the region's leader to split, or does nothing | none |
//! | `Fatal` | stops the process | none |

use std::time::Duration;

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::{Durability, Engine, EngineError, FetchedLog, LogFetch, WriteBatch};

use crate::error::Error;
use crate::message::apply::{ApplyOutput, ApplyTask};
use crate::message::job::{JobDone, RegionJob};
use crate::message::shard::{LogBatch, Notice};
use crate::message::split::SplitProposal;
use crate::request::pending::ReadTask;
use crate::request::{RegionResponse, Reply, Request};

/// An input event for a store.
#[derive(Debug)]
pub enum StoreEvent {
    /// A Raft message from another store.
    Message(RaftMessage),
    /// A client request that cannot be cancelled.
    Request {
        /// The request.
        request: Request,
        /// Receives the result.
        reply: Reply,
    },
    /// Response to [`StoreEffect::WriteLog`]: the batch has been written. If the batch required
    /// a sync, it has also been synced.
    LogPersisted {
        /// The Raft shard.
        shard: usize,
        /// Sequence number of the batch.
        number: u64,
    },
    /// Response to [`StoreEffect::Apply`]. Makes the apply shard execute the queued work.
    Apply(ApplyWork),
    /// Like [`StoreEvent::Apply`], but models a Raft shard that applies inline. Execution stops
    /// before the first entry that may be slow to apply. The driver then tries
    /// [`DataWrite::write_at_once`], and falls back to a normal write.
    ApplyQuick(ApplyWork),
    /// Response to [`StoreEffect::WriteData`]: the batch has been written.
    DataWritten(DataWrite),
    /// Response to [`StoreEffect::Read`]. Makes the store serve the queued read.
    Serve(ReadTask),
    /// A tick interval has passed. Missed ticks are dropped by the driver.
    Tick,
    /// Response to `FetchLog`.
    LogFetched(Box<FetchedLog>),
    /// Response to `Job`.
    JobDone(JobDone),
    /// News for the shards.
    Notice(Notice),
}

/// An effect that a store requests from its driver. Effects must be executed in order.
#[derive(Debug)]
pub enum StoreEffect {
    /// Send messages to a store.
    Send {
        /// The store.
        to_store_id: u64,
        /// The messages, in order.
        messages: Vec<RaftMessage>,
    },
    /// Write a batch to the Raft engine. Once it is synced, send its [`LogBatch::after_sync`]
    /// messages.
    WriteLog {
        /// The Raft shard that requested the write.
        shard: usize,
        /// The batch.
        batch: LogBatch,
    },
    /// Schedule work on an apply shard.
    Apply(ApplyWork),
    /// Write a batch to the data engine.
    WriteData(DataWrite),
    /// Queue a read for a read thread.
    Read(ReadTask),
    /// Read log entries from the Raft engine.
    FetchLog(LogFetch),
    /// Deliver a result.
    Reply {
        /// Receives the result.
        reply: Reply,
        /// The result.
        result: Result<RegionResponse, Error>,
    },
    /// Send reports to the scheduler.
    Report(Vec<RegionHeartbeatRequest>),
    /// Request a split of a region that has grown too large.
    ProposeSplit(SplitProposal),
    /// Pass a job to the appropriate worker.
    Job(RegionJob),
    /// Send a snapshot to a store, with its files.
    SendSnapshot {
        /// The store.
        to_store_id: u64,
        /// The Raft message, whose snapshot metadata describes the files.
        message: Box<RaftMessage>,
    },
    /// Log this message and stop the process.
    Fatal(String),
}

/// Tasks that a Raft shard sends to an apply shard.
#[derive(Debug)]
pub struct ApplyWork {
    /// The Raft shard that sent the tasks.
    pub shard: usize,
    /// The apply shard.
    pub apply_shard: usize,
    /// The tasks to apply.
    pub tasks: Vec<ApplyTask>,
}

/// A batch for the data engine, with the effects that follow once it is written.
#[derive(Debug)]
pub struct DataWrite {
    /// The Raft shard that sent the tasks.
    pub shard: usize,
    /// The apply shard that built the batch.
    pub apply_shard: usize,
    /// When execution of the batch started.
    pub(crate) begun: Duration,
    pub(crate) output: ApplyOutput,
}

impl DataWrite {
    /// Returns the batch to write.
    pub fn batch(&self) -> &WriteBatch {
        &self.output.batch
    }

    /// Returns whether some tasks did not fit in this batch. If so, another batch follows, before
    /// any other work on the apply shard.
    pub fn has_rest(&self) -> bool {
        !self.output.rest.is_empty()
    }

    /// Writes the batch unless that would block. See [`ApplyOutput::write_at_once`].
    ///
    /// # Errors
    /// Same as `ApplyOutput::write_at_once`.
    pub fn write_at_once(&self, kv: &impl Engine) -> Result<bool, EngineError> {
        self.output.write_at_once(kv)
    }

    /// Returns `Unsynced`, unless a planted fault flushes on the apply thread.
    pub fn durability(&self) -> Durability {
        self.output.durability()
    }
}
