//! What the leader of region 1 knows about the cluster. Scheduling reads it, and never changes it.

use std::time::Duration;

use strata_proto::metapb::{NodeState, Region};

use crate::directory::RegionDirectory;
use crate::level::is_removed_store;
use crate::loads::Loads;
use crate::reports::Reports;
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
}

impl ClusterState {
    pub fn is_paused(&self) -> bool {
        self.stores.list().is_some_and(|list| list.paused)
    }

    /// Returns whether all live stores and their regions have reported in this term.
    pub fn is_informed(&self, now: Duration) -> bool {
        let is_known = |id| {
            let record = self.stores.list().and_then(|list| find_record(list, id));
            let is_away = record.is_some_and(|(store, record)| {
                record.lost || store.node_state() == NodeState::Preparing
            });
            is_away || self.reports.store(id).is_some() || self.reports.is_down(now, id)
        };
        self.stores
            .by_id()
            .values()
            .all(|store| is_removed_store(store) || is_known(store.id))
            && self.unreported_region(now).is_none()
    }

    /// Returns a region whose first report of this term is still expected.
    pub fn unreported_region(&self, now: Duration) -> Option<u64> {
        let mut ids = self.directory.iter().map(|region| region.id);
        self.reports
            .is_new(now)
            .then(|| ids.find(|id| self.reports.region(*id).is_none()))?
    }
}
