//! Ensures that each region has the right number of voters, no voter on a lost or draining store,
//! and no learners. This also removes learners that abandoned operators have left behind.
//!
//! A damaged store normally keeps its replicas until its node replaces it. If damaged stores block
//! each other's replacement, the regions that they share move off one of them.

use super::best_target;
use crate::schedule::operator::{Plan, Reason, can_spare};
use crate::schedule::view::{RegionView, View};
use crate::store_files::blocks_replacement;

/// Returns the damaged store that a region must leave before its other stores can be replaced.
fn blocking_store(view: &View, region: &RegionView) -> Option<u64> {
    let stores = region.voters().map(|id| view.store(id));
    let damaged = stores.clone().filter(|store| store.is_damaged);
    let first = damaged.min_by_key(|store| (store.is_live, store.id))?;
    blocks_replacement(stores.map(|store| store.is_damaged)).then_some(first.id)
}

/// Returns whether a user region has too few voters on stores that have not been removed.
pub(in crate::schedule) fn lacks_voters(view: &View, region: &RegionView) -> bool {
    let voters = region.voters().filter(|id| view.store(*id).id == *id);
    !region.is_system() && Some(voters.count()) < view.wanted_voters(region)
}

/// Returns the reason why a region must change, if any.
pub(in crate::schedule) fn need(view: &View, region: &RegionView) -> Option<Reason> {
    let (wanted, voters) = (view.wanted_voters(region)?, region.voters().count());
    let leaving = region
        .voters()
        .map(|id| view.store(id))
        .filter(|store| !store.stays);
    let reasons = leaving.map(|store| match store.is_draining && store.is_live {
        true => Reason::Drain,
        false => Reason::Repair,
    });
    let missing = (voters < wanted).then_some(Reason::Repair);
    let surplus = (region.region.peers.len() > wanted).then_some(Reason::Surplus);
    let blocked = blocking_store(view, region).map(|_| Reason::Repair);
    reasons.chain(missing).chain(blocked).chain(surplus).min()
}

/// Plans the next change for a region. `reason` is the result of [`need`], and `failed` lists
/// target stores on which the region did not catch up in time. If no change is possible, returns an
/// error that says why.
pub(in crate::schedule) fn plan(
    view: &View,
    region: &RegionView,
    reason: Reason,
    failed: &[u64],
) -> Result<Plan, &'static str> {
    let voters = region.voters().count();
    let wanted = view.wanted_voters(region).unwrap_or(voters);
    let stores = region.voters().map(|id| (id, view.store(id)));
    if voters > wanted {
        let worst = stores
            .filter(|(id, _)| can_spare(view, region, *id))
            .max_by_key(|(id, store)| {
                (
                    !store.is_live,
                    view.flaw(*id),
                    !store.stays,
                    view.neighbours(store, region.voters()),
                    *id != region.leader,
                    store.bytes,
                )
            });
        let from = worst.map(|(id, _)| id);
        return from
            .map(|_| Plan {
                reason,
                from,
                to: Vec::new(),
            })
            .ok_or("waits for its other replicas to catch up");
    }
    let leaving = stores.filter(|(_, store)| !store.stays);
    let from = leaving
        .min_by_key(|(_, store)| store.is_live)
        .map(|(id, _)| id);
    let blocking = blocking_store(view, region).filter(|_| from.is_none() && voters == wanted);
    let from = from.or(blocking);
    let mut to = Vec::new();
    for _ in 0..from.map_or(wanted - voters, |_| 1) {
        let staying = region
            .voters()
            .filter(|id| view.store(*id).stays && Some(*id) != from);
        let target = best_target(view, region, staying.chain(to.iter().copied()), |store| {
            !store.is_fit || failed.contains(&store.id)
        });
        let target = target.filter(|store| blocking.is_none() || !store.is_damaged);
        to.extend(target.map(|store| store.id));
    }
    // Never grow from one voter to two: a quorum would then need both, which doubles the risk of
    // unavailability.
    let makes_pair = from.is_none() && voters + to.len() == 2;
    // A learner may have been copied from a leader with wrong data, so it must not be promoted later.
    let drops_learner = view.store(region.leader).is_odd && region.learners().next().is_some();
    if !to.is_empty() && !makes_pair && !drops_learner {
        return Ok(Plan { reason, from, to });
    }
    match region.learners().next() {
        None => Err(
            "needs another running store with free disk space: start one, or add one with `strata node --join`",
        ),
        from => Ok(Plan {
            reason: Reason::Surplus,
            from,
            to: Vec::new(),
        }),
    }
}
