//! Finds badly placed regions. A region is badly placed if the failure of one zone would cost it
//! its majority, and another placement would avoid that risk.

use std::collections::{BTreeMap, BTreeSet};

use strata_proto::stratapb::BadPlacement;

use super::search::Group;
use super::view::{RegionView, StoreView, View};
use crate::cluster_state::ClusterState;
use crate::stores::{ZONE, label};

/// Maximum number of regions that are listed by ID.
const REGIONS_NAMED: usize = 8;

/// Returns the badly placed regions, or `None` if there are none. Only the sample region of each
/// group is checked. The other regions in the group are assumed to need the same disk space.
pub(super) fn badly_placed(
    cluster: &ClusterState,
    view: &View,
    groups: &[Group],
) -> Option<BadPlacement> {
    let mut bad = Vec::from_iter(groups.iter().filter_map(|group| {
        let store = in_critical_zone(view, &group.sample)?;
        can_be_safe(view, &group.sample).then_some((group, store.id))
    }));
    bad.sort_by_key(|(group, _)| group.sample.region.id);
    let first = bad.iter().take(REGIONS_NAMED);
    let named = first.flat_map(|(group, _)| group.ids_from(0).take(REGIONS_NAMED));
    Some(BadPlacement {
        zone: zone_name(cluster, bad.first()?.1).unwrap_or_default(),
        regions: bad.iter().map(|(group, _)| group.count()).sum(),
        region_ids: BTreeSet::from_iter(named)
            .into_iter()
            .take(REGIONS_NAMED)
            .collect(),
    })
}

/// Returns how many voters a region can lose and still have a majority.
fn tolerated(region: &RegionView) -> usize {
    region.voters().count().saturating_sub(1) / 2
}

/// Finds a zone whose failure would cost the region its majority. Returns a store in that zone that
/// holds one of the region's voters.
fn in_critical_zone<'a>(view: &'a View, region: &RegionView) -> Option<&'a StoreView> {
    let mut stores = region.voters().map(|id| view.store(id));
    stores.find(|store| {
        store.place[0] != 0 && view.neighbours(store, region.voters())[0] >= tolerated(region)
    })
}

/// Returns whether the region's voters could be placed so that no zone holds more voters than the
/// region can afford to lose. A store without a zone counts as a zone of its own.
fn can_be_safe(view: &View, region: &RegionView) -> bool {
    let usable = view.stores.iter().filter(|store| {
        let has_space = store.has_space_for(region) && store.has_headroom_for(region);
        has_space || (store.stays && region.has_voter(store.id))
    });
    let mut zones = BTreeMap::<_, usize>::new();
    for store in usable {
        let zone = store.place[0];
        let own = (zone == 0).then_some(store.id);
        *zones.entry((zone, own)).or_default() += 1;
    }
    let places = zones.values().map(|stores| tolerated(region).min(*stores));
    places.sum::<usize>() >= region.voters().count()
}

fn zone_name(cluster: &ClusterState, store_id: u64) -> Option<String> {
    label(cluster.stores.by_id().get(&store_id)?, ZONE).map(str::to_owned)
}
