//! Chooses the keys of a check: one group of keys in each of several regions.

use crate::exit::Failure;
use crate::spread::{first_key, key_in, usable_regions};
use bytes::Bytes;
use std::sync::Arc;
use strata_client::RawClient;
use strata_proto::metapb::Region;

/// Maximum number of regions to use. The chosen regions are spread over the key space. The limit is
/// low so that clients compete for the same keys.
const REGIONS_MAX: usize = 8;
/// Number of keys in each region.
const KEYS_PER_REGION: usize = 4;

/// Keys of one region, in order.
#[derive(Debug, Clone)]
pub struct Group {
    pub keys: Vec<Bytes>,
    region: Region,
}

/// The keys of a check.
#[derive(Debug, Clone)]
pub struct Plan {
    /// One group of keys for each region under test. Never empty.
    pub groups: Arc<[Group]>,
}

impl Plan {
    /// Chooses keys that no other check uses.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn new(client: &RawClient) -> Result<Plan, Failure> {
        let run = client.scheduler().alloc_ids(1).await?;
        // A check may start during a fault, so a failed scan must not end it.
        let is_empty = (client.scan(first_key()).await).is_ok_and(|found| found.is_empty());
        let regions = usable_regions(client.scheduler(), is_empty).await?;
        let groups = Vec::from_iter(regions.filter_map(|region| Group::in_region(region, run)));
        let step = groups.len().div_ceil(REGIONS_MAX).max(1);
        let groups: Arc<[Group]> = groups.into_iter().step_by(step).collect();
        if groups.is_empty() {
            return Err(Failure::error(
                "the cluster has no regions; see `strata status`",
            ));
        }
        Ok(Plan { groups })
    }

    /// Returns whether the regions still have the same ranges as when the plan was created.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn still_holds(&self, client: &RawClient) -> Result<bool, Failure> {
        let now = client.scheduler().all_regions().await?;
        Ok(self.groups.iter().all(|group| {
            let version = |region: &Region| region.region_epoch.map(|epoch| epoch.version);
            now.iter().any(|info| {
                info.region.id == group.region.id
                    && version(&info.region) == version(&group.region)
                    && info.region.start_key == group.region.start_key
                    && info.region.end_key == group.region.end_key
            })
        }))
    }
}

impl Group {
    fn in_region(region: Region, run: u64) -> Option<Group> {
        let keys = (0..KEYS_PER_REGION)
            .map(|index| key_in(&region, &format!("strata-check-{run}-{index}")))
            .collect::<Option<Vec<Bytes>>>()?;
        Some(Group { keys, region })
    }

    /// Returns the ID of the region that contains the keys.
    pub fn region_id(&self) -> u64 {
        self.region.id
    }

    /// Returns the stores that had a replica of the region when the plan was created.
    pub fn stores(&self) -> impl Iterator<Item = u64> {
        self.region.stores()
    }

    /// Returns the smallest range that contains the group's keys. It contains no other keys.
    pub fn range(&self) -> (Bytes, Bytes) {
        strata_workload::range_of(&self.keys)
    }
}
