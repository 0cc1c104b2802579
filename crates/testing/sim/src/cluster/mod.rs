//! A whole cluster in one thread, driven by one seed.
//!
//! This is a discrete event simulation. One queue holds all future events, such as message
//! arrivals, ticks, completed writes, requests and responses. The cluster takes the next event,
//! passes it to its store or client, and schedules the resulting events, each after a random delay.
//! The stores run the production core ([`strata_raftstore::StoreCore`]), and the cluster acts as
//! their runtime.
//!
//! Other modules handle the effects of stores (`effects`), requests (`calls`), faults (`faults`)
//! and the final checks (`checks`).
//!
//! Invariant: a run depends only on the seed, the options and the test's calls.

pub(crate) mod counters;
mod crashes;
mod draws;
pub(crate) mod effects;
pub(crate) mod guard;
pub(crate) mod options;
pub(crate) mod snapshots;
pub(crate) mod store;
mod streams;
pub(crate) mod system;
pub(crate) mod tap;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{SnapshotFrame, SnapshotReply};
use strata_raftstore::{
    Error, LocalRegion, ReadTask, RegionResponse, SYSTEM_REGION_ID, StoreEvent, SystemStateMachine,
};
use strata_storage::{Cf, EngineError, Fault, ReadView};

use crate::checks::commits::Commits;
use crate::checks::freshness::Freshness;
use crate::checks::leases::LedTerms;
use crate::checks::merges::Merges;
use crate::checks::online::OnlineChecker;
use crate::checks::promises::Promises;
use crate::checks::replicas::replica_checksum;
use crate::checks::sums::Sums;
use crate::checks::violation::Violation;
use crate::clients::calls::{Call, PendingWrite};
use crate::clients::{Client, ClientId};
use crate::cluster::counters::Counters;
use crate::cluster::options::ClusterOptions;
use crate::cluster::snapshots::SnapshotStream;
use crate::cluster::store::SimStore;
use crate::cluster::system::SystemMachine;
use crate::control::ControlPlanes;
use crate::faults::combined::FaultStep;
use crate::faults::kind::Strike;
use crate::faults::slow_flushes::SlowFlushes;
use crate::faults::{Armed, Repair};
use crate::planted::Planted;
use crate::tasks::{Executor, Job};
use crate::txn::Transactions;
use crate::world::network::Network;
use crate::world::queue::EventQueue;
use crate::world::trace::Trace;
use strata_checker::history::History;

/// How often [`Cluster::run_until`] checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Number of ticks, summed over all stores, between two replica comparisons. With five stores, this
/// gives about three comparisons per second.
const TICKS_BETWEEN_CHECKSUMS: u64 = 32;

/// Peers that are added without the scheduler get IDs above this value. Region 1's allocator never
/// gets this far in a run, so the IDs cannot collide.
const FIRST_NEW_ID: u64 = 1 << 40;

/// An event in the queue.
pub(crate) enum Event {
    /// Raft messages arrive.
    Deliver { to: u64, messages: Vec<RaftMessage> },
    /// Internal work of a store's process. It is dropped if the process has ended.
    Process {
        store: u64,
        generation: u64,
        event: ProcessEvent,
    },
    /// A request arrives at its store.
    Request { call: u64 },
    /// A response arrives at its client.
    RegionResponse {
        call: u64,
        result: Box<Result<RegionResponse, Error>>,
    },
    /// A client stops waiting for a response.
    ResponseTimeout { call: u64 },
    /// A store restarts, unless it has already restarted since the event was scheduled.
    Restart { store: u64, generation: u64 },
    /// A frame of a snapshot arrives at its receiver.
    SnapshotFrame {
        stream: u64,
        frame: Box<SnapshotFrame>,
    },
    /// A snapshot receiver's response arrives at the sender.
    SnapshotReply {
        stream: u64,
        reply: Box<SnapshotReply>,
    },
    /// Both ends notice that a snapshot stream is broken.
    StreamBroken { stream: u64 },
    /// A paused process resumes.
    Resume { store: u64, generation: u64 },
    /// A fault from a plan is repaired.
    Repair { repair: Box<Repair> },
    /// A store loses power, unless its process generation has changed.
    PowerCut { store: u64, generation: u64 },
    /// A fault from a plan is injected.
    Strike { strike: Strike },
    /// One step of a combined fault.
    FaultStep { step: FaultStep },
    /// [`Faults`](crate::Faults) injects a random fault.
    Faults { round: u64 },
    /// A task's timer fires, or a task's message arrives.
    Job(Job),
}

