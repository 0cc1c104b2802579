//! Moves replicas of healthy regions. The first goal is to place them in distinct zones and hosts,
//! and the second is to even out the stores' sizes.

use super::{best_target, is_worth_moving};
use crate::schedule::operator::{Plan, Reason};
use crate::schedule::view::{RegionView, StoreView, View};

/// Plans a replica move for the region. `smallest` is the size of the smallest store: if a move to
/// that store would not help, the search for a target is skipped. Without it, only the placement is
/// improved.
pub(in crate::schedule) fn plan(
    view: &View,
    region: &RegionView,
    smallest: Option<u64>,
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
            smallest.is_some()
                && !region.is_system()
                && is_worth_moving(from.bytes, to, region.bytes)
        };
        let before = view.neighbours(from, staying.clone());
        if before == [0, 0] && !smallest.is_some_and(evens_out) {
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
