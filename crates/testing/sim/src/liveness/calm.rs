//! Checks that a cluster without a fault reports none, and lets its idle regions sleep.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_raftstore::SYSTEM_REGION_ID;

use crate::cluster::Cluster;

/// How long the diagnoses are watched at least, and how long each region must sleep without a break.
const CALM_TIME: Duration = Duration::from_secs(3);
/// Time limit for all regions to have slept that long. Balancing and expiry may still wake some.
const SLEEP_MAX: Duration = Duration::from_secs(60);
/// Shorter than the time for which a verdict lasts, or a peer stays awake.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Watches a cluster that has recovered, and has no clients.
#[derive(Default)]
pub(super) struct Calm {
    /// The version of each watched region. After a split or merge, a region must sleep again.
    versions: BTreeMap<u64, u64>,
    /// The regions that have not slept for `CALM_TIME` yet, and when each was last seen awake.
    restless: BTreeMap<u64, Duration>,
}

impl Calm {
    pub(super) fn check(cluster: &mut Cluster) -> Result<(), String> {
        let began = cluster.now();
        let mut calm = Calm::default();
        calm.follow_regions(cluster);
        while cluster.now() < began + CALM_TIME || !calm.restless.is_empty() {
            cluster.run_for(SAMPLE_INTERVAL);
            let age = cluster.now() - began;
            let late = |problem| format!("after {:.1} s, {problem}", age.as_secs_f64());
            calm.sample(cluster).map_err(late)?;
            if age > SLEEP_MAX {
                return Err(late(format!(
                    "regions {:?} do not sleep",
                    calm.restless.keys()
                )));
            }
        }
        Ok(())
    }

    /// Watches the regions that are new or have a new range, instead of those that were merged away.
    fn follow_regions(&mut self, cluster: &Cluster) {
        // Some runs turn sleep off. In others, frequent sweeps or rounds of garbage collection leave
        // no region idle.
        let store = &cluster.options.store;
        let is_idle = store.sleep && store.sweep_interval > SLEEP_MAX && cluster.txn.is_none();
        let before = std::mem::take(&mut self.versions);
        let regions = cluster.regions.iter();
        for region in regions.filter(|region| is_idle && region.id != SYSTEM_REGION_ID) {
            let version = region.region_epoch.unwrap_or_default().version;
            self.versions.insert(region.id, version);
            if before.get(&region.id) != Some(&version) {
                self.restless.insert(region.id, cluster.now());
            }
        }
        self.restless.retain(|id, _| self.versions.contains_key(id));
    }

    fn sample(&mut self, cluster: &Cluster) -> Result<(), String> {
        self.follow_regions(cluster);
        let mut awake = BTreeSet::new();
        for id in cluster.members() {
            cluster.check_diagnosis(id, None)?;
            let shards = cluster.store(id).core.iter().flat_map(|core| core.shards());
            let peers = shards.flat_map(|shard| shard.peers());
            awake.extend(
                peers
                    .filter(|peer| !peer.is_asleep())
                    .map(|peer| peer.region_id()),
            );
        }
        self.restless.retain(|id, awake_at| {
            if awake.contains(id) {
                *awake_at = cluster.now();
            }
            cluster.now() < *awake_at + CALM_TIME
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::options::ClusterOptions;

    fn settled(mut options: ClusterOptions) -> Cluster {
        options.scheduler = true;
        let mut cluster = Cluster::new(options);
        cluster.run_for(Duration::from_secs(20));
        cluster
    }

    #[test]
    fn check_fails_once_a_store_is_reported() {
        let mut cluster = settled(ClusterOptions::new(3, 1));
        assert_eq!(Calm::check(&mut cluster), Ok(()));
        cluster.pause_store(3, SLEEP_MAX);
        let problem = Calm::check(&mut cluster).unwrap_err();
        assert!(problem.contains("for store 3"), "{problem}");
    }

    #[test]
    fn check_fails_if_regions_stay_awake() {
        let mut options = ClusterOptions::new(3, 1);
        options.store.sleep = false;
        let mut cluster = settled(options);
        // The running stores keep their own options, so only the check expects sleep.
        cluster.options.store.sleep = true;
        let problem = Calm::check(&mut cluster).unwrap_err();
        assert!(problem.contains("do not sleep"), "{problem}");
    }

    #[test]
    fn target_of_a_merge_must_sleep_in_place_of_its_source() {
        let mut cluster = settled(ClusterOptions {
            regions: 8,
            ..ClusterOptions::new(3, 2).with_scheduling()
        });
        let mut calm = Calm::default();
        calm.follow_regions(&cluster);
        // All other regions have slept for long enough.
        calm.restless.retain(|id, _| *id == 2);
        cluster.merge_region(2);
        assert!(cluster.run_until(SLEEP_MAX, |cluster| cluster.merged_regions() == 1));
        assert_eq!(calm.sample(&cluster), Ok(()));
        assert_eq!(Vec::from_iter(calm.restless.into_keys()), [3]);
    }
}