/// Work that a store's process has scheduled for itself. It is deferred while the process is
/// paused, and dropped when the process ends.
pub(crate) enum ProcessEvent {
    /// The tick interval has passed.
    Tick,
    /// The store drains its inbox.
    Step,
    /// A log lane has finished writing its batch.
    LogDone { lane: usize },
    /// An apply lane starts its next work item.
    ApplyStart { lane: usize },
    /// An apply lane writes its batch to the data engine.
    ApplyWrite { lane: usize },
    /// A reader thread serves a read.
    Serve { task: Box<ReadTask> },
    /// A reader thread fetches log entries.
    FetchLog {
        fetch: Box<strata_storage::LogFetch>,
    },
    /// The region worker runs one step, unless a newer event has superseded this one.
    RegionWork { number: u64 },
    /// The log GC worker runs one step.
    LogGcWork { may_wait: bool },
    /// A leader learns that the stream for its snapshot could not be opened.
    SnapshotNotSent { region_id: u64, to_peer_id: u64 },
    /// A task is polled, or a task's read or delayed request runs.
    Job(Job),
}

/// The stores' results that are waiting to be sent to clients, each with its call ID.
pub(crate) type Mailbox = Arc<Mutex<Vec<(u64, Result<RegionResponse, Error>)>>>;

/// A simulated cluster.
pub struct Cluster {
    /// The cluster's options. Faults change some of them during the run.
    pub options: ClusterOptions,
    /// The network between the stores.
    pub network: Network,
    /// The clients' operations, with their outcomes.
    pub history: History,
    /// The checker of the clients' adds to counters, which the history does not record.
    pub sums: Sums,
    /// Checks the run, and collects violations.
    pub checker: OnlineChecker,
    pub(crate) promises: Promises,
    pub(crate) commits: Commits,
    /// Last synced index of each log that was lost with a store's data directory, by store and
    /// region.
    pub(crate) lost_logs: BTreeMap<(u64, u64), u64>,
    /// Writes that have arrived at a store but were not yet proposed at the last check, by call ID.
    pub(crate) pending_writes: BTreeMap<u64, PendingWrite>,
    pub(crate) led_terms: LedTerms,
    pub(crate) freshness: Freshness,
    pub(crate) merges: Merges,
    /// While a store runs a step, holds the regions whose data that store had discarded before the
    /// step. The store must not serve reads from these regions.
    pub(crate) discarded_regions: BTreeSet<u64>,
    /// The events so far.
    pub trace: Trace,
    pub(crate) queue: EventQueue<Event>,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) stores: BTreeMap<u64, SimStore>,
    /// The regions that the cluster was bootstrapped with.
    pub(crate) layout: Vec<Region>,
    /// The regions, each with its current key range and its original members.
    pub(crate) regions: Vec<Region>,
    /// The last key of every group of keys that clients use.
    pub(crate) group_ends: BTreeSet<Bytes>,
    /// After a split or merge, the simulator checks for overlapping ranges until this time.
    pub(crate) check_ranges_until: Duration,
    pub(crate) system: Arc<dyn SystemStateMachine>,
    pub(crate) control: ControlPlanes,
    pub(crate) executor: Executor,
    /// The latest wall-clock time that any task has seen. It is an approximate upper bound on the
    /// physical part of every timestamp.
    pub(crate) furthest_wall_ms: u64,
    pub(crate) mailbox: Mailbox,
    pub(crate) calls: BTreeMap<u64, Call>,
    /// The calls that a running store has received but not yet responded to. Maps each call ID to
    /// the ID of that store.
    pub(crate) outstanding: BTreeMap<u64, u64>,
    pub(crate) next_call: u64,
    /// Open snapshot streams.
    pub(crate) streams: BTreeMap<u64, SnapshotStream>,
    pub(crate) next_stream: u64,
    raft_streams: BTreeMap<(u64, u64), streams::Stream>,
    /// Number of finished snapshot installs.
    pub(crate) installed: u64,
    /// Number of ticks, summed over all stores.
    ticks: u64,
    /// Number of times that compacted entries were deleted.
    pub(crate) compacted: u64,
    pub(crate) clients: BTreeMap<ClientId, Client>,
    /// All keys that clients may write. The history records the operations on these keys.
    pub(crate) history_keys: BTreeSet<Bytes>,
    pub(crate) faults: Option<crate::faults::Faults>,
    /// Simulation time at which the last process pause ends.
    pub(crate) last_pause_ends: Duration,
    /// Whether the cluster has been healed. From then on, the plan's faults and repairs are
    /// ignored.
    pub(crate) healed: bool,
    /// Whether any disk has been nearly full. From then on, clients accept `DiskFull` errors as
    /// expected.
    pub(crate) has_filled_disk: bool,
    /// Whether any store has been corrupted. From then on, clients accept `Damaged` and
    /// `Unreadable` errors as expected.
    pub(crate) has_corrupted: bool,
    /// Faults that are triggered when a snapshot is sent or installed.
    pub(crate) armed: Armed,
    /// Counts the rare situations that the run has reached.
    pub(crate) counters: Counters,
    /// The last ID returned by [`Cluster::take_peer_id`]. IDs only increase, because a peer must
    /// have a higher ID than any earlier peer of its region on the same store.
    pub(crate) next_id: u64,
    /// The transactional state, or `None` if the run is not transactional.
    pub(crate) txn: Option<Transactions>,
    pub(crate) world: crate::advice::World,
    /// Planted faults.
    pub planted: Planted,
}

