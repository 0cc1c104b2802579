//! Keeps replicas on stores that have disk space for them.
//!
//! A store's *spare* space is its free space above the reserve. Its *headroom* is the spare space
//! that it should keep for growth and compactions.
//!
//! | spare space | consequence |
//! |---|---|
//! | less than a move needs | the store is not a target |
//! | less than the headroom after the move | it is a target only for repairs, drains and manual moves |
//! | less than half of the headroom | it sheds replicas to stores that keep their headroom |
//!
//! Invariant: balancing never fills a store to the point at which the store sheds replicas, so
//! balancing and shedding cannot undo each other. Only a repair, a drain or a user's request can
//! fill a store that far.

use std::collections::VecDeque;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::stratapb::SnapshotShortage;

use super::operator::{Plan, Reason};
use super::policy::{best_target, repair};
use super::view::{RegionView, StoreView, View};
use super::{OPERATORS_MAX, Schedule};
use crate::cluster_state::ClusterState;

/// A store's headroom is at least 1/`HEADROOM_PARTS` of the total size of its replicas.
const HEADROOM_PARTS: u64 = 10;
/// Maximum age of the disk measurement in a store's report.
const MEASUREMENT_AGE: Duration = Duration::from_secs(3);
/// Maximum number of completed moves that are remembered. A move is remembered until its target
/// store reports a disk usage that includes the new replica.
const ARRIVALS_MAX: usize = 4 * OPERATORS_MAX;

impl RegionView<'_> {
    /// Returns the space that a new replica may need. It is twice the region's size, because that
    /// size is only an estimate, and because the snapshot files and the installed data may exist
    /// side by side.
    pub fn space_needed(&self) -> u64 {
        2 * self.bytes
    }
}

impl StoreView {
    fn headroom(&self) -> u64 {
        self.reserve_bytes.max(self.bytes / HEADROOM_PARTS)
    }

    /// Returns the spare space that would be left if the store had a replica of the region, or
    /// `None` if the replica does not fit.
    fn spare_with(&self, region: &RegionView) -> Option<u64> {
        let spare = self.spare_bytes.saturating_sub(self.incoming_bytes);
        match region.peer_on(self.id) {
            Some(_) => Some(spare),
            None => spare.checked_sub(region.space_needed()),
        }
    }

    /// Returns whether the store can accept a voter of the region.
    pub fn has_space_for(&self, region: &RegionView) -> bool {
        self.takes_replicas && self.spare_with(region).is_some()
    }

    /// Returns whether the store would still have its headroom after receiving a replica of
    /// `region`.
    pub fn has_headroom_for(&self, region: &RegionView) -> bool {
        self.spare_with(region) >= Some(self.headroom()) || planted!(DiskSpaceIgnored)
    }

    fn is_full(&self) -> bool {
        self.is_live && self.spare_bytes == 0
    }

    /// Returns whether more replicas should leave the store. A full store does not report how much
    /// space it lacks, so it sheds replicas until it reports spare space again.
    pub fn sheds(&self) -> bool {
        let is_low = self.spare_bytes.saturating_add(self.leaving_bytes) < self.headroom() / 2;
        (self.is_full() || self.is_live && is_low) && !planted!(DiskSpaceIgnored)
    }
}

/// Replicas that have recently arrived on a store. The store's reported disk usage may not include
/// them yet, because a move can take much less time than a report interval.
#[derive(Debug, Default)]
pub(super) struct Arrivals(VecDeque<Arrival>);

#[derive(Debug)]
struct Arrival {
    at: Duration,
    store_id: u64,
    bytes: u64,
}

impl Arrivals {
    /// Records the target stores of a completed move, and adds the new replicas to their incoming
    /// bytes in `view`.
    pub fn record(&mut self, now: Duration, view: &mut View, region: &RegionView, plan: &Plan) {
        if plan.moves_leader() || planted!(DiskSpaceIgnored) {
            return;
        }
        for &store_id in &plan.to {
            if self.0.len() == ARRIVALS_MAX {
                self.0.pop_front();
            }
            let (at, bytes) = (now, region.space_needed());
            view.change(store_id, |store| store.incoming_bytes += bytes);
            self.0.push_back(Arrival {
                at,
                store_id,
                bytes,
            });
        }
    }

