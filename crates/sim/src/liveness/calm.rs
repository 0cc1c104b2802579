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
pub(super) struct Calm {
    /// The regions that have not slept for `CALM_TIME` yet, and when each was last seen awake.
    restless: BTreeMap<u64, Duration>,
}

impl Calm {
    pub(super) fn check(cluster: &mut Cluster) -> Result<(), String> {
        let began = cluster.now();
        // Some runs turn sleep off. In others, frequent sweeps or rounds of garbage collection leave
        // no region idle.
        let store = &cluster.options.store;
        let is_idle = store.sleep && store.sweep_interval > SLEEP_MAX && cluster.txn.is_none();
        let regions = cluster.regions.iter().map(|region| region.id);
        let idle = regions.filter(|id| is_idle && *id != SYSTEM_REGION_ID);
        let mut calm = Calm {
            restless: idle.map(|id| (id, began)).collect(),
        };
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

    fn sample(&mut self, cluster: &Cluster) -> Result<(), String> {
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
