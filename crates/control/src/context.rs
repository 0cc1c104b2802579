//! The host, membership and settings that all parts of a node's control plane share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use slog::Logger;
use strata_proto::metapb::Region;
use strata_raftstore::{LocalRegion, SYSTEM_REGION_ID};
use strata_scheduler::Settings;
use strata_txn::GcOptions;

use crate::host::Host;
use crate::membership::Cluster;
use crate::pulses::Pulses;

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
    /// A number other than 0 that tells this process from earlier ones of the same store.
    pub boot: u64,
}

pub(crate) struct Context {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) options: Options,
    pub(crate) logger: Logger,
    pub(crate) pulses: Pulses,
    /// Whether the store limits its write rate.
    pub(crate) is_throttled: AtomicBool,
}

impl Context {
    pub(crate) fn now(&self) -> Duration {
        self.host.now()
    }

    /// Returns whether the node has begun to shut down.
    pub(crate) fn is_leaving(&self) -> bool {
        self.pulses.health().stopping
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
