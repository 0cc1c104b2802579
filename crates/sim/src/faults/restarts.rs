//! Starts stores, and wipes their data directories.
//!
//! * At startup, the production core loads the store's engines. After an injected disk error, the
//!   process ends and restarts. Any other startup failure is a violation.
//! * A wiped store gets new engines, and is no longer admitted to the cluster. The last indexes of
//!   its lost logs are kept for the commit check.
//!
//! `effects` implements crashes, and `faults` injects them.

use std::time::Duration;

use strata_raftstore::StoreCore;
use strata_storage::read_raft_state;
use strata_storage::snapshot::{MemFiles, SnapshotManager};

use crate::checks::violation::Violation;
use crate::cluster::effects::was_injected;
use crate::cluster::guard::guarded;
use crate::cluster::{Cluster, Event};
use crate::world::disk::{Crash, after_crash};

/// Delay before restarting a store whose disk failed during startup.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum total size of a store's snapshots, in bytes.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

impl Cluster {
    /// Replaces a stopped store's data directory with a new one, which is not admitted to the
    /// cluster.
    ///
    /// # Panics
    /// If the store is up.
    pub fn wipe_store(&mut self, id: u64) {
        let spec = self.options.spec();
        let engines = self.new_engines(&spec, id, id + 1_000);
        assert!(!self.store(id).is_up(), "store {id} is wiped while it runs");
        for region in &self.regions {
            // Only synced entries were acknowledged. Injected errors do not affect this read.
            let log = read_raft_state(&self.stores[&id].engines.raft.durable(), region.id);
            let end = log.ok().flatten().map_or(0, |state| state.last_index);
            self.lost_logs.insert((id, region.id), end);
        }
        let store = self.store_mut(id);
        store.engines = engines;
        store.files = MemFiles::new();
        store.options.admitted = false;
        store.wiped = true;
        self.checker.forget(id);
        self.promises.on_wipe(id);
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
        let system = self.system.clone();
        let store = self.store_mut(id);
        assert!(!store.is_up(), "store {id} is started while it runs");
        let local = store.clock.now(now);
        let engines = store.engines.clone();
        let snapshots = SnapshotManager::open(store.files.clone(), SNAPSHOT_BYTES_MAX)
            .unwrap_or_else(|error| panic!("store {id}: snapshot files: {error}"));
        let options = store.options.clone();
        let load = || StoreCore::load(id, &options, engines, snapshots, &system, local);
        let loaded = match guarded(load) {
            Ok(loaded) => loaded.map_err(|error| error.to_string()),
            Err(panic) => Err(panic),
        };
        let store = self.store_mut(id);
        match loaded {
            Ok(core) => {
                let local_regions = core.local_regions().load();
                store.start(core, now);
                let generation = store.generation;
                let engines = &self.stores[&id].engines;
                self.checker.on_start(id, &local_regions, engines);
                self.trace.note(now, "start", [id, generation, 0, 0]);
                self.observe_start(id);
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
