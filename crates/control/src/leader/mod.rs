//! The in-memory state that the leader of region 1 holds for one term.
//!
//! * It is loaded after the election, with one linearizable read of the replicated state.
//! * Store reports go to the [`LeaderState`], which decides what to write to region 1.
//! * A lookup finds the region in the directory and its leader in the reports. If no leader is
//!   known, it waits for a report until its deadline.
//! * When the term ends, the [`Locator`] drops the state, and the streams that use it are closed.
//!
//! [`Locator`]: super::Locator

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slog::{Logger, debug, warn};
use strata_proto::metapb::{Peer, Region, Store};
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{
    ClusterDecisions, RegionReports, RegionReportsReply, RestoreMarker, StoreStatus,
};
use strata_raftstore::{Now, StoreHandle};
use strata_scheduler::{
    LeaderState, RegionDirectory, Response, SYSTEM_REGION_ID, SystemState, TimestampOracle, Update,
    UpdateOutcome, allocate_ids, level_of, read_response,
};
use strata_txn::{Coordinator, GcOptions};
use tokio::sync::{Notify, broadcast};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::cluster::Cluster;
use crate::config::SchedulerConfig;
use crate::rpc::store_call::write_system;

/// Timeout for one write of the scheduler's state.
pub(super) const WRITE_TIME: Duration = Duration::from_secs(2);
/// How often a waiting lookup rechecks which leader the region's local peer knows.
const OWN_PEER_POLL: Duration = Duration::from_millis(20);

/// A region and its leader, if known.
pub(super) type Found = (Region, Option<Peer>);

/// The scheduler's leader for one term of region 1.
pub(crate) struct SchedulerLeader {
    /// The term of region 1 in which this store is the leader.
    pub(crate) term: u64,
    pub(super) store: StoreHandle,
    pub(super) cluster: Arc<Cluster>,
    pub(super) logger: Logger,
    pub(super) config: SchedulerConfig,
    pub(super) leader_state: Mutex<LeaderState>,
    pub(crate) coordinator: Coordinator,
    pub(super) restore: Mutex<Option<RestoreMarker>>,
    pub(super) oracle: Mutex<TimestampOracle>,
    /// Held while a new upper bound for timestamps is written to region 1, so that one write serves
    /// all waiting requests.
    pub(super) reserving: tokio::sync::Mutex<()>,
    /// Notified when reports arrive.
    reported: Notify,
    watchers: broadcast::Sender<Arc<Vec<RegionHeartbeatRequest>>>,
}

impl SchedulerLeader {
    pub(super) fn new(
        term: u64,
        store: StoreHandle,
        cluster: Arc<Cluster>,
        (config, gc): (SchedulerConfig, GcOptions),
        logger: Logger,
        system: SystemState,
    ) -> Self {
        let window_ms = config.timestamp_window.as_millis() as u64;
        let oracle = TimestampOracle::new(term, window_ms, system.reserved_until_ms, store.now());
        let restore = Mutex::new(system.restore);
        let leader_state = LeaderState::new(
            cluster.store_id,
            store.now(),
            config.store_down_time,
            system,
        );
        let (watchers, _) = broadcast::channel(config.watch_queue_messages as usize);
        SchedulerLeader {
            term,
            cluster,
            logger,
            leader_state: Mutex::new(leader_state),
            coordinator: Coordinator::new(gc, store.now()),
            restore,
            oracle: Mutex::new(oracle),
            reserving: tokio::sync::Mutex::new(()),
            reported: Notify::new(),
            watchers,
            store,
            config,
        }
    }

    /// Returns whether the local peer of region 1 is still in this leader's term. If it returns
    /// true after a successful read or write of region 1, that operation happened in this term:
    /// terms never decrease, and the peer publishes a new term before it responds to any request in
    /// that term.
    pub(super) fn is_in_current_term(&self) -> bool {
        self.current_term() == self.term
    }

    /// Returns the term of this store's peer of region 1, or 0 if there is no such peer.
    pub(super) fn current_term(&self) -> u64 {
        let state = self.store.region_state(SYSTEM_REGION_ID);
        state.map_or(0, |state| state.term)
    }

