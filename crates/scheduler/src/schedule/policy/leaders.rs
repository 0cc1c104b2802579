//! Evens out the load of hot regions and the number of leaders.
//!
//! The two policies cannot undo each other. A transfer that balances load narrows the load gap
//! between two stores, and a transfer that balances leader counts never widens that gap.

use std::collections::{BTreeMap, BTreeSet};

use strata_proto::metapb::{PeerRole, Region};

use super::is_worth_moving;
use crate::schedule::operator::{Plan, Reason};
use crate::schedule::view::{RegionView, View};

/// Minimum difference in load between two stores, in keys per second, that justifies a transfer.
const LOAD_GAP_MIN: u64 = 1000;
/// Load fluctuates, so a difference below 1/`LOAD_TOLERANCE` of the higher load is ignored.
const LOAD_TOLERANCE: u64 = 4;

/// Returns whether leader counts are uneven. If they are even, there is no need to call
/// [`by_number`].
pub(in crate::schedule) fn are_uneven(view: &View) -> bool {
    let live = view.stores.iter().filter(|store| store.is_live);
    let targets = live
        .clone()
        .filter(|store| store.takes_leaders && store.is_settled);
    let most = live.map(|store| store.leaders).max();
    let fewest = targets.map(|store| store.leaders).min();
    most.zip(fewest)
        .is_some_and(|(from, to)| is_worth_moving(from, to, 1))
}

/// Plans a transfer that evens out leader counts. Region 1 is exempt, because moving its leader
/// interrupts timestamp allocation for every client.
pub(in crate::schedule) fn by_number(view: &View, region: &RegionView) -> Option<Plan> {
    let from = view.store(region.leader);
    let candidates = view.leader_candidates(region).filter(|store| {
        store.is_settled && (region.load == 0 || store.load + region.load <= from.load)
    });
    let to = candidates.min_by_key(|store| store.leaders)?;
    (is_worth_moving(from.leaders, to.leaders, 1) && !region.is_system())
        .then(|| Plan::transfer(Reason::BalanceLeaders, region, to.id))
}

pub(in crate::schedule) fn by_load(view: &View, region: &RegionView) -> Option<Plan> {
    if region.load == 0 {
        return None;
    }
    let from = view.store(region.leader);
    let candidates = view
        .leader_candidates(region)
        .filter(|store| store.is_settled);
    let to = candidates.min_by_key(|store| store.load)?;
    let is_wide = from.load >= to.load + LOAD_GAP_MIN.max(from.load / LOAD_TOLERANCE);
    (is_wide && is_worth_moving(from.load, to.load, region.load))
        .then(|| Plan::transfer(Reason::BalanceLoad, region, to.id))
}

/// For each region, returns the candidate stores for a leader transfer, best first. The order gives
/// each of the `targets` about the same number of leaders. A store that hands over all its leaders
/// calls this function directly, because the handover must work even if the scheduler is
/// unavailable.
pub fn spread_leaders<'a>(
    regions: impl Iterator<Item = &'a Region>,
    targets: &BTreeSet<u64>,
) -> Vec<(u64, Vec<u64>)> {
    let mut given = BTreeMap::<u64, usize>::new();
    let order = |region: &Region| {
        let voters = region
            .peers
            .iter()
            .filter(|peer| peer.role() == PeerRole::Voter);
        let mut stores: Vec<u64> = voters
            .map(|peer| peer.store_id)
            .filter(|id| targets.contains(id))
            .collect();
        stores.sort_by_key(|id| given.get(id).copied());
        if let Some(first) = stores.first() {
            *given.entry(*first).or_default() += 1;
        }
        (region.id, stores)
    };
    regions.map(order).collect()
}
