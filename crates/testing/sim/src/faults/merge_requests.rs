//! Merges regions while the clients are running, on request and automatically.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use strata_proto::metapb::Region;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_storage::bootstrap::{FIRST_ALLOCATED_ID, is_fixed_boundary};

use crate::cluster::Cluster;
use crate::cluster::options::MERGE_DELAY;
use crate::cluster::options::NEWEST_LEVEL;

/// Fraction of merge requests that may pick any region, including the regions created at bootstrap.
/// The fraction is small, because most of those regions are far from the clients' keys.
const BOOTSTRAP_MERGES: f64 = 0.25;
/// Time limit for the last merges of a healed cluster.
const FINISH_MAX: Duration = Duration::from_secs(60);

impl Cluster {
    /// Requests a merge of a random region. If the run uses automatic merges and the cluster
    /// started on an earlier release, also enables merging.
    pub(crate) fn draw_merge(&mut self, rng: &mut ChaCha8Rng) {
        if self.merges_early() && self.options.initial_level < NEWEST_LEVEL {
            self.change_cluster(Change::Merges(true));
        }
        let takes_any = rng.random_bool(BOOTSTRAP_MERGES);
        let may_merge = |region: &&Region| {
            (takes_any || region.id >= FIRST_ALLOCATED_ID)
                && !region.end_key.is_empty()
                && !is_fixed_boundary(&region.end_key)
                && (self.options.scheduling.is_some() || self.shares_stores_with_next(region))
        };
        let regions = Vec::from_iter(self.regions.iter().filter(may_merge));
        if let Some(region_id) = regions.choose(rng).map(|region| region.id) {
            self.merge_region(region_id);
        }
    }

    /// Returns whether a region is on the same stores as its right neighbour. If it is not, a merge
    /// must first move replicas, which cannot happen in a run without scheduling.
    fn shares_stores_with_next(&self, region: &Region) -> bool {
        let stores = |id| {
            BTreeSet::from_iter(
                self.current_region(id)
                    .peers
                    .iter()
                    .map(|peer| peer.store_id),
            )
        };
        let mut next = self
            .regions
            .iter()
            .filter(|next| next.start_key == region.end_key);
        next.any(|next| stores(next.id) == stores(region.id))
    }

    /// Returns whether `scheduler.merge-delay` is short enough for automatic merges to happen
    /// during the run.
    pub(crate) fn merges_early(&self) -> bool {
        (self.options.scheduling).is_some_and(|settings| settings.merge_delay < MERGE_DELAY)
    }

    /// Turns merging off and waits for the last merges, because the final checks require that
    /// regions no longer change. If a merge does not end in time, returns a description of it.
    pub(crate) fn finish_merges(&mut self) -> Option<String> {
        if self.merges_early() {
            self.change_cluster(Change::Merges(false));
        }
        let running = |cluster: &Cluster| {
            let (leader, _) = cluster.scheduler_leader()?;
            let mut operators = leader.scheduling().ok()?.operators;
            operators.retain(|operator| operator.reason == "merge");
            // After a random membership change, a merge may have to move replicas first. In a run
            // without scheduling, the simulator drops the steps that would move them. Such a merge
            // never finishes, so do not wait for it.
            let is_stuck = cluster.options.scheduling.is_none()
                && operators.iter().any(|one| !one.to_stores.is_empty());
            operators.into_iter().find(|operator| {
                !is_stuck || operator.to_stores.is_empty() && operator.step != "gather-replicas"
            })
        };
        let has_ended =
            |cluster: &Cluster| cluster.requests_have_ended() && running(cluster).is_none();
        let is_done = has_ended(self) || self.run_until(FINISH_MAX, has_ended);
        (!is_done).then(|| format!("a merge does not end: {:?}", running(self)))
    }
}
