//! Replicates the reported regions that differ from the directory, and retries failed updates.

use std::time::Duration;

use strata_proto::metapb::Region;

use super::LeaderState;
use crate::directory::{ReportRefused, ReportVerdict};
use crate::update::Update;

/// Maximum number of regions in one update.
pub(super) const REGIONS_IN_UPDATE: usize = 256;
/// Maximum number of regions whose failed updates are retried in one round. Rounds are
/// `RETRY_PAUSE` apart.
const REGIONS_IN_RETRY: usize = 4 * REGIONS_IN_UPDATE;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl LeaderState {
    /// Returns the updates for regions whose last update has failed.
    pub(super) fn retry_regions(&mut self, now: Duration) -> Vec<Update> {
        if now < self.retry_at || self.unwritten.is_empty() {
            return Vec::new();
        }
        self.retry_at = now + RETRY_PAUSE;
        let ids = std::iter::from_fn(|| self.unwritten.pop_first()).take(REGIONS_IN_RETRY);
        let ids = Vec::from_iter(ids);
        let batches = ids.chunks(REGIONS_IN_UPDATE);
        batches
            .filter_map(|ids| self.reported_meanwhile(ids))
            .collect()
    }

    /// Applies a replicated region to the directory.
    pub(super) fn take_region(&mut self, region: Region) -> Result<(), ReportRefused> {
        let id = region.id;
        let covered = self.directory().scan(&region.start_key, &region.end_key);
        let inner = Vec::from_iter(covered.skip(1).map(|range| range.start_key.clone()));
        if let ReportVerdict::Changed { replaced } = self.cluster.directory.take(region)? {
            self.on_boundaries_removed(inner);
            for id in replaced.into_iter().chain([id]) {
                // A region leaves the directory only once another region has absorbed it.
                if self.cluster.directory.by_id(id).is_none() {
                    self.cluster.reports.forget(id);
                }
                self.cluster.recount(id);
            }
        }
        Ok(())
    }

    /// Returns the update that must follow a completed write of the regions `ids`, if any. A region
    /// may have changed again during that write, so the update contains each region whose latest
    /// report differs from the directory. Regions that already have another write in flight are
    /// skipped.
    pub(super) fn reported_meanwhile(&mut self, ids: &[u64]) -> Option<Update> {
        let mut changed = Vec::new();
        for id in ids {
            let report = self
                .cluster
                .reports
                .region(*id)
                .and_then(|report| report.region.clone());
            if let Some(region) = report.filter(|region| self.begin_region(region)) {
                changed.push(region);
            }
        }
        (!changed.is_empty()).then_some(Update::Regions(changed))
    }

    /// Marks a region as being written. Returns false if a write is already in flight, or if the
    /// report would not change the directory.
    pub(super) fn begin_region(&mut self, region: &Region) -> bool {
        let verdict = self.cluster.directory.check(region);
        matches!(verdict, Ok(ReportVerdict::Changed { .. }))
            && self.writing_regions.insert(region.id)
    }
}