    pub(super) fn clocks(&self) -> Now {
        Now {
            monotonic: self.store.now(),
            wall_ms: self.store.wall_ms(),
        }
    }

    /// Returns how far timestamps are ahead of this store's wall clock.
    pub(crate) fn timestamps_ahead(&self) -> Duration {
        self.oracle.lock().ahead(self.clocks())
    }

    /// Processes the reports of one store.
    pub(crate) fn on_reports(self: &Arc<Self>, reports: RegionReports) -> RegionReportsReply {
        let now = self.store.now();
        let known = self.cluster.decisions().known();
        let members = self.cluster.addresses().into_keys();
        let outcome = self
            .leader_state
            .lock()
            .on_reports(now, reports, members, &known);
        self.reported.notify_waiters();
        if !outcome.fresh.is_empty() {
            // Sending fails only if there is no watcher.
            let _ = self.watchers.send(Arc::new(outcome.fresh));
        }
        self.start_updates(outcome.updates, outcome.decisions.in_use);
        RegionReportsReply {
            decisions: Some(outcome.decisions),
            term: self.term,
            ..outcome.reply
        }
    }

    pub(super) fn start_updates(self: &Arc<Self>, updates: Vec<Update>, in_use: u64) {
        for update in updates {
            let this = self.clone();
            tokio::spawn(async move { this.replicate(update, in_use).await });
        }
    }

    /// Derives the cluster-wide decisions from the store records.
    pub(crate) fn decisions(&self) -> ClusterDecisions {
        let members = self.cluster.addresses().into_keys();
        let known = self.cluster.decisions().known();
        self.leader_state.lock().decisions(members, &known)
    }

    /// Writes an update to region 1, followed by any changes that accumulated meanwhile. A failed
    /// update is retried with the next report.
    pub(super) async fn replicate(&self, update: Update, in_use: u64) -> Result<(), String> {
        let mut update = update;
        loop {
            let written = self.write(update.command(in_use)).await;
            if let Err(reason) = &written {
                debug!(self.logger, "an update was not recorded";
                    "update" => %update, "reason" => reason);
            }
            let UpdateOutcome { next, refused } = self
                .leader_state
                .lock()
                .on_response(update, written.clone().ok());
            if let Some((region_id, reason)) = refused {
                warn!(self.logger, "a region changed while it was written";
                    "region" => region_id, "reason" => %reason);
            }
            match next {
                Some(next) => update = next,
                None => return written.map(drop),
            }
        }
    }

    /// Allocates `count` consecutive unused IDs, and returns the first.
    ///
    /// # Errors
    /// `Unavailable` if the allocation was not replicated in time, or `ResourceExhausted` if no IDs
    /// are left.
    pub(super) async fn allocate_ids(&self, count: u32, deadline: Instant) -> Result<u64, Status> {
        let time = deadline.saturating_duration_since(Instant::now());
        // The store checks deadlines only on its ticks, so apply a timeout here too.
        let written = write_system(&self.store, allocate_ids(count), time);
        let response = timeout_at(deadline, written)
            .await
            .map_err(|_| Status::unavailable("no ID was allocated in time; try again"))?
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let response = read_response(response)
            .map_err(|error| Status::resource_exhausted(error.to_string()))?;
        Ok(response.first_id)
    }

    pub(super) async fn write(&self, command: bytes::Bytes) -> Result<Response, String> {
        let response = write_system(&self.store, command, WRITE_TIME)
            .await
            .map_err(|error| error.to_string())?;
        read_response(response).map_err(|error| error.to_string())
    }

    /// Records that a connection to a store was established.
    pub(crate) fn on_connected(&self, store_id: u64) {
        self.leader_state.lock().on_connected(store_id);
        self.reported.notify_waiters();
    }

    /// Records that a store's machine refuses connections.
    pub(crate) fn on_refused(&self, store_id: u64) {
        let now = self.store.now();
        self.leader_state.lock().on_refused(now, store_id);
    }

