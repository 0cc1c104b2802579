//! Starts of stores, and stores that lose their folder.
//!
//! Start  The production core loads its engines. After an injected disk error the process ends and
//!        restarts; any other failure to start is a violation.
//! Wipe   A stopped store gets new engines, and is not admitted to the cluster any more. The last
//!        indexes of its lost logs are kept for the check of commits.
//!
//! Elsewhere: crashes (`effects`), the faults that cause them (`faults`).

use std::time::Duration;

use strata_raftstore::StoreCore;
use strata_storage::read_raft_state;
use strata_storage::snapshot::{MemFiles, SnapshotManager};

use crate::checks::violation::Violation;
use crate::cluster::effects::was_injected;
use crate::cluster::guard::guarded;
use crate::cluster::{Cluster, Event};
use crate::world::disk::{Crash, after_crash};

/// Time until a store restarts whose disk failed during its start.
const START_AGAIN: Duration = Duration::from_millis(50);

/// Bytes that all snapshots of a store may take.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

impl Cluster {
    /// Replaces a stopped store's folder by a new one, which is not admitted.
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

    /// Starts a stopped store after `delay`, unless it was started before.
    pub(crate) fn schedule_restart(&mut self, id: u64, delay: Duration) {
        let life = self.store(id).life;
        self.queue.push(delay, Event::Restart { store: id, life });
    }

    /// Starts a store from its engines. A store that cannot start is a violation.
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
                let life = store.life;
                let engines = &self.stores[&id].engines;
                self.checker.on_start(id, &local_regions, engines);
                self.trace.note(now, "start", [id, life, 0, 0]);
                self.observe_start(id);
                self.start_node(id);
                self.schedule_tick(id);
                self.schedule_region_work(id, Duration::ZERO);
                // The first step sends what the start has left in the outboxes.
                self.schedule_step(id);
            }
            Err(reason) if was_injected(&reason) => {
                // An injected error hit the start. The process ends and restarts with engines that work
                // again.
                let (store, lying) = (&self.stores[&id], self.planted.disks_lie());
                let life = store.life;
                let left = after_crash(&store.engines, Crash::Kill, lying, &mut self.rng);
                self.store_mut(id).engines = left;
                self.trace.note(now, "failed start", [id, life, 0, 0]);
                self.schedule_restart(id, START_AGAIN);
            }
            Err(reason) => self.checker.report(Violation::StoreStopped {
                store_id: id,
                reason,
            }),
        }
    }
}
