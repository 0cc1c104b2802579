//! Stops stores gracefully, and replaces their binaries.
//!
//! To imitate an earlier release, a store runs the current code with a lower supported cluster
//! level. This tests how the stores agree on the level. Unlike a real earlier release, such a store
//! still understands every newer command.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use strata_raftstore::FLOOR_LEVEL;

use super::SHORT_OUTAGE;
use crate::cluster::Cluster;
use crate::cluster::options::NEWEST_LEVEL;
use crate::world::disk::Crash;
use crate::world::network::between;

/// The time that a stopping node has to transfer its leaders: half of `server.shutdown-time`.
const EVACUATION_TIME: Duration = Duration::from_millis(1_500);
/// Fraction of graceful stops in which a second store stops at the same time.
const DOUBLE_STOPS: f64 = 0.4;
/// Fraction of `Upgrade` faults that roll a store back instead of upgrading one.
const ROLLBACKS: f64 = 0.2;

impl Cluster {
    /// Stops a running store gracefully, and restarts it after `outage` with a binary that supports
    /// cluster levels up to `level`. If the store already enforces a higher level, it keeps its
    /// current binary, because the older binary would refuse to start.
    pub fn restart_gracefully(&mut self, id: u64, outage: Duration, level: u64) {
        let Some(node) = self.control.nodes.get(&id).cloned() else {
            return;
        };
        if std::mem::replace(&mut self.store_mut(id).is_stopping, true) {
            return;
        }
        let stop = async move {
            let began = move |cluster: &mut Cluster| {
                cluster.store_mut(id).leaving_since = Some(cluster.now());
            };
            node.port.submit(began);
            node.control.leave(EVACUATION_TIME).await;
            node.control.stop();
            let cluster = node.control.cluster().clone();
            node.port.submit(move |simulated| {
                if cluster.decisions().level <= level {
                    simulated.replace_binary(id, level);
                }
                simulated.crash_and_restart(id, Crash::Kill, outage);
            });
        };
        self.spawn(self.control.nodes[&id].port.process, Box::pin(stop));
    }

    fn replace_binary(&mut self, id: u64, level: u64) {
        let store = self.store_mut(id);
        store.highest_level = store.highest_level.max(level);
        store.binary_level = level;
    }

    pub(super) fn draw_graceful_stop(&mut self, one: u64, rng: &mut ChaCha8Rng) {
        let other = *self.store_ids().choose(rng).expect("a store");
        let other = rng.random_bool(DOUBLE_STOPS).then_some(other);
        for id in other.into_iter().chain([one]) {
            let level = self.store(id).binary_level;
            self.restart_gracefully(id, between(rng, SHORT_OUTAGE), level);
        }
    }

    /// Either upgrades a random outdated store, or rolls store `one` back to the release with which
    /// the run began.
    pub(super) fn draw_upgrade(&mut self, one: u64, rng: &mut ChaCha8Rng) {
        let mut outdated = self.store_ids();
        outdated.retain(|id| self.store(*id).binary_level < NEWEST_LEVEL);
        let (id, level) = match outdated.choose(rng) {
            Some(id) if !rng.random_bool(ROLLBACKS) => (*id, NEWEST_LEVEL),
            _ => (one, self.options.initial_level.max(FLOOR_LEVEL)),
        };
        self.restart_gracefully(id, between(rng, SHORT_OUTAGE), level);
    }

    /// Kills the stores that are stopping gracefully or run an outdated binary, and gives every
    /// store the newest binary.
    pub(super) fn finish_maintenance(&mut self) {
        for id in self.store_ids() {
            let store = self.store(id);
            if store.is_up() && (store.is_stopping || store.binary_level < NEWEST_LEVEL) {
                self.crash_store(id, Crash::Kill);
            }
            self.replace_binary(id, NEWEST_LEVEL);
        }
    }
}
