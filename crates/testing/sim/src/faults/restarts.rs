//! Creates and starts stores, and replaces their data directories.
//!
//! * At startup, the production core loads the store's engines. After an injected disk error, the
//!   process ends and restarts. Any other startup failure is a violation.
//! * A wiped store gets new engines, and is no longer admitted to the cluster. The last indexes of
//!   its lost logs are kept for the commit check.
//!
//! `effects` implements crashes, and `faults` injects them.

use std::time::Duration;

use rand::RngExt;
use strata_control::membership::mark_new_cluster;
use strata_raftstore::{ClusterLevel, FLOOR_LEVEL, StoreCore, StoreOptions};
use strata_storage::bootstrap::write_bootstrap;
use strata_storage::snapshot::{MemFiles, SnapshotManager};
use strata_storage::{Engines, MemEngine, read_raft_state};

use crate::checks::violation::Violation;
use crate::cluster::effects::was_injected;
use crate::cluster::guard::guarded;
use crate::cluster::options::NEWEST_LEVEL;
use crate::cluster::store::SimStore;
use crate::cluster::{Cluster, Event};
use crate::world::clock::StoreClock;
use crate::world::disk::{Crash, after_crash};

/// Delay before restarting a store whose disk failed during startup.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum total size of a store's snapshots, in bytes.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

/// Fraction of the initial stores that already run the newest release when a cluster starts on an
/// earlier release.
const UPGRADED_AT_START: f64 = 0.25;

impl Cluster {
    /// Creates one of the initial stores.
    pub(crate) fn bootstrap_store(&mut self, id: u64) {
        let mut level = self.options.initial_level;
        if level < NEWEST_LEVEL && id > 1 && self.rng.random_bool(UPGRADED_AT_START) {
            level = NEWEST_LEVEL;
        }
        let engines = self.new_engines(id, id);
        if self.options.scheduler && level >= FLOOR_LEVEL {
            mark_new_cluster(&engines).expect("new engines work");
        }
        self.add_store(id, engines, level.max(FLOOR_LEVEL));
    }

    /// Adds a stopped store whose binary supports cluster levels up to `level`.
    pub(crate) fn add_store(&mut self, id: u64, engines: Engines<MemEngine>, level: u64) {
        let start = self.draw_time((Duration::from_secs(1), Duration::from_secs(9_000)));
        let spread = self.options.wall_spread_ms;
        let offset = self.rng.random_range(-spread / 2..=spread / 2);
        let options = StoreOptions {
            seed: self.options.seed.wrapping_mul(31).wrapping_add(id),
            cluster_level: ClusterLevel::new(NEWEST_LEVEL),
            ..self.options.store.clone()
        };
        let clock = StoreClock::new(start, offset);
        let store = SimStore::new(options, engines, clock, self.options.disk, level);
        self.stores.insert(id, store);
    }

    /// Bootstraps a store's engines as `--initial-cluster` does. That option must list the store
    /// itself. If the store is not one of the initial stores, its ID is therefore added to the
    /// list.
    fn new_engines(&self, id: u64, incarnation: u64) -> Engines<MemEngine> {
        let mut ident = self.options.spec().ident(id, incarnation);
        (ident.initial_stores).extend((id > self.options.stores).then_some(id));
        let engines = MemEngine::new_pair();
        write_bootstrap(&engines, &ident, &self.layout)
            .unwrap_or_else(|error| panic!("bootstrap of store {id}: {error}"));
        engines
    }

    /// Replaces a stopped store's data directory with a new one, which is not admitted to the
    /// cluster.
    ///
    /// # Panics
    /// If the store is up.
    pub fn wipe_store(&mut self, id: u64) {
        let engines = self.new_engines(id, id + 1_000);
        assert!(!self.store(id).is_up(), "store {id} is wiped while it runs");
        for region in &self.regions {
            // Read the synced log, because the store has acknowledged only synced entries. Injected
            // errors do not affect this read.
            let log = read_raft_state(&self.stores[&id].engines.raft.durable(), region.id);
            let end = log.ok().flatten().map_or(0, |state| state.last_index);
            self.lost_logs.insert((id, region.id), end);
        }
        let store = self.store_mut(id);
        store.engines = engines;
        store.files = MemFiles::new();
        store.options.admitted = false;
        store.wiped = true;
        (store.original, store.is_reverted, store.awaits_handshake) = (None, false, false);
        self.checker.forget(id);
        self.promises.on_wipe(id);
    }

