//! Spreads the leaders of the given regions across stores. A client usually requests this after it
//! has split regions for a bulk load.
//!
//! Balancing evens out only the total number of leaders per store, so one store may still lead many
//! neighbouring regions. Scattering assigns the leaders of such regions to stores round-robin. It
//! does not move replicas, which is left to balancing.

use std::collections::BTreeMap;
use std::time::Duration;

use super::operator::{Plan, Reason};
use super::view::{RegionView, View};
use super::{FAILURE_COOLDOWN, MOVE_COOLDOWN, SEARCHES_MAX, Schedule};
use crate::cluster_state::ClusterState;

/// Maximum number of regions waiting to be scattered.
const WAITING_MAX: usize = 16_384;
/// A region that cannot be scattered within this time is skipped. TiKV's Go client waits twice as
/// long for scattering to finish.
const WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Scatter {
    /// The regions that wait to be scattered, each with its deadline.
    waiting: BTreeMap<u64, Duration>,
    turn: u64,
    /// The value of `turn` when each store was last assigned a leader. These values determine the
    /// round-robin order.
    last_turns: BTreeMap<u64, u64>,
}

impl Scatter {
    pub fn expire(&mut self, now: Duration) {
        self.waiting.retain(|_, deadline| now < *deadline);
    }

    pub fn is_waiting(&self, region_id: u64) -> bool {
        self.waiting.contains_key(&region_id)
    }
}

impl Schedule {
    /// Queues a region to be scattered. Returns false if the queue is full.
    pub(crate) fn queue_scatter(&mut self, now: Duration, region_id: u64) -> bool {
        let has_space = self.scatter.waiting.len() < WAITING_MAX;
        if has_space {
            self.scatter.waiting.insert(region_id, now + WAIT_MAX);
        }
        has_space
    }

    pub(crate) fn operator_reason(&self, region_id: u64) -> Option<&'static str> {
        let running = self.operators.get(&region_id);
        let waiting = self
            .scatter
            .is_waiting(region_id)
            .then_some(Reason::Scatter);
        waiting
            .or(running.map(|operator| operator.plan.reason))
            .map(Reason::name)
    }

    pub(super) fn plan_scatter(&mut self, now: Duration, view: &mut View, cluster: &ClusterState) {
        let waiting = self.scatter.waiting.keys().take(SEARCHES_MAX);
        let found = Vec::from_iter(waiting.filter_map(|id| RegionView::of(cluster, now, *id)));
        for region in &found {
            let id = region.region.id;
            let cooldown_end = self
                .cooldowns
                .get(&id)
                .map_or(now, |cooldown| cooldown.leader);
            let is_pinned = cooldown_end > now + FAILURE_COOLDOWN;
            if is_pinned {
                self.scatter.waiting.remove(&id);
                continue;
            }
            // Wait until the followers are healthy. Just after a split, they have not responded to
            // their leader yet, and so would be ruled out as targets.
            let is_forming = region
                .voters()
                .any(|id| view.store(id).takes_leaders && !view.is_healthy(region, id));
            if is_forming || now < cooldown_end || !self.is_free(view, region) {
                continue;
            }
            let stores = (view.preferred(region, region.voters())).map(|store| store.id);
            let next = stores.min_by_key(|id| self.scatter.last_turns.get(id));
            if let Some(to) = next {
                let plan = Plan::transfer(Reason::Scatter, region, to);
                if to != region.leader && !self.start(now, view, region, plan) {
                    continue;
                }
                let cooldown = self.cooldowns.entry(id).or_default();
                (cooldown.scattered, cooldown.scattered_to) = (now + MOVE_COOLDOWN, to);
                self.scatter.turn += 1;
                self.scatter.last_turns.insert(to, self.scatter.turn);
            }
            self.scatter.waiting.remove(&id);
        }
    }
}