    /// Returns regions with their leaders. Waits until each has a leader that is not known to be
    /// dead. After `deadline`, a region may be returned without a leader.
    pub(crate) async fn look_up(
        &self,
        deadline: Instant,
        find: impl Fn(&RegionDirectory) -> Vec<Region>,
    ) -> Vec<Found> {
        loop {
            let reported = self.reported.notified();
            tokio::pin!(reported);
            reported.as_mut().enable();
            let found = self.look_up_now(&find);
            let complete = found.iter().all(|(_, leader)| leader.is_some());
            if complete || Instant::now() >= deadline {
                return found;
            }
            let again = (Instant::now() + OWN_PEER_POLL).min(deadline);
            tokio::select! {
                () = reported => {}
                () = tokio::time::sleep_until(again) => {}
            }
        }
    }

    /// Returns regions with their currently known leaders, without waiting.
    pub(super) fn look_up_now(
        &self,
        find: &impl Fn(&RegionDirectory) -> Vec<Region>,
    ) -> Vec<Found> {
        let now = self.store.now();
        let leader_state = self.leader_state.lock();
        find(leader_state.directory())
            .into_iter()
            .map(|region| {
                let own = self.store.leader_of(region.id);
                let leader = leader_state.leader(now, &region, own.as_ref());
                (region, leader)
            })
            .collect()
    }

    /// Returns the last report from a region's leader, with peers on unresponsive stores marked as
    /// down.
    pub(crate) fn region_report(&self, region_id: u64) -> Option<RegionHeartbeatRequest> {
        self.leader_state
            .lock()
            .reports()
            .with_down_peers(self.store.now(), region_id)
    }

    /// Returns all stores. Each member has the address that it last reported, or else the one in
    /// this node's address book. These override the addresses stored in region 1, which still point
    /// to the original cluster if the data was copied.
    pub(crate) fn stores(&self) -> Vec<Store> {
        let now = self.store.now();
        let leader_state = self.leader_state.lock();
        let mut stores = leader_state.stores().clone();
        for (id, known) in self.cluster.addresses() {
            let reported = leader_state
                .reports()
                .store(id)
                .and_then(|report| report.store.as_ref());
            let address = reported.map_or(known, |store| store.address.clone());
            let store = stores.entry(id).or_insert_with(|| Store {
                id,
                ..Default::default()
            });
            (store.peer_address, store.status_address) = (address.clone(), address.clone());
            store.address = address;
        }
        let wall_ms = self.store.wall_ms();
        for store in stores.values_mut() {
            if let Some(report) = leader_state.reports().store(store.id) {
                let ago = now.saturating_sub(report.at);
                let at = Duration::from_millis(wall_ms).saturating_sub(ago);
                store.last_heartbeat = i64::try_from(at.as_nanos()).unwrap_or(i64::MAX);
                if let Some(reported_store) = &report.store {
                    store.start_timestamp = reported_store.start_timestamp;
                }
            }
        }
        stores.into_values().collect()
    }

    /// Returns all stores with their statistics, for `strata status`.
    pub(crate) fn store_statuses(&self) -> Vec<StoreStatus> {
        let stores = self.stores();
        let now = self.store.now();
        let leader_state = self.leader_state.lock();
        let leaders = leader_state.reports().leader_counts();
        stores
            .into_iter()
            .map(|store| {
                let report = leader_state.reports().store(store.id);
                StoreStatus {
                    stats: report.and_then(|report| report.stats),
                    leader_count: leaders.get(&store.id).copied().unwrap_or(0),
                    last_report_ago_ms: report
                        .map(|report| now.saturating_sub(report.at).as_millis() as u64),
                    level: level_of(&store),
                    store: Some(store),
                }
            })
            .collect()
    }

    /// Returns the current region reports and a receiver for future ones.
    pub(crate) fn watch(
        &self,
    ) -> (
        Vec<RegionHeartbeatRequest>,
        broadcast::Receiver<Arc<Vec<RegionHeartbeatRequest>>>,
    ) {
        let leader_state = self.leader_state.lock();
        let receiver = self.watchers.subscribe();
        (
            leader_state.reports().regions().cloned().collect(),
            receiver,
        )
    }
}
