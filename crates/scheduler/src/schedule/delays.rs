//! The conditions of stores for which a change of replicas waits.
//!
//! * Adding or removing a replica flushes the store's data engine. Except for repairs, these
//!   changes therefore wait while the store is behind with compactions.
//! * A file can be corrupt for days before anything reads it. A region therefore lowers its number
//!   of replicas only after the remaining stores have verified their files.
//! * A new replica is a copy of the leader's. None is made from a store that is known to hold wrong
//!   data, which would give that data a majority.

use super::Schedule;
use super::operator::{Plan, Reason};
use super::view::{Flaw, RegionView, View};

/// With this many voters, a region can rebuild a corrupt replica by itself.
const SELF_REPAIR_VOTERS: usize = 3;

/// Describes the wait for a throttled store.
pub(super) fn compactions_of(store_id: u64) -> String {
    format!("store {store_id} to catch up with its compactions")
}

/// Returns a throttled store that delays the plan.
pub(super) fn throttled_store(view: &View, plan: &Plan) -> Option<u64> {
    if plan.reason == Reason::Repair || plan.moves_leader() {
        return None;
    }
    // A damaged or full store may never catch up, so it can always lose replicas.
    let can_compact = |id: &u64| !view.store(*id).is_damaged && view.store(*id).spare_bytes > 0;
    let mut stores = plan.to.iter().copied().chain(plan.from.filter(can_compact));
    stores.find(|id| view.store(*id).is_throttled)
}

/// Returns the leader's store if the plan would copy wrong data from it.
pub(super) fn odd_leader(view: &View, region: &RegionView, plan: &Plan) -> Option<u64> {
    let copies = plan.to.iter().any(|to| !region.has_voter(*to));
    (copies && view.store(region.leader).is_odd).then_some(region.leader)
}

impl Schedule {
    /// Returns what a plan must wait for, if anything, and requests the verifications that it needs.
    pub(super) fn delay(
        &mut self,
        view: &View,
        region: &RegionView,
        plan: &Plan,
    ) -> Option<String> {
        let stop = |id| format!("you to stop store {id}, which leads it and may have wrong data");
        self.unverified(view, region, plan)
            .or_else(|| odd_leader(view, region, plan).map(stop))
            .or_else(|| throttled_store(view, plan).map(compactions_of))
    }

    fn unverified(&mut self, view: &View, region: &RegionView, plan: &Plan) -> Option<String> {
        let from = (region.voters()).find(|id| plan.to.is_empty() && plan.from == Some(*id))?;
        let (wanted, left) = (view.wanted_voters(region)?, region.voters().count() - 1);
        // Interrupted moves leave one extra voter, and region 1 shrinks with the cluster. Neither
        // justifies reading whole stores. On the way from five voters to three, the first removal
        // has already waited for the verifications.
        if left >= SELF_REPAIR_VOTERS && (left == wanted || region.is_system()) {
            return None;
        }
        let live = region.voters().filter(|id| view.store(*id).is_live);
        let undamaged = live.clone().filter(|id| !view.store(*id).is_damaged);
        self.to_verify.extend(undamaged);
        let (mut intact, mut flaws) = (0, String::new());
        for id in live.filter(|id| *id != from) {
            match view.flaw(id) {
                None if view.store(id).verification.is_none() => {
                    return Some(format!("store {id} to verify its files"));
                }
                None => intact += 1,
                Some(Flaw::Damaged) => flaws += &format!("; store {id} is damaged"),
                Some(Flaw::Differs) => flaws += &format!("; store {id} may have wrong data"),
                Some(Flaw::Unverified(why)) => {
                    flaws += &format!("; store {id} cannot verify its files ({why})");
                }
            }
        }
        (intact <= wanted / 2).then(|| format!("enough intact replicas to keep{flaws}"))
    }
}