impl Cluster {
    /// Creates a cluster of new stores, and starts them. If the run has no control plane, the
    /// stores are admitted to the cluster at once, and use the newest cluster level.
    ///
    /// # Panics
    /// If the numbers of stores, regions and replicas are inconsistent.
    #[must_use]
    pub fn new(options: ClusterOptions) -> Self {
        let layout = options.spec().layout();
        assert_eq!(
            layout[0].id, SYSTEM_REGION_ID,
            "the layout must start with the system region"
        );
        let mut cluster = Cluster {
            network: Network::new(options.network),
            history: History::new(),
            sums: Sums::default(),
            checker: OnlineChecker::default(),
            promises: Promises::default(),
            commits: Commits::default(),
            lost_logs: BTreeMap::new(),
            pending_writes: BTreeMap::new(),
            led_terms: LedTerms::default(),
            freshness: Freshness::default(),
            merges: Merges::default(),
            discarded_regions: BTreeSet::new(),
            trace: Trace::new(),
            queue: EventQueue::new(),
            rng: ChaCha8Rng::seed_from_u64(options.seed),
            stores: BTreeMap::new(),
            regions: layout.clone(),
            group_ends: BTreeSet::new(),
            check_ranges_until: Duration::ZERO,
            system: Arc::new(SystemMachine::new(layout.clone())),
            layout,
            control: ControlPlanes::default(),
            executor: Executor::default(),
            furthest_wall_ms: 0,
            mailbox: Mailbox::default(),
            calls: BTreeMap::new(),
            outstanding: BTreeMap::new(),
            next_call: 1,
            streams: BTreeMap::new(),
            next_stream: 1,
            raft_streams: BTreeMap::new(),
            installed: 0,
            ticks: 0,
            compacted: 0,
            clients: BTreeMap::new(),
            history_keys: BTreeSet::new(),
            faults: None,
            last_pause_ends: Duration::ZERO,
            healed: false,
            has_filled_disk: false,
            has_corrupted: false,
            armed: Armed::default(),
            counters: Counters::default(),
            next_id: FIRST_NEW_ID,
            txn: None,
            world: Default::default(),
            planted: Planted::default(),
            options,
        };
        for id in 1..=cluster.options.stores {
            cluster.bootstrap_store(id);
            cluster.start_store(id);
        }
        if cluster.options.scheduler && cluster.options.scheduling.is_none() {
            cluster.pause_scheduling();
        }
        cluster
    }

