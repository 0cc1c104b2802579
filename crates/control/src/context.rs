//! The host, membership and settings that all parts of a node's control plane share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use slog::Logger;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{ClusterDecisions, StoreAccess, SyncAccessRequest};
use strata_raftstore::{LocalRegion, SYSTEM_REGION_ID};
use strata_scheduler::Settings;
use strata_txn::GcOptions;

use crate::calls::CallError;
use crate::health::{Condition, Diagnosis, Health};
use crate::host::{Host, compute_blocking};
use crate::membership::Cluster;
use crate::usage::Meter;

/// The settings of the control plane.
#[derive(Clone, Debug)]
pub struct Options {
    /// The setting `scheduler.report-interval`.
    pub report_interval: Duration,
    /// The setting `scheduler.store-down-time`.
    pub store_down_time: Duration,
    /// The setting `scheduler.forward-time`.
    pub forward_time: Duration,
    /// The setting `scheduler.timestamp-window`.
    pub timestamp_window: Duration,
    /// The settings of the scheduling policies.
    pub scheduling: Settings,
    /// The settings of garbage collection.
    pub gc: GcOptions,
    /// The setting `store.region-split-load`.
    pub split_load: u64,
    /// The setting `store.reserve-space`.
    pub reserve_bytes: u64,
    /// The setting `store.space-check-interval`.
    pub space_check_interval: Duration,
    /// The regions with which the cluster was bootstrapped, including region 1.
    pub layout: Vec<Region>,
    /// The path of the data directory, for log messages.
    pub data_dir: String,
}

pub(crate) struct Context {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) options: Options,
    pub(crate) logger: Logger,
    pub(crate) health: Health,
    pub(crate) meter: Arc<Meter>,
    /// Whether the store limits its write rate.
    pub(crate) is_throttled: AtomicBool,
}

impl Context {
    pub(crate) fn now(&self) -> Duration {
        self.host.now()
    }

    /// Returns whether the node has begun to shut down.
    pub(crate) fn is_leaving(&self) -> bool {
        self.health.own().stopping
    }

    /// Returns the main reason why this store should not lead regions.
    pub(crate) fn impairment(&self) -> Condition {
        self.health.impairment(self.cluster.store_id)
    }

    pub(crate) fn diagnosis(&self) -> Diagnosis {
        let mut addresses = self.cluster.addresses();
        // The members ignore a removed store, so it cannot judge them.
        addresses.retain(|id, _| *id == self.cluster.store_id || !self.cluster.is_removed());
        self.health.diagnosis(&addresses)
    }

    /// Merges decisions into this store's copy, on a thread that may wait for the disk.
    pub(crate) async fn adopt(&self, decisions: ClusterDecisions) -> Result<(), String> {
        let cluster = self.cluster.clone();
        let merged = compute_blocking(&*self.host, move || cluster.merge(&decisions));
        merged.await.ok_or("the node is stopping")?
    }

    /// Adopts an access policy, and returns this store's resulting access control state.
    pub(crate) async fn sync_access(
        &self,
        request: &SyncAccessRequest,
    ) -> Result<StoreAccess, CallError> {
        self.cluster
            .check_recipient(request.cluster_id, request.store_id)?;
        if !self.cluster.is_accepted(request.boot) {
            return Err(CallError::unavailable(
                "it has had no handshake with the scheduler's leader",
            ));
        }
        let adopted = self.adopt(request.decisions.clone().unwrap_or_default());
        adopted.await.map_err(CallError::Invalid)?;
        Ok(StoreAccess {
            store_id: self.cluster.store_id,
            version: self.cluster.access_version(),
            ..self.host.access_state()
        })
    }

    /// Returns this store's peer of a region, if there is one.
    pub(crate) fn local_region(&self, region_id: u64) -> Option<Arc<LocalRegion>> {
        self.host.local_regions().get(region_id).cloned()
    }

    /// Returns the term of this store's peer of region 1, or 0 if there is no such peer.
    pub(crate) fn system_term(&self) -> u64 {
        let system = self.local_region(SYSTEM_REGION_ID);
        system.map_or(0, |system| system.view.term())
    }
}
