//! Restarts stores on older copies of their data directories, as reverting a virtual machine does.
//!
//! The checkers treat the store as wiped until it gets its newest directory back, but its messages
//! must keep the promises of that directory. Detection needs a witness, so a random revert waits
//! until every other store has persisted a step that the copy lacks.

use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_control::membership::Records;
use strata_proto::stratapb::RunRecord;
use strata_storage::snapshot::MemFiles;
use strata_storage::{Cf, Engines, MemEngine, RecordKind, keys, record};

use super::{REPAIR_DELAY, Repair, SHORT_OUTAGE};
use crate::cluster::Cluster;
use crate::world::disk::Crash;
use crate::world::network::between;

/// How long a store continues after its directory was copied, and between attempts to revert it.
const COPY_AGE: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(3));

/// A copy of a store's data directory.
pub struct DirectoryCopy {
    store_id: u64,
    engines: Engines<MemEngine>,
    files: MemFiles,
}

impl DirectoryCopy {
    /// Takes a snapshot of the disk of a running or stopped store.
    #[must_use]
    pub fn take(cluster: &Cluster, store_id: u64) -> Self {
        let store = cluster.store(store_id);
        DirectoryCopy {
            store_id,
            engines: Engines::new(store.engines.kv.copy(), store.engines.raft.copy()),
            files: store.files.copy(),
        }
    }

    /// Kills a store if it is up, and replaces its directory with the copy.
    /// [`Cluster::return_directory`] puts the newest directory back.
    pub fn revert(self, cluster: &mut Cluster) {
        let id = self.store_id;
        if cluster.store(id).is_up() {
            cluster.crash_store(id, Crash::Kill);
        }
        let newest = (
            cluster.store(id).engines.clone(),
            cluster.store(id).files.clone(),
        );
        cluster.wipe_store(id);
        let store = cluster.store_mut(id);
        (store.engines, store.files, store.original) = (self.engines, self.files, Some(newest));
        (store.is_reverted, store.awaits_handshake) = (true, true);
        cluster.counters.faults += 1;
        cluster.counters.directories_reverted += 1;
        cluster
            .trace
            .note(cluster.queue.now(), "revert", [id, 0, 0, 0]);
    }

    pub(super) fn draw_revert(cluster: &mut Cluster, id: u64, rng: &mut ChaCha8Rng) {
        if cluster.store(id).is_wiped() {
            return;
        }
        if rng.random() {
            cluster.draw_outage(id, Crash::Kill, SHORT_OUTAGE, rng);
        }
        let times = (between(rng, COPY_AGE), between(rng, REPAIR_DELAY));
        Self::take(cluster, id).revert_when_witnessed(cluster, times);
    }

    fn revert_when_witnessed(self, cluster: &mut Cluster, (age, length): (Duration, Duration)) {
        cluster.after(age, move |cluster| {
            if cluster.healed {
                return;
            }
            if !self.is_witnessed(cluster) {
                return self.revert_when_witnessed(cluster, (age, length));
            }
            let id = self.store_id;
            self.revert(cluster);
            cluster.schedule_restart(id, Duration::ZERO);
            cluster.after(length, move |cluster| {
                cluster.on_repair(Repair::Directory(id))
            });
        });
    }

    /// Returns whether all stores have their directories, and the others know that this copy is old.
    fn is_witnessed(&self, cluster: &Cluster) -> bool {
        let copied = self.engines.read_runs().expect("a copy has no faults");
        let copied = copied.runs.last().map_or(0, |run| run.last_step);
        let knows = |id: &u64| {
            let raft = cluster.store(*id).engines.raft.durable();
            let found = record::get(&raft, Cf::RaftLog, RecordKind::Runs, &keys::runs());
            let found: RunRecord = found.ok().flatten().unwrap_or_default();
            let seen = found
                .witnessed
                .get(&self.store_id)
                .and_then(|seen| seen.run);
            *id == self.store_id || seen.is_some_and(|run| run.last_step > copied)
        };
        cluster.stores.len() as u64 == cluster.options.stores + cluster.control.joins
            && !cluster.stores.values().any(|store| store.is_wiped())
            && cluster.store_ids().iter().all(knows)
    }
}
