//! Handles requests to merge regions, and the reports of regions that have been absorbed.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{MergeRegionRequest, MergeRegionResponse};
use strata_storage::bootstrap::is_fixed_boundary;

use super::{ChangeRefused, LeaderState};
use crate::records::SYSTEM_REGION_ID;
use crate::schedule::Settings;

/// Number of removed boundaries that are remembered: one for each merge that can run at a time.
const MERGED_AT_MAX: usize = 128;

impl LeaderState {
    /// Returns the left neighbour of the region that contains `key`. If a recent merge has removed a
    /// boundary at `key`, returns the merged region instead.
    ///
    /// In a reverse scan, client-go first finds that a region starts at `key`. It then repeats this
    /// lookup alone until it gets the keys below, and would never notice a merge in between.
    #[must_use]
    pub fn previous_region(&self, key: &Bytes) -> Option<&Region> {
        if self.merged_at.contains(key) {
            return self.directory().find_before(key);
        }
        self.directory().previous(key)
    }

    pub(super) fn on_boundaries_removed(&mut self, keys: Vec<Bytes>) {
        self.merged_at.extend(keys);
        let excess = self.merged_at.len().saturating_sub(MERGED_AT_MAX);
        self.merged_at.drain(..excess);
    }

    /// Sets the wall clock time, in milliseconds since 1970. It decides when the protection of a
    /// boundary expires.
    pub fn on_wall_clock(&mut self, wall_ms: u64) {
        self.schedule.merges.wall_ms = wall_ms;
    }

    /// Records whether a restore is incomplete. No merge starts during an incomplete restore.
    pub fn on_restore(&mut self, is_incomplete: bool) {
        self.schedule.merges.is_restoring = is_incomplete;
    }

    /// Returns the number of regions that would be merged if automatic merging were turned on.
    /// Returns 0 if automatic merging is already on.
    #[must_use]
    pub fn mergeable_regions(&self) -> u64 {
        let is_on = self.cluster.stores.list().is_some_and(|list| list.merges);
        self.schedule.merges.mergeable() * u64::from(!is_on)
    }

    /// Starts merging a region into its right neighbour, even while scheduling is paused or
    /// automatic merging is off.
    ///
    /// The caller's first request has no end key. It starts nothing, and only returns the region's
    /// end key. The caller must repeat the request with that key, which is needed to find the
    /// merged region once the source no longer exists.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`] if the merge is impossible, or the request must be retried.
    pub fn merge_region(
        &mut self,
        now: Duration,
        settings: &Settings,
        request: &MergeRegionRequest,
    ) -> Result<MergeRegionResponse, ChangeRefused> {
        let (id, directory) = (request.region_id, &self.cluster.directory);
        let refused = |why: &str| ChangeRefused::Invalid(format!("region {id} {why}"));
        if id == SYSTEM_REGION_ID {
            return Err(refused("holds the scheduler and no keys"));
        }
        let known = directory.by_id(id).map(|region| &region.end_key);
        let end_key = (known.or(request.end_key.as_ref()).cloned())
            .ok_or_else(|| refused("does not exist: see `strata region list`"))?;
        if end_key.is_empty() {
            return Err(refused("is the last region, and has no right neighbour"));
        }
        if is_fixed_boundary(&end_key) {
            return Err(refused(
                "ends at a boundary between key spaces or keyspaces, which must stay",
            ));
        }
        let owner = (directory.find_before(&end_key)).filter(|owner| owner.id != id);
        let region = owner.cloned();
        let waits_for = match (&region, &request.end_key) {
            (Some(_), _) => String::new(),
            (None, None) => "the merge to start".to_owned(),
            (None, Some(_)) => {
                self.list_to_change(now)?;
                (self.schedule.start_merge(now, settings, &self.cluster, id))
                    .map_err(|why| refused(&why))?
            }
        };
        Ok(MergeRegionResponse {
            waits_for,
            end_key,
            region,
        })
    }

    /// Returns whether a report is outdated because its region has been absorbed and is no longer
    /// in the directory.
    pub(super) fn is_late(&self, report: &RegionHeartbeatRequest) -> bool {
        let directory = &self.cluster.directory;
        (report.region.as_ref())
            .is_some_and(|region| directory.by_id(region.id).is_none() && directory.is_dead(region))
    }
}
