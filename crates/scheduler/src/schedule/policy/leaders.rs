//! Evens out the number of leaders.

use std::collections::{BTreeMap, BTreeSet};

use strata_proto::metapb::{PeerRole, Region};

use super::is_worth_moving;
use crate::schedule::operator::{Plan, Reason};
use crate::schedule::view::{RegionView, View};

/// Region 1 stays: moving it interrupts every client's timestamps.
pub(in crate::schedule) fn plan(view: &View, region: &RegionView) -> Option<Plan> {
    let stores = region.voters().map(|id| view.store(id));
    let candidates = stores.filter(|store| {
        store.takes_leaders && store.is_settled && view.is_healthy(region, store.id)
    });
    let to = candidates.min_by_key(|store| store.leaders)?;
    let is_worth = is_worth_moving(view.store(region.leader).leaders, to.leaders, 1);
    (is_worth && !region.is_system()).then(|| Plan {
        reason: Reason::BalanceLeaders,
        from: Some(region.leader),
        to: vec![to.id],
    })
}

/// For a store that gives up its leaders, which must work without region 1: the `targets` to try for each
/// region, ordered so that all get about as many.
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
