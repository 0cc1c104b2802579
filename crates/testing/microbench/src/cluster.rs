//! Three complete stores on one thread, with in-memory engines.
//!
//! The stores run the production core ([`StoreCore`]). Its effects are executed immediately, and
//! the resulting events wait in an inbox until the store's next step. The simulator works the same
//! way, but is not used here, because its fault injection and checkers would dominate the
//! instruction count.
//!
//! The clocks advance only in [`Cluster::tick`]. Nothing therefore times out, and unrelated ticks
//! never add to a path's instruction count.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use strata_keys::range_contains;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_raftstore::{
    Liveness, Notice, Now, Reply, Request, StoreCore, StoreEffect, StoreEvent, StoreOptions,
    SystemStateMachine, SystemView, SystemViewError, SystemWrites,
};
use strata_storage::bootstrap::{ClusterSpec, write_bootstrap};
use strata_storage::snapshot::{MemFiles, SnapshotManager};
use strata_storage::{Durability, Engine, Engines, MemEngine};

/// The stores' ids.
const STORES: [u64; 3] = [1, 2, 3];
/// Number of user regions, as in a new cluster.
pub const REGIONS: u32 = 6;
/// Maximum number of ticks until all regions have leaders that serve reads.
const ELECTION_TICKS_MAX: u64 = 200;
/// Monotonic time at the start.
const START: Duration = Duration::from_secs(1000);
const START_WALL_MS: u64 = 1_700_000_000_000;
/// An interval longer than any run, which disables log compaction and store reports.
const NEVER: Duration = Duration::from_secs(1_000_000);

/// A no-op state machine for the system region, which no benchmark uses.
struct NoSystem;

impl SystemStateMachine for NoSystem {
    fn apply(
        &self,
        _view: &dyn SystemView,
        _request: &[u8],
        _writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        Ok(Bytes::new())
    }
}

struct Store {
    core: StoreCore<MemEngine>,
    engines: Engines<MemEngine>,
    /// Events for the next step.
    inbox: Vec<StoreEvent>,
}

/// A cluster whose regions all have leaders that serve reads.
pub struct Cluster {
    stores: Vec<Store>,
    regions: Vec<Region>,
    now: Now,
}

impl Cluster {
    /// Starts the stores with `regions` user regions, and waits until every region has a leader.
    ///
    /// # Errors
    /// A store fails to start or produces an unexpected effect, or no leaders are elected.
    pub fn new(regions: u32) -> anyhow::Result<Self> {
        let spec = ClusterSpec::new(&STORES, "hot-paths", regions, STORES.len() as u32)?;
        let now = Now {
            monotonic: START,
            wall_ms: START_WALL_MS,
        };
        let stores: anyhow::Result<Vec<Store>> =
            STORES.iter().map(|id| start(&spec, *id, now)).collect();
        let mut cluster = Self {
            stores: stores?,
            regions: spec.layout(),
            now,
        };
        cluster.elect()?;
        Ok(cluster)
    }

    /// Returns the user region that contains an API v1 key.
    ///
    /// # Errors
    /// No region contains the key.
    pub fn region_of(&self, key: &[u8]) -> anyhow::Result<&Region> {
        // The first region is the system region, which has no range.
        self.regions[1..]
            .iter()
            .find(|region| range_contains(&region.start_key, &region.end_key, key))
            .context("no region holds the key")
    }

    /// Returns the index of the store that leads a region.
    ///
    /// # Errors
    /// The region has no leader.
    pub fn leader(&self, region_id: u64) -> anyhow::Result<usize> {
        let leads = |store: &Store| {
            let entry = store.core.local_regions().entry(region_id);
            entry.is_some_and(|entry| entry.leads())
        };
        self.stores
            .iter()
            .position(leads)
            .context("the region has no leader")
    }

    /// Returns the current time, which all stores share.
    pub fn now(&self) -> Now {
        self.now
    }

    /// Returns the core of the store at `index`.
    pub fn core(&self, index: usize) -> &StoreCore<MemEngine> {
        &self.stores[index].core
    }

    /// Sends a request to a store, which handles it in its next step.
    pub fn send(&mut self, index: usize, request: Request, reply: Reply) {
        let event = StoreEvent::Request { request, reply };
        self.stores[index].inbox.push(event);
    }

    /// Reports to each store that the other stores are alive, so that idle regions can sleep. In a
    /// real cluster, the stores learn this from each other's liveness messages (pulses).
    pub fn allow_sleep(&mut self) {
        for (own_boot, store) in STORES.into_iter().zip(&mut self.stores) {
            let others = STORES.into_iter().filter(|id| *id != own_boot);
            let boots = others.map(|id| (id, id)).collect();
            let liveness = Box::new(Liveness {
                own_boot,
                boots,
                ..Liveness::default()
            });
            store
                .inbox
                .push(StoreEvent::Notice(Notice::Liveness(liveness)));
        }
    }

    /// Steps the stores until all inboxes are empty.
    ///
    /// # Errors
    /// An engine fails, or a store produces an effect that should not occur without faults.
    pub fn run_until_idle(&mut self) -> anyhow::Result<()> {
        let mut busy = true;
        while std::mem::take(&mut busy) {
            for index in 0..self.stores.len() {
                let store = &mut self.stores[index];
                if store.inbox.is_empty() {
                    continue;
                }
                busy = true;
                let events = std::mem::take(&mut store.inbox);
                let effects = store.core.handle_all(self.now, events);
                for effect in effects {
                    self.execute(index, effect)?;
                }
            }
        }
        Ok(())
    }

