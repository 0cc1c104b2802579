//! Moves replicas of healthy regions. The first goal is to place them in distinct zones and hosts,
//! and the second is to even out the stores' sizes.

use super::{best_target, is_worth_moving};
use crate::census::REGION_BYTES_MIN;
use crate::schedule::operator::{Plan, Reason};
use crate::schedule::view::{RegionView, StoreView, View};

/// Iterates over the stores to which balancing may move a replica.
fn targets(view: &View) -> impl Iterator<Item = &StoreView> {
    (view.stores.iter()).filter(|store| store.takes_replicas && store.is_settled)
}

/// Returns whether the stores' sizes are uneven. If they are even, [`plan`] finds no move that
/// balances sizes.
pub(in crate::schedule) fn are_uneven(view: &View) -> bool {
    let live = view.stores.iter().filter(|store| store.is_live);
    let largest = live.map(|store| store.bytes).max();
    let smallest = targets(view).map(|store| store.bytes).min();
    largest
        .zip(smallest)
        .is_some_and(|(from, to)| is_worth_moving(from, to, REGION_BYTES_MIN))
}

/// Returns whether moving a voter could improve the region's placement. A result of false also
/// holds for all other regions with voters on the same stores: [`plan`] cannot improve their
/// placement either.
pub(in crate::schedule) fn has_better_place(view: &View, region: &RegionView) -> bool {
    region.voters().any(|id| {
        let staying = region.voters().filter(move |other| *other != id);
        let before = view.neighbours(view.store(id), staying.clone());
        let mut others = targets(view).filter(|to| !region.has_voter(to.id));
        before != [0; 3] && others.any(|to| view.neighbours(to, staying.clone()) < before)
    })
}

/// Plans a replica move for the region.
///
/// `smallest` is the size of the smallest store. If even a move to that store would not improve the
/// size balance, the search for a target is skipped. `has_arrived` returns whether a store received
/// its replica of the region recently. A recently moved replica is moved again only to improve the
/// placement.
pub(in crate::schedule) fn plan(
    view: &View,
    region: &RegionView,
    smallest: Option<u64>,
    has_arrived: impl Fn(u64) -> bool,
) -> Option<Plan> {
    view.wanted_voters(region)?;
    if !region.voters().all(|id| view.is_healthy(region, id)) {
        return None;
    }
    let moves = region.voters().filter_map(|id| {
        let (from, staying) = (
            view.store(id),
            region.voters().filter(move |other| *other != id),
        );
        let evens_out = |to| {
            !has_arrived(id) && !region.is_system() && is_worth_moving(from.bytes, to, region.bytes)
        };
        let before = view.neighbours(from, staying.clone());
        if before == [0; 3] && !smallest.is_some_and(evens_out) {
            return None;
        }
        let is_avoided = |store: &StoreView| !store.is_settled || !store.has_headroom_for(region);
        let to =
            best_target(view, region, staying.clone(), is_avoided).filter(|to| !is_avoided(to))?;
        let reason = match view.neighbours(to, staying) {
            after if after < before => Reason::Placement,
            after if after == before && evens_out(to.bytes) => Reason::BalanceReplicas,
            _ => return None,
        };
        Some((reason, from, to))
    });
    let (reason, from, to) =
        moves.max_by_key(|(reason, from, _)| (*reason == Reason::Placement, from.bytes))?;
    Some(Plan {
        reason,
        from: Some(from.id),
        to: vec![to.id],
    })
}
