//! Inspects the region directory.

use strata_client::RegionInfo;

use crate::{Cluster, eventually};

/// Returns the store that leads the region of `key`.
pub async fn leader(cluster: &Cluster, key: &[u8]) -> u64 {
    let client = cluster.client().await;
    let info = cluster.region_of(&client, key).await;
    info.leader.expect("region_of waits for a leader").store_id
}

/// Asserts that each region starts where the previous one ends, and that a lookup of its start key
/// finds it. Returns the number of regions.
pub async fn assert_no_hole(cluster: &Cluster) -> usize {
    let client = cluster.client().await;
    let regions = eventually("regions", || client.scheduler().all_regions()).await;
    let ends = regions.iter().map(|info| info.region.end_key.clone());
    let starts = regions
        .iter()
        .skip(1)
        .map(|info| info.region.start_key.clone());
    assert!(ends.eq(starts.chain([bytes::Bytes::new()])), "{regions:?}");
    for RegionInfo { region, .. } in &regions {
        // Look the region up by its start key, as a scanning client does when it moves on from the
        // previous region.
        let found = client.scheduler().region(&region.start_key).await.unwrap();
        assert_eq!(found.region.start_key, region.start_key);
    }
    regions.len()
}
