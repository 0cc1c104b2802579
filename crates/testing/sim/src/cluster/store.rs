//! One simulated store: the production core, its engines and clocks, and queues in place of
//! threads.
//!
//! * The inbox collects messages, ticks and completions. One step handles all of them.
//! * Each Raft shard has a queue of log batches, called its log lane. The lane writes and syncs a
//!   batch, notifies the shard, and starts the next batch. A crash can occur between any two of
//!   these steps.
//! * Each apply shard has a queue of work, called its apply lane. The lane executes a work item,
//!   writes its batch and notifies the shard. Only then does the next item start, because it may
//!   read what the previous item wrote.
//!
//! A store's *process generation* identifies one run of its process, from startup to exit.
//!
//! Invariants:
//! * A crash drops the core and all queues. [`disk`](crate::world::disk) decides which engine data
//!   survives.
//! * Events that a process has scheduled are dropped when it ends.
//! * A lane processes its work in order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use strata_control::LogSyncs;
use strata_raftstore::{
    ApplyWork, DataWrite, LocalRegion, LogBatch, MajorityClock, Now, Peer, StoreCore, StoreEvent,
    StoreOptions, Ticker, Workers,
};
use strata_storage::snapshot::MemFiles;
use strata_storage::{Engines, MemEngine};

use crate::cluster::Event;
use crate::control::Sensors;
use crate::world::clock::StoreClock;
use crate::world::disk::Disk;

/// A store of a simulated cluster.
pub struct SimStore {
    /// The settings that the store starts with.
    pub options: StoreOptions,
    /// The engines. After a crash, they hold only the data that survived.
    pub engines: Engines<MemEngine>,
    /// The snapshot files. After a crash, they hold only the data that survived.
    pub files: MemFiles,
    /// The store's monotonic and wall clocks.
    pub clock: StoreClock,
    /// Latencies of the disk.
    pub disk: Disk,
    /// The running core, or `None` while the store is down.
    pub core: Option<StoreCore<MemEngine>>,
    /// The process generation. It is incremented on every start and stop, so it is odd while the
    /// process runs.
    pub(crate) generation: u64,
    /// Simulation time until which the whole process is paused.
    pub(crate) paused_until: Duration,
    /// Deferred events that the paused process has yet to handle, in order.
    pub(crate) held: Vec<Event>,
    /// Simulation time until which the Raft shards stall, while other threads run.
    pub(crate) stalled_until: Duration,
    /// Simulation time until which the flushes of the data engine wait.
    pub(crate) flushes_wait_until: Duration,
    /// Whether the store has lost its data directory. A wiped store restarts empty and is not
    /// readmitted to the cluster.
    pub(crate) wiped: bool,
    /// Whether the wiped store runs on a copy of its directory instead of an empty one.
    pub(crate) is_reverted: bool,
    /// Whether no store has accepted that copy yet. Until then, it exchanges no Raft messages.
    pub(crate) awaits_handshake: bool,
    /// The original data directory of a wiped store, kept if the store will get it back later.
    pub(crate) original: Option<(Engines<MemEngine>, MemFiles)>,
    /// Whether the control plane has ever admitted the store.
    pub(crate) was_admitted: bool,
    /// The highest cluster level that the store's binary supports.
    pub(crate) binary_level: u64,
    /// The highest cluster level supported by any binary that the store has run, including the
    /// current one.
    pub(crate) highest_level: u64,
    /// Whether the process has been told to stop gracefully.
    pub(crate) is_stopping: bool,
    /// Simulation time at which the process began its graceful stop.
    pub(crate) leaving_since: Option<Duration>,
    /// The wall-clock time according to the majority of the stores, as estimated by the control
    /// plane.
    pub(crate) majority_clock: MajorityClock,
    pub(crate) sensors: Arc<Mutex<Sensors>>,
    pub(crate) inbox: Vec<StoreEvent>,
    pub(crate) step_scheduled: bool,
    /// Counts the ticks of the current process on the store's clock.
    ticker: Option<Ticker>,
    pub(crate) logs: Vec<LogLane>,
    pub(crate) applies: Vec<ApplyLane>,
    /// The workers of the current process.
    pub(crate) workers: Option<Workers<MemEngine>>,
    /// Sequence number of the region worker's latest scheduled step. Earlier steps are obsolete.
    pub(crate) region_work_number: u64,
    /// The index up to which the current process has deleted log entries, by region.
    pub(crate) log_deleted_to: BTreeMap<u64, u64>,
    /// Each region's truncated index at the time when the current process started. The map is empty
    /// until the first restart.
    pub(crate) truncated_at_start: BTreeMap<u64, u64>,
}

/// A Raft shard's queue of batches for the Raft engine.
#[derive(Debug, Default)]
pub(crate) struct LogLane {
    pub waiting: VecDeque<LogBatch>,
    /// The batch that is being written. Its changes reach the engine when the write completes or
    /// the store crashes.
    pub writing: Option<LogBatch>,
    /// When the sync of the `writing` batch began, on the store's clock.
    pub syncing_since: Option<Duration>,
}

