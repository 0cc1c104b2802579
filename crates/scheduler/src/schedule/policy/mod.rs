//! Scheduling policies. Each is a pure function that takes the view of the cluster and one region,
//! and returns a plan.

pub(super) mod leaders;
pub(super) mod repair;
pub(super) mod replicas;

use super::view::{RegionView, StoreView, View};

/// A difference between two stores is ignored if it is at most 1/`TOLERANCE` of the larger value.
const TOLERANCE: u64 = 20;

/// Returns whether it is worth moving `weight` between two stores. `from` and `to` are the current
/// totals of the source and the target store. The gap between the totals must be significant, and
/// the move must narrow it. A move never reverses the gap, so balancing cannot oscillate.
fn is_worth_moving(from: u64, to: u64, weight: u64) -> bool {
    let gap = from.saturating_sub(to);
    gap >= 2 * weight && gap > from / TOLERANCE
}

/// Returns the best store for a new voter. `staying` lists the stores of the voters that the region
/// keeps. Concurrency limits are ignored: waiting for the best store is cheaper than using another
/// store and moving the replica again later.
pub(super) fn best_target<'a>(
    view: &'a View,
    region: &RegionView,
    staying: impl Iterator<Item = u64> + Clone,
    is_avoided: impl Fn(&StoreView) -> bool,
) -> Option<&'a StoreView> {
    let is_new = |store: &StoreView| region.peer_on(store.id).is_none();
    let candidates = view.stores.iter().filter(|store| {
        store.has_space_for(region)
            && region
                .voters()
                .chain(staying.clone())
                .all(|id| id != store.id)
    });
    // Among equally well placed stores, prefer a store that still has a learner from an abandoned
    // operator, because that learner already has the data.
    candidates.min_by_key(|store| {
        (
            is_avoided(store),
            store.is_damaged,
            view.neighbours(store, staying.clone()),
            is_new(store),
            !store.has_headroom_for(region),
            store.is_throttled,
            store.bytes,
        )
    })
}