    /// Ticks all stores, and runs them until they are idle.
    ///
    /// # Errors
    /// Same as [`Self::run_until_idle`].
    pub fn tick(&mut self) -> anyhow::Result<()> {
        let interval = StoreOptions::default().tick_interval;
        self.now.monotonic += interval;
        self.now.wall_ms += interval.as_millis() as u64;
        for store in &mut self.stores {
            store.inbox.push(StoreEvent::Tick);
        }
        self.run_until_idle()
    }

    /// Returns the number of regions, including the system region.
    pub fn regions(&self) -> usize {
        self.regions.len()
    }

    /// Returns the total number of Raft messages that the stores have sent.
    pub fn messages_sent(&self) -> u64 {
        let sent = |store: &Store| store.core.metrics().messages_sent.get();
        self.stores.iter().map(sent).sum()
    }

    fn elect(&mut self) -> anyhow::Result<()> {
        for _ in 0..ELECTION_TICKS_MAX {
            self.tick()?;
            if self.regions.iter().all(|region| self.is_served(region.id)) {
                return Ok(());
            }
        }
        bail!("no leaders within {ELECTION_TICKS_MAX} ticks");
    }

    fn is_served(&self, region_id: u64) -> bool {
        let Ok(index) = self.leader(region_id) else {
            return false;
        };
        let entry = self.core(index).local_regions().entry(region_id);
        entry.is_some_and(|entry| entry.view.numbers().serving_term != 0)
    }

    fn send_messages(&mut self, to: u64, messages: Vec<RaftMessage>) -> anyhow::Result<()> {
        let to = STORES.iter().position(|id| *id == to);
        let to = to.context("a message is addressed to an unknown store")?;
        let inbox = &mut self.stores[to].inbox;
        inbox.extend(messages.into_iter().map(StoreEvent::Message));
        Ok(())
    }

    fn execute(&mut self, index: usize, effect: StoreEffect) -> anyhow::Result<()> {
        let store = &mut self.stores[index];
        match effect {
            StoreEffect::Send {
                to_store_id,
                messages,
            } => self.send_messages(to_store_id, messages)?,
            StoreEffect::WriteLog { shard, batch } => {
                // Skip the sync. In the in-memory engine, a sync only moves batches from one map to
                // another.
                store
                    .engines
                    .raft
                    .write(&batch.batch, Durability::Unsynced)?;
                let number = batch.number;
                store.inbox.push(StoreEvent::LogPersisted { shard, number });
                for (to_store_id, messages) in batch.after_sync {
                    self.send_messages(to_store_id, messages)?;
                }
            }
            StoreEffect::Apply(work) => store.inbox.push(StoreEvent::Apply(work)),
            StoreEffect::WriteData(write) => {
                // Fail if some apply tasks did not fit in this batch. The remaining tasks would
                // have to run before the events that are already in the inbox, and this driver
                // cannot reorder events.
                ensure!(!write.has_rest(), "a batch of applied entries is full");
                store
                    .engines
                    .kv
                    .write(write.batch(), Durability::Unsynced)?;
                store.inbox.push(StoreEvent::DataWritten(write));
            }
            StoreEffect::Read(task) => store.inbox.push(StoreEvent::Serve(task)),
            StoreEffect::FetchLog(fetch) => {
                let log = Box::new(fetch.run(&store.engines.raft, || ()));
                store.inbox.push(StoreEvent::LogFetched(log));
            }
            StoreEffect::Reply { reply, result } => reply.deliver(result),
            StoreEffect::ProposeSplit(_) => {}
            StoreEffect::Report(_) => {}
            StoreEffect::Job(job) => bail!("store {}: unexpected job: {job:?}", STORES[index]),
            StoreEffect::SendSnapshot { .. } => {
                bail!("store {}: unexpected snapshot", STORES[index])
            }
            StoreEffect::Fatal(line) => bail!("store {}: {line}", STORES[index]),
        }
        Ok(())
    }
}

fn start(spec: &ClusterSpec, id: u64, now: Now) -> anyhow::Result<Store> {
    let engines = MemEngine::new_pair();
    write_bootstrap(&engines, &spec.ident(id, id), &spec.layout())?;
    let options = StoreOptions {
        seed: id,
        cluster_level: strata_raftstore::ClusterLevel::new(strata_raftstore::KNOWN_LEVEL),
        log_gc_tick_interval: NEVER,
        report_interval: NEVER,
        sweep_interval: NEVER,
        // This driver has no worker that could measure a region.
        region_split_bytes: 0,
        ..StoreOptions::default()
    };
    let system: Arc<dyn SystemStateMachine> = Arc::new(NoSystem);
    let snapshots = SnapshotManager::open(MemFiles::new(), u64::MAX)?;
    let core = StoreCore::load(id, &options, engines.clone(), snapshots, &system, now)?;
    Ok(Store {
        core,
        engines,
        inbox: Vec::new(),
    })
}
