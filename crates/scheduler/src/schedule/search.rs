//! Selects the regions that a round examines. In a healthy and balanced cluster, a round examines
//! only the hot regions. Otherwise, it examines a bounded number of regions, starting at a cursor
//! that cycles through all regions.

use std::collections::BTreeSet;
use std::time::Duration;

use super::policy::{leaders, repair, replicas};
use super::view::{RegionView, StoreView, View};
use super::{SEARCHES_MAX, Schedule};
use crate::cluster_state::ClusterState;
use crate::records::SYSTEM_REGION_ID;

/// Minimum number of regions that a round examines per group, if the group needs a repair.
const GROUP_SEARCHES_MIN: usize = 4;

/// Regions whose peers have the same stores and roles. Region 1 is a group of its own.
pub(super) struct Group<'a> {
    /// The region with the lowest ID, which represents the whole group.
    pub sample: RegionView<'a>,
    /// The IDs of all regions in the group, or `None` for region 1.
    ids: Option<&'a BTreeSet<u64>>,
}

impl<'a> Group<'a> {
    pub fn all(cluster: &'a ClusterState, now: Duration) -> Vec<Self> {
        let system = cluster.system.iter().map(|system| Group {
            sample: RegionView::new(cluster, now, system),
            ids: None,
        });
        let users = cluster.census.groups().filter_map(|ids| {
            Some(Group {
                sample: RegionView::of(cluster, now, *ids.first()?)?,
                ids: Some(ids),
            })
        });
        system.chain(users).collect()
    }

    pub fn count(&self) -> u64 {
        self.ids.map_or(1, BTreeSet::len) as u64
    }

    /// Iterates over the region IDs. Starts at `first_id`, and wraps around.
    pub fn ids_from(&self, first_id: u64) -> impl Iterator<Item = u64> + use<'a> {
        let system = self.ids.is_none().then_some(self.sample.region.id);
        let users = self.ids.into_iter();
        let users = users.flat_map(move |ids| ids.range(first_id..).chain(ids.range(..first_id)));
        users.copied().chain(system)
    }
}

impl Schedule {
    /// Moves the cursor past the regions that the last round may have examined.
    pub(super) fn move_cursor(&mut self, cluster: &ClusterState) {
        let steps = SEARCHES_MAX % (cluster.directory.len() + 1);
        let next = cluster.regions_from(self.cursor).nth(steps);
        self.cursor = next.map_or(0, |region| region.id);
    }

    /// Returns regions that may need a repair. The search limit is divided equally between the
    /// groups that need a repair.
    pub(super) fn search_repairs<'a>(
        &self,
        now: Duration,
        cluster: &'a ClusterState,
        view: &View,
        groups: &[Group<'a>],
    ) -> Vec<RegionView<'a>> {
        let in_need = |group: &&Group| repair::need(view, &group.sample).is_some();
        let groups = Vec::from_iter(groups.iter().filter(in_need));
        let share = (SEARCHES_MAX / groups.len().max(1)).max(GROUP_SEARCHES_MIN);
        let ids = groups
            .iter()
            .flat_map(|group| group.ids_from(self.cursor).take(share));
        let mut ids = Vec::from_iter(ids);
        ids.sort_unstable_by_key(|id| id.wrapping_sub(self.cursor));
        (ids.into_iter()
            .filter_map(|id| RegionView::of(cluster, now, id)))
        .collect()
    }

    /// Returns regions whose replicas or leader may have to move, either for balancing or because a
    /// store lacks space. A region may appear twice.
    pub(super) fn search_moves<'a>(
        &self,
        now: Duration,
        cluster: &'a ClusterState,
        view: &View,
        groups: &[Group<'a>],
    ) -> Vec<RegionView<'a>> {
        let may_move = view.stores.iter().any(StoreView::sheds)
            || groups
                .iter()
                .any(|group| leaders::may_move(view, &group.sample))
            || replicas::are_uneven(view)
            || (groups.iter()).any(|group| replicas::has_better_place(view, &group.sample));
        let page = cluster.regions_from(self.cursor);
        let page = page.take(SEARCHES_MAX * usize::from(may_move));
        let page = page.map(|region| RegionView::new(cluster, now, region));
        // Every transaction waits for region 1, so its leader moves first.
        let system = RegionView::of(cluster, now, SYSTEM_REGION_ID)
            .filter(|system| view.is_misplaced(system, view.store(system.leader)));
        system
            .into_iter()
            .chain(page)
            .chain(RegionView::hot(cluster, now))
            .collect()
    }
}
