//! Restarts stores on older copies of their data directories, as reverting a virtual machine does.
//!
//! The checkers treat the store as wiped until it gets its newest directory back, but its messages
//! must keep the promises of that directory. Detection needs a witness, so a random revert waits
//! until every other store has persisted a step that the copy lacks.

use std::time::Duration;

use rand::Rng;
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

impl Cluster {
    /// Takes a snapshot of the disk of a running or stopped store.
    #[must_use]
    pub fn copy_directory(&self, store_id: u64) -> DirectoryCopy {
        let store = self.store(store_id);
        DirectoryCopy {
            store_id,
            engines: Engines::new(store.engines.kv.copy(), store.engines.raft.copy()),
            files: store.files.copy(),
        }
    }

    /// Kills a store if it is up, and replaces its directory with the copy.
    /// [`Cluster::return_directory`] puts the newest directory back.
    pub fn revert_store(&mut self, copy: DirectoryCopy) {
        let id = copy.store_id;
        if self.store(id).is_up() {
            self.crash_store(id, Crash::Kill);
        }
        let newest = (self.store(id).engines.clone(), self.store(id).files.clone());
        self.wipe_store(id);
        let store = self.store_mut(id);
        (store.engines, store.files, store.original) = (copy.engines, copy.files, Some(newest));
        (store.is_reverted, store.awaits_handshake) = (true, true);
        self.counters.faults += 1;
        self.counters.directories_reverted += 1;
        self.trace.note(self.queue.now(), "revert", [id, 0, 0, 0]);
    }

    pub(super) fn draw_revert(&mut self, id: u64, rng: &mut ChaCha8Rng) {
        if self.store(id).is_wiped() {
            return;
        }
        if rng.random() {
            self.draw_outage(id, Crash::Kill, SHORT_OUTAGE, rng);
        }
        let times = (between(rng, COPY_AGE), between(rng, REPAIR_DELAY));
        self.revert_when_witnessed(self.copy_directory(id), times);
    }

    fn revert_when_witnessed(&mut self, copy: DirectoryCopy, (age, length): (Duration, Duration)) {
        self.after(age, move |cluster| {
            if cluster.healed {
                return;
            }
            if !cluster.is_witnessed(&copy) {
                return cluster.revert_when_witnessed(copy, (age, length));
            }
            let id = copy.store_id;
            cluster.revert_store(copy);
            cluster.schedule_restart(id, Duration::ZERO);
            cluster.after(length, move |cluster| {
                cluster.on_repair(Repair::Directory(id))
            });
        });
    }

    /// Returns whether all stores have their directories, and the others know that `copy` is old.
    fn is_witnessed(&self, copy: &DirectoryCopy) -> bool {
        let copied = copy.engines.read_runs().expect("a copy has no faults");
        let copied = copied.runs.last().map_or(0, |run| run.last_step);
        let knows = |id: &u64| {
            let raft = self.store(*id).engines.raft.durable();
            let found = record::get(&raft, Cf::RaftLog, RecordKind::Runs, &keys::runs());
            let found: RunRecord = found.ok().flatten().unwrap_or_default();
            let seen = found
                .witnessed
                .get(&copy.store_id)
                .and_then(|seen| seen.run);
            *id == copy.store_id || seen.is_some_and(|run| run.last_step > copied)
        };
        self.stores.len() as u64 == self.options.stores + self.control.joins
            && !self.stores.values().any(|store| store.is_wiped())
            && self.store_ids().iter().all(knows)
    }
}
