//! One simulated store: the production core, its engines and clocks, and queues in place of threads.
//!
//! Inbox       Collects messages, ticks and answers. One step handles all of them.
//! Log lanes   One per Raft shard. A batch is written and synced, the shard is told, and the next
//!             batch starts. A crash can come between any two of these.
//! Apply lanes One per apply shard. Work is executed, its batch is written, the shard is told, and the
//!             next work starts, since it reads what was written.
//!
//! A *life* of a store is one run of its process, from a start to its end.
//!
//! Invariants
//! * A crash drops the core and all queues. The engines keep what [`disk`](crate::world::disk) leaves of them.
//! * Events that a process has scheduled are dropped after its life.
//! * A lane keeps its order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use strata_raftstore::{
    ApplyWork, DataWrite, LocalRegion, LogBatch, Peer, StoreCore, StoreEvent, StoreOptions, Ticker,
    Workers,
};
use strata_storage::snapshot::MemFiles;
use strata_storage::{Engines, MemEngine};

use crate::cluster::Event;
use crate::world::clock::StoreClock;
use crate::world::disk::Disk;

/// A store of a simulated cluster.
pub struct SimStore {
    /// Settings for every start.
    pub options: StoreOptions,
    /// The engines. After a crash, what it has left of them.
    pub engines: Engines<MemEngine>,
    /// The snapshot files. After a crash, what it has left of them.
    pub files: MemFiles,
    /// The clocks.
    pub clock: StoreClock,
    /// Latencies of the disk.
    pub disk: Disk,
    /// The running core; `None` while the store is down.
    pub core: Option<StoreCore<MemEngine>>,
    /// Number of starts and ends so far: odd while the process runs, and different in each life.
    pub(crate) life: u64,
    /// True time until which the whole process is paused.
    pub(crate) paused_until: Duration,
    /// Events that the paused process has still to handle, in order.
    pub(crate) held: Vec<Event>,
    /// True time until which the Raft shards stall, while other threads run.
    pub(crate) stalled_until: Duration,
    /// True once its folder was lost. It restarts empty and is not admitted to the cluster again.
    pub(crate) wiped: bool,
    pub(crate) inbox: Vec<StoreEvent>,
    pub(crate) step_scheduled: bool,
    /// Counts the ticks of this life by the store's clock.
    ticker: Option<Ticker>,
    pub(crate) logs: Vec<LogLane>,
    pub(crate) applies: Vec<ApplyLane>,
    /// The workers of this life.
    pub(crate) workers: Option<Workers<MemEngine>>,
    /// Number of the region worker's latest scheduled work; earlier work is obsolete.
    pub(crate) region_work_number: u64,
    /// By region: the index up to which log entries were deleted in this life.
    pub(crate) log_deleted_to: BTreeMap<u64, u64>,
    /// By region: the truncated index at the start of this life; empty in the first one.
    pub(crate) truncated_at_start: BTreeMap<u64, u64>,
}

/// Batches for the raft engine.
#[derive(Debug, Default)]
pub(crate) struct LogLane {
    pub waiting: VecDeque<LogBatch>,
    /// The batch that is being written. Its changes reach the engine when the write ends, or in a crash.
    pub writing: Option<LogBatch>,
}

/// Work for the kv engine.
#[derive(Debug, Default)]
pub(crate) struct ApplyLane {
    pub waiting: VecDeque<ApplyWork>,
    /// True from the start of some work until its last batch is written.
    pub busy: bool,
    /// The batch that is to be written.
    pub write: Option<DataWrite>,
}

impl LogLane {
    /// Queues a batch behind all others.
    pub(crate) fn push(&mut self, batch: LogBatch) {
        let last = self.waiting.back().or(self.writing.as_ref());
        let last = last.map_or(0, |batch| batch.number);
        assert!(
            batch.number > last,
            "log batch {} comes after {last}",
            batch.number
        );
        self.waiting.push_back(batch);
    }
}

impl SimStore {
    pub(crate) fn new(
        options: StoreOptions,
        engines: Engines<MemEngine>,
        clock: StoreClock,
        disk: Disk,
    ) -> Self {
        SimStore {
            options,
            engines,
            files: MemFiles::new(),
            clock,
            disk,
            core: None,
            life: 0,
            paused_until: Duration::ZERO,
            held: Vec::new(),
            stalled_until: Duration::ZERO,
            wiped: false,
            inbox: Vec::new(),
            step_scheduled: false,
            ticker: None,
            logs: Vec::new(),
            applies: Vec::new(),
            workers: None,
            region_work_number: 0,
            log_deleted_to: BTreeMap::new(),
            truncated_at_start: BTreeMap::new(),
        }
    }

    /// Starts the process with a loaded core, at a true time.
    pub(crate) fn start(&mut self, core: StoreCore<MemEngine>, now: Duration) {
        self.life += 1;
        assert!(
            !self.life.is_multiple_of(2),
            "life {} begins before the last one has ended",
            self.life
        );
        assert!(
            self.inbox.is_empty() && self.held.is_empty(),
            "life {} begins with {} events in its inbox and {} held back",
            self.life,
            self.inbox.len(),
            self.held.len()
        );
        let interval = self.options.tick_interval;
        self.ticker = Some(Ticker::new(interval, self.clock.monotonic(now)));
        self.workers = Some(core.workers(&self.options));
        self.core = Some(core);
        if self.life > 1 {
            let truncated = |peer: &Peer<MemEngine>| {
                (peer.region_id(), peer.raft().storage().truncated().index)
            };
            self.truncated_at_start = self.peers().map(truncated).collect();
        }
        self.logs = (0..self.options.raft_shards)
            .map(|_| LogLane::default())
            .collect();
        self.applies = (0..self.options.apply_shards)
            .map(|_| ApplyLane::default())
            .collect();
    }

    /// Ends the process. The caller replaces the engines.
    pub(crate) fn stop(&mut self) {
        self.life += 1;
        self.core = None;
        self.workers = None;
        self.log_deleted_to.clear();
        self.truncated_at_start.clear();
        self.inbox.clear();
        self.step_scheduled = false;
        self.ticker = None;
        self.paused_until = Duration::ZERO;
        self.stalled_until = Duration::ZERO;
        self.logs.clear();
        self.applies.clear();
    }

    /// True if the store has lost its folder, and so takes no part any more.
    #[must_use]
    pub fn is_wiped(&self) -> bool {
        self.wiped
    }

    /// Number of ticks that are due when a tick event is handled: it may have waited while the process
    /// was paused or its shards stalled.
    pub(crate) fn due_ticks(&mut self, now: Duration) -> u64 {
        let local = self.clock.monotonic(now);
        let Some(ticker) = &mut self.ticker else {
            return 0;
        };
        // The event may be some nanoseconds early.
        let at = local + ticker.wait(local);
        ticker.take(at).map_or(1, |due| due.ticks)
    }

    /// True while the process runs.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.core.is_some()
    }

    /// The directory entry of a region; `None` without a peer of it, or while the store is down.
    #[must_use]
    pub fn entry(&self, region_id: u64) -> Option<Arc<LocalRegion>> {
        self.core.as_ref()?.local_regions().entry(region_id)
    }

    /// The peers of the running process.
    pub(crate) fn peers(&self) -> impl Iterator<Item = &Peer<MemEngine>> {
        let shards = self.core.iter().flat_map(|core| core.shards());
        shards.flat_map(|shard| shard.peers())
    }
}
