//! Policies: pure functions from the view of the cluster and one region to a plan.

pub(super) mod leaders;
pub(super) mod repair;
pub(super) mod replicas;

use super::view::{RegionView, StoreView, View};

/// A difference between two stores below the larger figure divided by this is left alone.
const TOLERANCE: u64 = 20;

/// Whether moving `weight` narrows a gap by a margin. It never reverses the gap, so nothing oscillates.
fn is_worth_moving(from: u64, to: u64, weight: u64) -> bool {
    let gap = from.saturating_sub(to);
    gap >= 2 * weight && gap > from / TOLERANCE
}

/// The best store for a new voter beside `staying`. Limits play no part: waiting for this store is cheaper
/// than moving the replica a second time.
fn best_target<'a>(
    view: &'a View,
    region: &RegionView,
    staying: impl Iterator<Item = u64> + Clone,
    is_avoided: impl Fn(&StoreView) -> bool,
) -> Option<&'a StoreView> {
    let is_new = |store: &StoreView| region.peer_on(store.id).is_none();
    let candidates = view.stores.iter().filter(|store| {
        store.has_room_for(region)
            && region
                .voters()
                .chain(staying.clone())
                .all(|id| id != store.id)
    });
    // A learner that a lost operator left behind has the data already.
    candidates.min_by_key(|store| {
        (
            is_avoided(store),
            view.neighbours(store, staying.clone()),
            is_new(store),
            store.bytes,
        )
    })
}
