//! Passes reports and split proposals from the store's threads to the control plane.

use std::time::Duration;

use bytes::Bytes;
use event_listener::Event;
use parking_lot::Mutex;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_raftstore::{ReportSink, SYSTEM_REGION_ID, SplitProposal};
use strata_scheduler::{Agent, AutoSplits, BusyRegion};

/// A store's pending reports and split proposals. It exists before the store starts.
#[derive(Default)]
pub struct StoreReports {
    pub(super) agent: Mutex<Agent>,
    /// Notified when `agent` may have a message to send.
    pub(super) ready: Event,
    pub(super) splits: Mutex<AutoSplits>,
    /// Notified when `splits` may have a new proposal.
    pub(super) split_proposed: Event,
    /// Notified when the local peer of region 1 has changed.
    pub(crate) system_changed: Event,
}

impl StoreReports {
    /// Temporarily prevents leader balancing from moving a region's leader. See [`Agent::pin`].
    pub fn pin(&self, now: Duration, region_id: u64, store_id: u64) {
        self.agent.lock().pin(now, region_id, store_id);
        self.ready.notify(usize::MAX);
    }

    /// Returns why this store has not caught up yet, or `None` if it has. See [`Agent::lag`].
    pub fn lag(&self) -> Option<String> {
        self.agent.lock().lag()
    }

    /// Returns the store's busy region, if it has one and that region is not being split.
    pub fn busy_region(&self) -> Option<BusyRegion> {
        self.splits.lock().hot_range().cloned()
    }

    /// Returns the regions that are too large but cannot be split. See [`AutoSplits::oversized`].
    pub fn oversized(&self, now: Duration) -> Vec<(u64, Bytes)> {
        let splits = self.splits.lock();
        let regions = splits.oversized(now);
        regions.map(|(id, key)| (id, key.clone())).collect()
    }
}

impl ReportSink for StoreReports {
    fn report(&self, reports: Vec<RegionHeartbeatRequest>) {
        let mut regions = reports.iter().flat_map(|report| &report.region);
        if regions.any(|region| region.id == SYSTEM_REGION_ID) {
            self.system_changed.notify(usize::MAX);
        }
        self.agent.lock().on_reports(reports);
        self.ready.notify(usize::MAX);
    }

    fn request_split(&self, proposal: SplitProposal) {
        self.splits.lock().propose(proposal);
        self.split_proposed.notify(usize::MAX);
    }
}