    /// Forgets each moved replica that its store's reported disk usage already includes. The sizes
    /// of the remaining replicas are added to their stores' incoming bytes in `view`.
    pub fn count(&mut self, view: &mut View, cluster: &ClusterState) {
        self.0.retain(|arrival| {
            let report = cluster.reports.store(arrival.store_id);
            report.is_some_and(|report| report.at < arrival.at + MEASUREMENT_AGE)
        });
        for arrival in &self.0 {
            view.change(arrival.store_id, |store| {
                store.incoming_bytes += arrival.bytes;
            });
        }
    }
}

impl Schedule {
    /// Moves replicas off the stores that are running out of space.
    pub(super) fn plan_shedding<'a>(
        &mut self,
        now: Duration,
        view: &mut View,
        regions: impl Iterator<Item = &'a RegionView<'a>>,
    ) {
        if !view.stores.iter().any(StoreView::sheds) {
            return;
        }
        for region in regions {
            // A leader whose disk is full keeps its snapshots in memory, so it sends only one at a
            // time.
            let leader = view.store(region.leader);
            if (leader.is_full() && leader.snapshots_out > 0)
                || !self.is_free(view, region)
                || repair::need(view, region).is_some()
            {
                continue;
            }
            let cooldown = self.cooldowns.get(&region.region.id);
            // Moving region 1 would free almost no space, so its replica is moved only if the store
            // is full. On a full store, the replica could stop accepting entries, which would
            // reduce the region's redundancy.
            let is_held =
                region.is_system() || cooldown.is_some_and(|cooldown| now < cooldown.placement);
            let failed = cooldown.map_or(&[][..], |cooldown| &cooldown.failed);
            if let Some(plan) = shed(view, region, is_held, failed) {
                self.start(now, view, region, plan);
            }
        }
    }
}

/// Returns the regions whose leaders report that a snapshot does not fit on their stores.
pub(super) fn snapshot_shortages(now: Duration, cluster: &ClusterState) -> Vec<SnapshotShortage> {
    let reports = cluster.reports.regions();
    let short = reports.filter(|report| report.strata_needed_bytes > 0);
    let shortages = short.filter_map(|report| {
        let region_id = report.region.as_ref()?.id;
        cluster.reports.recent(now, region_id)?;
        Some(SnapshotShortage {
            region_id,
            store_id: report.leader?.store_id,
            needed_bytes: report.strata_needed_bytes,
        })
    });
    shortages.take(OPERATORS_MAX).collect()
}

/// Plans to move a replica off a store that lacks space. Normally, no move is planned if `is_held`
/// is set or if the move would worsen the placement. If the store is full, the move is planned
/// anyway, because the store's replicas may soon stop accepting entries.
fn shed(view: &View, region: &RegionView, is_held: bool, failed: &[u64]) -> Option<Plan> {
    view.wanted_voters(region)?;
    let stores = region.voters().map(|id| view.store(id));
    // Move an unhealthy (paused) replica first, because the region needs its healthy replicas to
    // commit the membership change. If several stores are full, empty the fullest one first instead
    // of spreading the moves. A store may be unable to free any space while its tables still hold
    // live data.
    let from = stores.filter(|store| store.sheds()).min_by_key(|store| {
        (
            view.is_healthy(region, store.id),
            store.spare_bytes,
            store.id,
        )
    })?;
    let staying = region.voters().filter(|id| *id != from.id);
    let is_avoided = |store: &StoreView| {
        // A full store makes its regions refuse puts, so any store on which the replica fits is better.
        let has_room = from.is_full() || store.has_headroom_for(region);
        !store.is_fit || !has_room || failed.contains(&store.id)
    };
    let to = best_target(view, region, staying.clone(), is_avoided).filter(|to| !is_avoided(to))?;
    let is_worse = view.neighbours(to, staying.clone()) > view.neighbours(from, staying);
    (from.is_full() || !(is_held || is_worse)).then(|| Plan {
        reason: Reason::LowSpace,
        from: Some(from.id),
        to: vec![to.id],
    })
}