    /// Returns the simulation time since the cluster was created.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.queue.now()
    }

    /// Returns the IDs of all stores.
    #[must_use]
    pub fn store_ids(&self) -> Vec<u64> {
        self.stores.keys().copied().collect()
    }

    /// Returns the store with this ID.
    ///
    /// # Panics
    /// If there is no such store.
    #[must_use]
    pub fn store(&self, id: u64) -> &SimStore {
        self.stores
            .get(&id)
            .unwrap_or_else(|| panic!("there is no store {id}"))
    }

    /// Returns a mutable reference to a store, for changing its clock or disk.
    ///
    /// # Panics
    /// If there is no such store.
    pub fn store_mut(&mut self, id: u64) -> &mut SimStore {
        self.stores
            .get_mut(&id)
            .unwrap_or_else(|| panic!("there is no store {id}"))
    }

    /// Returns all regions, starting with the system region.
    #[must_use]
    pub fn regions(&self) -> &[Region] {
        &self.regions
    }

    /// Returns the leader's copy of a region's metadata. If there is no leader, returns the region
    /// with its initial members.
    #[must_use]
    pub fn current_region(&self, region_id: u64) -> Arc<Region> {
        match self.leader_entry(region_id) {
            Some(entry) => entry.region.clone(),
            None => {
                let region = self.regions.iter().find(|region| region.id == region_id);
                let region = region.or(self.merges.absorbed.get(&region_id));
                Arc::new(region.expect("a known region").clone())
            }
        }
    }

    /// Returns the leader's copy of each region's metadata, without the peers on wiped stores.
    #[must_use]
    pub fn current_regions(&self) -> Vec<Region> {
        let present = |region: &Region| {
            let mut region = (*self.current_region(region.id)).clone();
            region.peers.retain(|peer| !self.store(peer.store_id).wiped);
            region
        };
        self.regions.iter().map(present).collect()
    }

    /// Returns the user region that contains a key.
    ///
    /// # Panics
    /// If no region contains the key.
    #[must_use]
    pub fn region_of(&self, key: &[u8]) -> &Region {
        self.regions[1..]
            .iter()
            .find(|region| crate::clients::operation::region_holds(self.options.space, region, key))
            .unwrap_or_else(|| panic!("no region holds {:?}", Bytes::copy_from_slice(key)))
    }

    /// Runs the simulation for the given time.
    pub fn run_for(&mut self, length: Duration) {
        let until = self.queue.now() + length;
        self.run_tasks();
        while let Some(event) = self.queue.pop_until(until) {
            self.on_event(event);
            self.run_tasks();
        }
    }

    /// Runs until `condition` holds. Returns false if it does not hold within `limit`.
    pub fn run_until(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut(&Cluster) -> bool,
    ) -> bool {
        let end = self.queue.now() + limit;
        while !condition(self) {
            if self.queue.now() >= end {
                return false;
            }
            self.run_for(POLL_INTERVAL);
        }
        true
    }

    /// Returns the store whose peer claims to lead a region. If several do, the highest term wins.
    #[must_use]
    pub fn leader_of(&self, region_id: u64) -> Option<u64> {
        let leading = self.stores.iter().filter_map(|(id, store)| {
            let entry = store.entry(region_id).filter(|entry| entry.leads())?;
            Some((entry.view.term(), *id))
        });
        leading.max().map(|(_, id)| id)
    }

    /// Returns the local state of a region on the store that leads it.
    pub(crate) fn leader_entry(&self, region_id: u64) -> Option<Arc<LocalRegion>> {
        self.store(self.leader_of(region_id)?).entry(region_id)
    }

    /// Returns the last index of a region's log on a store, or 0 if the store is down.
    #[must_use]
    pub fn last_index(&self, store: u64, region_id: u64) -> u64 {
        let entry = self.store(store).entry(region_id);
        entry.map_or(0, |entry| entry.view.numbers().last)
    }

    fn on_event(&mut self, event: Event) {
        let Some(event) = self.hold_if_paused(event) else {
            return;
        };
        match event {
            Event::Deliver { to, messages } => self.on_deliver(to, messages),
            Event::Process {
                store,
                generation,
                event,
            } => {
                if self.is_live(store, generation)
                    && let Some(event) = SlowFlushes::hold(self, store, event)
                {
                    self.on_process_event(store, event);
                }
            }
            Event::Request { call } => self.on_request(call),
            Event::RegionResponse { call, result } => self.on_response(call, *result),
            Event::ResponseTimeout { call } => self.on_response_timeout(call),
            Event::Restart { store, generation } => {
                if self.store(store).generation == generation && !self.store(store).is_up() {
                    self.start_store(store);
                }
            }
            Event::SnapshotFrame { stream, frame } => self.on_snapshot_frame(stream, *frame),
            Event::SnapshotReply { stream, reply } => self.on_snapshot_reply(stream, *reply),
            Event::StreamBroken { stream } => self.break_stream(stream),
            Event::Resume { store, generation } => self.on_resume(store, generation),
            Event::PowerCut { store, generation } => self.on_power_cut(store, generation),
            Event::Repair { repair } => self.on_repair(*repair),
            Event::Strike { strike } => self.on_strike(strike),
            Event::Faults { round } => self.on_faults(round),
            Event::FaultStep { step } => self.on_fault_step(step),
            Event::Job(job) => job(self),
        }
    }

    fn on_process_event(&mut self, store: u64, event: ProcessEvent) {
        match event {
            ProcessEvent::Tick => self.on_tick(store),
            ProcessEvent::Step => self.on_step(store),
            ProcessEvent::LogDone { lane } => self.on_log_done(store, lane),
            ProcessEvent::ApplyStart { lane } => self.on_apply_start(store, lane),
            ProcessEvent::ApplyWrite { lane } => self.on_apply_write(store, lane),
            ProcessEvent::Serve { mut task } => {
                self.planted.change_read(&mut task);
                self.enqueue(store, StoreEvent::Serve(*task));
            }
            ProcessEvent::FetchLog { fetch } => {
                let log = fetch.run(&self.store(store).engines.raft, || ());
                self.enqueue(store, StoreEvent::LogFetched(Box::new(log)));
            }
            ProcessEvent::RegionWork { number } => self.on_region_work(store, number),
            ProcessEvent::LogGcWork { may_wait } => self.on_log_gc_work(store, may_wait),
            ProcessEvent::Job(job) => job(self),
            ProcessEvent::SnapshotNotSent {
                region_id,
                to_peer_id,
            } => self.report_snapshot_status(store, region_id, to_peer_id, false),
        }
    }

    /// Schedules work of a store's running process.
    pub(crate) fn schedule(&mut self, store: u64, delay: Duration, event: ProcessEvent) {
        let generation = self.store(store).generation;
        assert!(
            self.store(store).is_up(),
            "store {store} schedules work in generation {generation} while it is down"
        );
        let event = Event::Process {
            store,
            generation,
            event,
        };
        self.queue.push(delay, event);
    }

    pub(crate) fn is_live(&self, store: u64, generation: u64) -> bool {
        let store = self.store(store);
        store.generation == generation && store.is_up()
    }

    /// Delivers an old or forged message to a store.
    pub fn inject(&mut self, to: u64, message: RaftMessage) {
        let messages = vec![message];
        self.queue
            .push(Duration::ZERO, Event::Deliver { to, messages });
    }

    fn on_deliver(&mut self, to: u64, messages: Vec<RaftMessage>) {
        // The recipient may not exist if this is the reply to a message with a forged sender.
        let Some(store) = self.stores.get_mut(&to) else {
            return;
        };
        if store.is_up() && !store.awaits_handshake {
            let events = messages.into_iter().map(StoreEvent::Message);
            store.inbox.extend(events);
            self.schedule_step(to);
        }
    }

    fn on_tick(&mut self, store: u64) {
        // Enqueue a tick only if the inbox does not already hold one. The step that handles the
        // tick determines how many ticks are due.
        let waiting = self
            .store(store)
            .inbox
            .iter()
            .any(|e| matches!(e, StoreEvent::Tick));
        if !waiting {
            self.enqueue(store, StoreEvent::Tick);
        }
        self.schedule_tick(store);
        self.check_membership(store);
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_BETWEEN_CHECKSUMS) {
            self.compare_replicas();
        }
    }

    /// Compares the checksums of one region's replicas, a different region each time.
    fn compare_replicas(&mut self) {
        let next = (self.ticks / TICKS_BETWEEN_CHECKSUMS) as usize % self.regions.len();
        let region = &self.regions[next];
        for (id, store) in &self.stores {
            if let Err(EngineError::ReadFailed { .. }) = store.engines.kv.get(Cf::Raft, b"") {
                // The simulator's own read has consumed an injected error that was meant for the
                // store. Inject the error again.
                store.engines.kv.fail_next(Fault::Read);
                continue;
            }
            match replica_checksum(region, &store.engines) {
                Ok(Some((index, sum))) => self.checker.on_checksum(region.id, *id, index, sum),
                Ok(None) => {}
                Err(reason) => self.checker.report(Violation::StoreStopped {
                    store_id: *id,
                    reason,
                }),
            }
        }
    }

    pub(crate) fn schedule_tick(&mut self, id: u64) {
        let store = self.store(id);
        let delay = store.clock.true_length(store.options.tick_interval);
        self.schedule(id, delay, ProcessEvent::Tick);
    }
}