    /// Starts a store on an empty data directory, as when its volume is not mounted. If `returns`
    /// is set, the original directory is kept, so that the store can get it back. Does nothing and
    /// returns false if a store is already wiped, because a second wipe could lose acknowledged
    /// entries. Also returns false while any store has yet to be admitted, because a wipe could
    /// block the bootstrap.
    pub fn start_on_empty_directory(&mut self, id: u64, outage: Duration, returns: bool) -> bool {
        let is_forming = |store: &SimStore| self.options.scheduler && !store.was_admitted;
        if (self.stores.values()).any(|store| store.wiped || is_forming(store)) {
            return false;
        }
        if self.store(id).is_up() {
            self.crash_store(id, Crash::Power);
        }
        let store = self.store(id);
        let original = returns.then(|| (store.engines.clone(), store.files.clone()));
        self.wipe_store(id);
        self.store_mut(id).original = original;
        self.counters.faults += 1;
        self.trace.note(self.queue.now(), "wipe", [id, 0, 0, 0]);
        self.schedule_restart(id, outage);
        true
    }

    /// Restarts a store on its original data directory, if that was kept.
    pub fn return_directory(&mut self, id: u64) {
        let Some(original) = self.store_mut(id).original.take() else {
            return;
        };
        if self.store(id).is_up() {
            self.crash_store(id, Crash::Kill);
        }
        let store = self.store_mut(id);
        (store.engines, store.files) = original;
        (store.options.admitted, store.wiped) = (true, false);
        (store.is_reverted, store.awaits_handshake) = (false, false);
        // Restore the newest binary that the store has run. The store may have been rolled back to
        // a release that does not support the cluster level recorded in the original directory.
        store.binary_level = store.highest_level;
        self.checker.forget(id);
        self.promises.on_return(id);
        self.counters.directories_returned += 1;
        self.schedule_restart(id, Duration::ZERO);
    }

    /// Starts a stopped store after `delay`, unless it has been started by then.
    pub(crate) fn schedule_restart(&mut self, id: u64, delay: Duration) {
        let generation = self.store(id).generation;
        self.queue.push(
            delay,
            Event::Restart {
                store: id,
                generation,
            },
        );
    }

    /// Starts a store from its engines. Reports a violation if the store cannot start.
    ///
    /// # Panics
    /// If the store is up.
    pub fn start_store(&mut self, id: u64) {
        let now = self.queue.now();
        let store = self.store(id);
        assert!(!store.is_up(), "store {id} is started while it runs");
        let snapshots = SnapshotManager::open(store.files.clone(), SNAPSHOT_BYTES_MAX)
            .unwrap_or_else(|error| panic!("store {id}: snapshot files: {error}"));
        let load = || {
            let (mut options, engines) = (store.options.clone(), store.engines.clone());
            options.reserve_bytes = self.options.reserve_bytes;
            let membership = self.load_membership(id, &mut options)?;
            let core = StoreCore::load(
                id,
                &options,
                engines,
                snapshots,
                &self.system,
                store.now(now),
            );
            Ok((core.map_err(|error| error.to_string())?, membership))
        };
        let loaded = guarded(load).and_then(|loaded| loaded);
        let store = self.store_mut(id);
        match loaded {
            Ok((core, membership)) => {
                let local_regions = core.local_regions().load();
                store.start(core, now);
                let generation = store.generation;
                let engines = &self.stores[&id].engines;
                self.checker.on_start(id, &local_regions, engines);
                self.trace.note(now, "start", [id, generation, 0, 0]);
                self.observe_start(id);
                if let Some(membership) = membership {
                    self.start_control(id, membership);
                }
                self.start_node(id);
                self.schedule_tick(id);
                self.schedule_region_work(id, Duration::ZERO);
                // The first step sends the messages that were queued during startup.
                self.schedule_step(id);
            }
            Err(reason) if was_injected(&reason) => {
                // An injected error caused startup to fail. The process ends, and restarts with
                // working engines.
                let (store, lying) = (&self.stores[&id], self.planted.disks_lie());
                let generation = store.generation;
                let left = after_crash(&store.engines, Crash::Kill, lying, &mut self.rng);
                self.store_mut(id).engines = left;
                self.trace.note(now, "failed start", [id, generation, 0, 0]);
                self.schedule_restart(id, STARTUP_RETRY_DELAY);
            }
            Err(reason) => self.checker.report(Violation::StoreStopped {
                store_id: id,
                reason,
            }),
        }
    }
}
