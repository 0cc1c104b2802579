//! Automatic changes to the store list, caused by reports or by their absence.

use std::time::Duration;

use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::{ClusterDecisions, StoreList, StoreRecord};
use strata_raftstore::FLOOR_LEVEL;

use super::LeaderState;
use crate::level::{is_removed_store, record_of};
use crate::schedule::Settings;
use crate::stores::set_state;
use crate::update::Update;

/// While a store is silent, the leader periodically replicates how long the silence has lasted. The
/// interval is `max_store_down_time` divided by this number. A new leader therefore underestimates
/// the silence by at most one interval.
const SILENCE_STEPS: u32 = 10;

impl LeaderState {
    pub(super) fn maintain_stores(
        &mut self,
        now: Duration,
        settings: &Settings,
        known: &ClusterDecisions,
    ) -> Option<Update> {
        if self.cluster.stores.proposed.is_some() {
            return self.cluster.stores.next_write();
        }
        let mut list = self
            .cluster
            .stores
            .editable()
            .unwrap_or_else(|| self.first_list(settings, known));
        for record in &mut list.records {
            self.refresh(now, settings, record);
        }
        (list.mismatches).retain(|known| self.cluster.region(known.region_id).is_some());
        for store in self.stores().values() {
            let next = match store.node_state() {
                _ if is_removed_store(store) => NodeState::Removed,
                NodeState::Preparing
                    if list.version == 0 || self.cluster.reports.store(store.id).is_some() =>
                {
                    NodeState::Serving
                }
                NodeState::Removing if self.is_drained(now, store.id) => NodeState::Removed,
                _ => continue,
            };
            if next != store.node_state() {
                set_state(&mut list, store.id, next);
            }
        }
        self.cluster.stores.propose(list)
    }

    fn first_list(&self, settings: &Settings, known: &ClusterDecisions) -> StoreList {
        let record = |store: &Store| StoreRecord {
            store: Some(store.clone()),
            ..StoreRecord::default()
        };
        let is_new = known.is_new_cluster && !self.has_old_store;
        StoreList {
            records: self.stores().values().map(record).collect(),
            replicas: settings.bootstrap_replicas,
            client_cluster_id: match is_new {
                true => settings.random_cluster_id,
                false => 0,
            },
            // Enable merging only in a new cluster. An upgraded cluster has no record of which
            // region boundaries were requested by users, so merges could remove those boundaries.
            merges: is_new,
            ..StoreList::default()
        }
    }

    fn refresh(&self, now: Duration, settings: &Settings, record: &mut StoreRecord) {
        let Some(store) = record
            .store
            .as_mut()
            .filter(|store| !is_removed_store(store))
        else {
            return;
        };
        let (id, report) = (store.id, self.cluster.reports.store(store.id));
        if self.cluster.reports.is_silent(now, id) {
            let inherited = self
                .cluster
                .stores
                .inherited_silence
                .get(&id)
                .filter(|_| report.is_none());
            let silence =
                self.cluster.reports.silence(now, id) + inherited.copied().unwrap_or_default();
            let limit = settings.max_store_down_time;
            let next_step = Duration::from_millis(record.silent_ms) + limit / SILENCE_STEPS;
            if !record.lost && silence >= next_step.min(limit) {
                record.silent_ms = silence.as_millis() as u64;
                record.lost = silence >= limit;
            }
        } else if let Some(report) = report {
            // Early in a term, a store that is down but still reports does not count as silent yet.
            let reports = &self.cluster.reports;
            if reports.absent_since(id).is_none() && reports.is_after_pause(report) {
                (record.silent_ms, record.lost) = (0, false);
            }
            if record.incarnation == 0 {
                record.incarnation = report.condition.unwrap_or_default().incarnation;
            }
            if let Some(reported) = report.store.as_ref().filter(|reported| reported.id == id) {
                *store = Store {
                    state: store.state,
                    node_state: store.node_state,
                    ..record_of(Some(store), reported, FLOOR_LEVEL)
                };
            }
        }
    }

    /// Returns whether the store has no replicas left. A delayed operator step from an earlier
    /// leader of region 1 may still promote a learner on the store. This check finds that replica
    /// too, because a learner is always recorded in the directory before it is promoted.
    fn is_drained(&self, now: Duration, store_id: u64) -> bool {
        !self.schedule.involves(store_id)
            && !self.cluster.census.replicas().contains_key(&store_id)
            && !self.cluster.has_replica_on(store_id)
            && self.cluster.is_informed(now)
    }
}