/// An apply shard's queue of work for the data engine.
#[derive(Debug, Default)]
pub(crate) struct ApplyLane {
    pub waiting: VecDeque<ApplyWork>,
    /// True from the start of a work item until its last batch is written.
    pub busy: bool,
    /// The batch that is waiting to be written.
    pub write: Option<DataWrite>,
    /// Simulation time at which `write` was built.
    pub write_since: Duration,
}

impl LogLane {
    /// Appends a batch to the queue.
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
        binary_level: u64,
    ) -> Self {
        SimStore {
            options,
            engines,
            files: MemFiles::new(),
            clock,
            disk,
            core: None,
            generation: 0,
            paused_until: Duration::ZERO,
            held: Vec::new(),
            stalled_until: Duration::ZERO,
            flushes_wait_until: Duration::ZERO,
            wiped: false,
            is_reverted: false,
            awaits_handshake: false,
            original: None,
            was_admitted: false,
            binary_level,
            highest_level: binary_level,
            is_stopping: false,
            leaving_since: None,
            majority_clock: MajorityClock::UNKNOWN,
            sensors: Arc::default(),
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

    /// Starts the process with a loaded core. `now` is the simulation time.
    pub(crate) fn start(&mut self, core: StoreCore<MemEngine>, now: Duration) {
        self.generation += 1;
        assert!(
            !self.generation.is_multiple_of(2),
            "generation {} starts before the previous process has ended",
            self.generation
        );
        assert!(
            self.inbox.is_empty() && self.held.is_empty(),
            "generation {} starts with {} events in its inbox and {} deferred events",
            self.generation,
            self.inbox.len(),
            self.held.len()
        );
        let interval = self.options.tick_interval;
        self.ticker = Some(Ticker::new(interval, self.clock.monotonic(now)));
        self.workers = Some(core.workers(&self.options));
        self.core = Some(core);
        if self.generation > 1 {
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
        self.generation += 1;
        self.core = None;
        self.workers = None;
        self.log_deleted_to.clear();
        self.truncated_at_start.clear();
        self.inbox.clear();
        self.step_scheduled = false;
        self.ticker = None;
        self.paused_until = Duration::ZERO;
        self.stalled_until = Duration::ZERO;
        (self.is_stopping, self.leaving_since, self.majority_clock) =
            (false, None, MajorityClock::UNKNOWN);
        self.sensors.lock().log_syncs = LogSyncs::default();
        self.logs.clear();
        self.applies.clear();
    }

    /// Returns whether the store has lost its data directory, and therefore no longer participates
    /// in the cluster.
    #[must_use]
    pub fn is_wiped(&self) -> bool {
        self.wiped
    }

    /// Returns the number of ticks that are due when a tick event is handled. Several may be due if
    /// the process was paused or its shards were stalled.
    pub(crate) fn due_ticks(&mut self, now: Duration) -> u64 {
        let local = self.clock.monotonic(now);
        let Some(ticker) = &mut self.ticker else {
            return 0;
        };
        // Advance to the tick's due time, because the event may fire a few nanoseconds early.
        let at = local + ticker.wait(local);
        ticker.take(at).map_or(1, |due| due.ticks)
    }

    /// Converts a simulation time into the monotonic and wall-clock times that the store uses.
    pub fn now(&self, now: Duration) -> Now {
        let Now { monotonic, wall_ms } = self.clock.now(now);
        Now {
            monotonic,
            wall_ms: self.majority_clock.trusted_wall_ms(wall_ms, monotonic),
        }
    }

    /// Records that a log lane begins or ends a sync. `now` is the simulation time.
    pub(crate) fn set_syncing(&mut self, lane: usize, is_syncing: bool, now: Duration) {
        let (now, syncs) = (
            self.clock.monotonic(now),
            &mut self.sensors.lock().log_syncs,
        );
        let since = &mut self.logs[lane].syncing_since;
        if let Some(since) = std::mem::replace(since, is_syncing.then_some(now)) {
            (syncs.count, syncs.total) = (syncs.count + 1, syncs.total + (now - since));
        }
        syncs.pending_since = self.logs.iter().filter_map(|lane| lane.syncing_since).min();
    }

    /// Returns whether the process is running.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.core.is_some()
    }

    /// Returns the store's local state of a region, or `None` if the store is down or has no peer
    /// of the region.
    #[must_use]
    pub fn entry(&self, region_id: u64) -> Option<Arc<LocalRegion>> {
        self.core.as_ref()?.local_regions().entry(region_id)
    }

    /// Returns the peers of the running process.
    pub(crate) fn peers(&self) -> impl Iterator<Item = &Peer<MemEngine>> {
        let shards = self.core.iter().flat_map(|core| core.shards());
        shards.flat_map(|shard| shard.peers())
    }
}
