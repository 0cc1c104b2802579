//! Inputs and effects of a peer's step.
//!
//! Step     A peer gets a [`StepContext`] with the time, the settings and the [`Outbox`] of its shard. It
//!          puts all its effects into the outbox.
//! Flush    The shard turns the outbox into actions. Messages that need no sync leave at once. The log
//!          records of all peers become one `LogBatch`. Votes and append responses travel in it: the log
//!          writer sends them after its sync, without another step of the shard.
//!
//! Invariant: a message in `after_sync` and the log records that it acknowledges are added by the same step,
//! so they are in the same batch.

use std::collections::BTreeMap;

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::{LogFetch, WriteBatch};

use crate::error::{DiskShortage, Error};
use crate::held_logs::HeldLogs;
use crate::message::apply::ApplyTask;
use crate::message::job::RegionJob;
use crate::message::store::StoreRequest;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::region::split::proposal::SplitProposal;
use crate::request::pending::ReadTask;
use crate::request::{RegionResponse, Reply};
use crate::throttle::Throttle;
use crate::time::Now;

/// Everything that a step may use beside its peer.
pub(crate) struct StepContext<'a> {
    pub now: Now,
    pub store_id: u64,
    pub shard: usize,
    /// If set, writes that need disk space are refused.
    pub disk_nearly_full: Option<DiskShortage>,
    pub throttle: &'a mut Throttle,
    /// Number of peers in the shard, at least one.
    pub peers: usize,
    pub options: &'a StoreOptions,
    /// Logs of this store that are kept long for followers that recover by a snapshot.
    pub held_logs: &'a HeldLogs,
    pub metrics: &'a StoreMetrics,
    pub out: &'a mut Outbox,
}

/// Effects that gather until the next flush.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub messages: BTreeMap<u64, Vec<RaftMessage>>,
    /// Most messages to one store in the last flush, as an estimate for the next one.
    pub messages_expected: usize,
    pub replies: Vec<(Reply, Result<RegionResponse, Error>)>,
    pub reads: Vec<ReadTask>,
    /// Filled and emptied within one flush.
    pub fetches: Vec<LogFetch>,
    pub reports: Vec<RegionHeartbeatRequest>,
    pub log: WriteBatch,
    pub log_sync: bool,
    /// Messages by store that leave after `log` is synced.
    pub after_sync: BTreeMap<u64, Vec<RaftMessage>>,
    /// Readys in `log` that must be synced: region and number.
    pub logged: Vec<(u64, u64)>,
    pub apply: Vec<ApplyTask>,
    pub jobs: Vec<RegionJob>,
    /// Snapshot messages with the store of each receiver.
    pub snapshots: Vec<(u64, Box<RaftMessage>)>,
    pub store: Vec<StoreRequest>,
    /// Splits to ask the driver for.
    pub splits: Vec<SplitProposal>,
    /// Regions whose peers are scheduled for destruction, oldest first.
    pub destroy: Vec<u64>,
}

impl Outbox {
    /// True if a flush would return any action but a log batch.
    pub fn has_actions(&self) -> bool {
        let to_others = self.messages.is_empty() && self.snapshots.is_empty();
        let to_callers = self.replies.is_empty() && self.reads.is_empty();
        let to_store = self.apply.is_empty() && self.jobs.is_empty() && self.store.is_empty();
        let to_driver = self.reports.is_empty() && self.splits.is_empty();
        !(to_others && to_callers && to_store && to_driver && self.destroy.is_empty())
    }

    /// Queues a message to a store; does nothing for `None`.
    pub fn send_to(&mut self, store_id: u64, message: Option<RaftMessage>) {
        if let Some(message) = message {
            let room = self.messages_expected;
            let messages = self.messages.entry(store_id);
            messages
                .or_insert_with(|| Vec::with_capacity(room))
                .push(message);
        }
    }
}
