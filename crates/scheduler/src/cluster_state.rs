//! What the leader of region 1 knows about the cluster. Scheduling reads it, and never changes it.

use std::sync::Arc;
use std::time::Duration;

use strata_proto::metapb::{NodeState, Region};

use crate::census::{Census, Process};
use crate::directory::RegionDirectory;
use crate::links::Links;
use crate::loads::Loads;
use crate::records::SYSTEM_REGION_ID;
use crate::reports::Reports;
use crate::store_files::StoreFiles;
use crate::stores::{Stores, find_record};

/// The replicated regions and stores, and what the stores have reported in this term.
#[derive(Debug)]
pub(crate) struct ClusterState {
    pub directory: RegionDirectory,
    /// Region 1 as of the last tick.
    pub system: Option<Region>,
    pub stores: Stores,
    pub reports: Reports,
    pub loads: Loads,
    /// Shared with the view of a running round.
    pub links: Arc<Links>,
    pub leader_zones: Vec<String>,
    pub census: Census,
    pub files: StoreFiles,
}

impl ClusterState {
    /// Updates the census after a region's record or report may have changed.
    pub fn recount(&mut self, region_id: u64) {
        self.census.remove(region_id);
        let Some(region) = self.directory.by_id(region_id) else {
            return;
        };
        // Pass time zero, so that no store counts as silent. The census must not depend on whether
        // a store is silent: the store can resume reporting without reporting this region, and the
        // region would then not be recounted.
        let valid = self.reports.recent(Duration::ZERO, region_id);
        let leader = valid.and_then(|report| report.leader);
        let leader = leader.map(|peer| self.process(peer.store_id));
        let report = self.reports.region(region_id);
        let bytes = report.map(|report| report.approximate_size);
        self.census.add(region, leader, bytes);
    }

    fn process(&self, store_id: u64) -> Process {
        let report = self.reports.store(store_id);
        (
            store_id,
            report.map_or(Duration::ZERO, |report| report.restarted_at),
        )
    }

    /// Returns the number of user regions that a store leads according to the reports, even if the
    /// store is down.
    pub fn leader_count(&self, store_id: u64) -> u64 {
        self.census.leaders(self.process(store_id))
    }

    /// Returns the region with this ID, which may be region 1.
    pub fn region(&self, region_id: u64) -> Option<&Region> {
        match region_id {
            SYSTEM_REGION_ID => self.system.as_ref(),
            id => self.directory.by_id(id),
        }
    }

    /// Iterates over all regions in ID order, including region 1. Starts at `first_id`, and wraps
    /// around.
    pub fn regions_from(&self, first_id: u64) -> impl Iterator<Item = &Region> {
        let from = |id: u64| {
            let system = self.system.iter().filter(move |system| system.id >= id);
            system.chain(self.directory.iter_from(id))
        };
        from(first_id).chain(from(0).take_while(move |region| region.id < first_id))
    }

    /// Returns whether region 1, or any range of the directory, has a replica on the store.
    pub fn has_replica_on(&self, store_id: u64) -> bool {
        let mut regions = self.system.iter().chain(self.directory.ranges());
        regions.any(|region| region.peer_on(store_id).is_some())
    }

    pub fn is_paused(&self) -> bool {
        self.stores.list().is_some_and(|list| list.paused)
    }

    /// Returns whether this leader has received all the reports that it expects in this term, both
    /// about the live stores and about their regions.
    pub fn is_informed(&self, now: Duration) -> bool {
        let is_known = |id| {
            let record = self.stores.list().and_then(|list| find_record(list, id));
            let is_away = record.is_some_and(|(store, record)| {
                record.lost || store.node_state() == NodeState::Preparing
            });
            is_away || self.reports.store(id).is_some() || self.reports.is_down(now, id)
        };
        self.stores.members().all(|store| is_known(store.id))
            && self.unreported_region(now).is_none()
    }

    /// Returns the ID of a region that has not reported in this term. Returns `None` once the term
    /// is too old for first reports to be expected.
    pub fn unreported_region(&self, now: Duration) -> Option<u64> {
        (self.census.first_unreported()).filter(|_| self.reports.is_new(now))
    }
}
