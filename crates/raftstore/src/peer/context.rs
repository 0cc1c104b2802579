//! Inputs and effects of a peer's step.
//!
//! A peer receives a [`StepContext`] with the time, the settings and its shard's [`Outbox`], and
//! puts all its effects into the outbox.
//!
//! In `Shard::flush`, the shard turns the outbox into actions. Messages that need no sync are sent
//! immediately. The log records of all peers become one `LogBatch`, which also carries votes and
//! append responses. The log writer sends those messages right after the sync, without another step
//! of the shard.
//!
//! Invariant: a message in `after_sync` and the log records that it acknowledges are added by the
//! same step, so they are in the same batch.

use std::collections::BTreeMap;

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::{LogFetch, WriteBatch};

use crate::error::Error;
use crate::held_logs::HeldLogs;
use crate::liveness::Liveness;
use crate::message::apply::ApplyTask;
use crate::message::job::RegionJob;
use crate::message::split::SplitProposal;
use crate::message::store::StoreRequest;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::request::pending::ReadTask;
use crate::request::{RegionResponse, Reply};
use crate::space::Shortages;
use crate::throttle::Throttle;
use crate::time::Now;

/// Everything that a step needs besides the peer itself.
pub(crate) struct StepContext<'a> {
    pub now: Now,
    pub store_id: u64,
    pub shard: usize,
    pub shortages: &'a Shortages,
    pub liveness: &'a Liveness,
    pub throttle: &'a mut Throttle,
    /// Number of peers in the shard, at least one.
    pub peers: usize,
    pub options: &'a StoreOptions,
    /// Tracks the logs that this store retains for followers recovering from a snapshot.
    pub held_logs: &'a HeldLogs,
    pub metrics: &'a StoreMetrics,
    pub out: &'a mut Outbox,
}

/// The effects of a shard's peers, which accumulate until `Shard::flush` turns them into actions.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub messages: BTreeMap<u64, Vec<RaftMessage>>,
    /// The largest number of messages that the last `Shard::flush` sent to one store. It is used to
    /// preallocate the message buffers for the next flush.
    pub messages_expected: usize,
    pub replies: Vec<(Reply, Result<RegionResponse, Error>)>,
    pub reads: Vec<ReadTask>,
    /// Log reads to run on a reader thread. They are added and taken within the same flush.
    pub fetches: Vec<LogFetch>,
    pub reports: Vec<RegionHeartbeatRequest>,
    pub log: WriteBatch,
    pub log_sync: bool,
    /// Messages, by store, that are sent after `log` is synced.
    pub after_sync: BTreeMap<u64, Vec<RaftMessage>>,
    /// The Readys whose records in `log` must be synced, as pairs of region ID and Ready number.
    pub logged: Vec<(u64, u64)>,
    pub apply: Vec<ApplyTask>,
    pub jobs: Vec<RegionJob>,
    /// Snapshot messages, each with its recipient's store ID.
    pub snapshots: Vec<(u64, Box<RaftMessage>)>,
    pub store: Vec<StoreRequest>,
    /// Splits to request from the driver.
    pub splits: Vec<SplitProposal>,
    /// Regions whose peers are scheduled for destruction, oldest first.
    pub destroy: Vec<u64>,
}

impl Outbox {
    /// Returns whether a flush would produce any action other than a log batch.
    pub fn has_actions(&self) -> bool {
        let to_others = self.messages.is_empty() && self.snapshots.is_empty();
        let to_callers = self.replies.is_empty() && self.reads.is_empty();
        let to_store = self.apply.is_empty() && self.jobs.is_empty() && self.store.is_empty();
        let to_driver = self.reports.is_empty() && self.splits.is_empty();
        !(to_others && to_callers && to_store && to_driver && self.destroy.is_empty())
    }

    /// Queues an error as the response to a request.
    pub fn refuse(&mut self, reply: Reply, error: Error) {
        self.replies.push((reply, Err(error)));
    }

    /// Queues a message to a store. Does nothing for `None`.
    pub fn send_to(&mut self, store_id: u64, message: Option<RaftMessage>) {
        if let Some(message) = message {
            let capacity = self.messages_expected;
            let messages = self.messages.entry(store_id);
            messages
                .or_insert_with(|| Vec::with_capacity(capacity))
                .push(message);
        }
    }
}
