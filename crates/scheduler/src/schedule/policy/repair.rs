//! Ensures that each region has the right number of voters, no voter on a lost or draining store,
//! and no learners. This also removes learners that abandoned operators have left behind.

use super::best_target;
use crate::schedule::operator::{Plan, Reason, can_spare};
use crate::schedule::view::{RegionView, View};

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
    reasons.chain(missing).chain(surplus).min()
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
    let mut to = Vec::new();
    for _ in 0..from.map_or(wanted - voters, |_| 1) {
        let staying = region.voters().filter(|id| view.store(*id).stays);
        let target = best_target(view, region, staying.chain(to.iter().copied()), |store| {
            !store.is_fit || failed.contains(&store.id)
        });
        to.extend(target.map(|store| store.id));
    }
    // Never grow from one voter to two: a quorum would then need both, which doubles the risk of
    // unavailability.
    let makes_pair = from.is_none() && voters + to.len() == 2;
    if !to.is_empty() && !makes_pair {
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
