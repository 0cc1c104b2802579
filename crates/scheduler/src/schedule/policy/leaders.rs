//! Moves leaders to the best placed stores, and evens out load and leader counts among those.
//!
//! The policies cannot undo each other. Balancing chooses only well placed stores. A transfer that
//! balances load narrows the load gap between two stores, and a transfer that balances leader counts
//! never widens that gap.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::metapb::Region;

use super::is_worth_moving;
use crate::schedule::operator::{Plan, Reason};
use crate::schedule::view::{RegionView, View};

/// Minimum difference in load between two stores, in keys per second, that justifies a transfer.
const LOAD_GAP_MIN: u64 = 1000;
/// Load fluctuates, so a difference below 1/`LOAD_TOLERANCE` of the higher load is ignored.
const LOAD_TOLERANCE: u64 = 4;

/// Returns whether [`by_place`] or [`by_number`] may move the leader of any region that has the same
/// voters as `sample`.
pub(in crate::schedule) fn may_move(view: &View, sample: &RegionView) -> bool {
    let region = RegionView {
        pending: &[],
        ..*sample
    };
    let targets = view.leader_targets(&region);
    let Some(fewest) = targets.map(|store| store.leaders).min() else {
        return false;
    };
    let leading = region.voters().map(|id| view.store(id));
    !region.is_system()
        && leading
            .filter(|store| store.is_live && store.leaders > 0)
            .any(|store| {
                is_worth_moving(store.leaders, fewest, 1) || view.is_misplaced(&region, store)
            })
}

/// Plans a transfer into a better leader zone, or away from a distant store.
pub(in crate::schedule) fn by_place(
    now: Duration,
    view: &View,
    region: &RegionView,
) -> Option<Plan> {
    let must_move = view.is_misplaced(region, view.store(region.leader))
        && view
            .links
            .as_ref()
            .is_none_or(|links| links.are_steady(now, region.voters()));
    let candidates = view
        .leader_targets(region)
        .filter(|store| must_move && store.id != region.leader);
    let to = candidates.min_by_key(|store| store.leaders)?;
    Some(Plan::transfer(Reason::PlaceLeader, region, to.id))
}

/// Plans a transfer that evens out leader counts. Region 1 is exempt, because moving its leader
/// interrupts timestamp allocation for every client.
pub(in crate::schedule) fn by_number(view: &View, region: &RegionView) -> Option<Plan> {
    let from = view.store(region.leader);
    let candidates = view
        .leader_targets(region)
        .filter(|store| region.load == 0 || store.load + region.load <= from.load);
    let to = candidates.min_by_key(|store| store.leaders)?;
    (is_worth_moving(from.leaders, to.leaders, 1) && !region.is_system())
        .then(|| Plan::transfer(Reason::BalanceLeaders, region, to.id))
}

pub(in crate::schedule) fn by_load(view: &View, region: &RegionView) -> Option<Plan> {
    if region.load == 0 {
        return None;
    }
    let from = view.store(region.leader);
    let candidates = view.leader_targets(region);
    let to = candidates.min_by_key(|store| store.load)?;
    let is_wide = from.load >= to.load + LOAD_GAP_MIN.max(from.load / LOAD_TOLERANCE);
    (is_wide && is_worth_moving(from.load, to.load, region.load))
        .then(|| Plan::transfer(Reason::BalanceLoad, region, to.id))
}

/// For each region, returns the candidate stores for a leader transfer, best first. The order gives
/// each of the `targets` about the same number of leaders. A store that hands over all its leaders
/// calls this function directly, because the handover must work even if the scheduler is
/// unavailable. Stores for which `is_distant` returns true come last.
pub fn spread_leaders<'a>(
    regions: impl Iterator<Item = &'a Region>,
    targets: &BTreeSet<u64>,
    is_distant: impl Fn(u64) -> bool,
) -> Vec<(u64, Vec<u64>)> {
    let mut given = BTreeMap::<u64, usize>::new();
    let order = |region: &Region| {
        let mut stores: Vec<u64> = region
            .settled_voters()
            .map(|peer| peer.store_id)
            .filter(|id| targets.contains(id))
            .collect();
        stores.sort_by_key(|id| (is_distant(*id), given.get(id).copied()));
        if let Some(first) = stores.first() {
            *given.entry(*first).or_default() += 1;
        }
        (region.id, stores)
    };
    regions.map(order).collect()
}
