//! Runs the scheduling policies on 100 stores with up to 100,000 regions.

use strata_mutator::by_tier;

use super::super::policy::{leaders, replicas};
use super::super::view::{RegionView, View};
use super::*;

const STORES: u64 = 100;
/// The policies must converge within this many passes over all regions.
const PASSES_MAX: usize = 10;

fn region_count() -> u64 {
    by_tier(20_000, 100_000)
}

fn region_bytes(id: u64) -> u64 {
    (1 + id * 7919 % 256) * MIB
}

/// Creates a cluster of healthy stores with a single region.
fn idle_stores() -> Model {
    let mut model = Model::new(STORES, 1, |_| vec![1, 2, 3]);
    model.run(30);
    model
}

fn region_view((region, leader): &(Region, u64)) -> RegionView<'_> {
    RegionView {
        region,
        leader: *leader,
        is_current: true,
        pending: &[],
        bytes: region_bytes(region.id),
        load: 0,
    }
}

/// Runs the policies once over all regions. Each plan is completed immediately, because the
/// snapshot limits would stretch the moves over days of simulated time. Returns three values: each
/// store's size and leader count before the pass, the number of moves, and the number of leader
/// transfers.
fn pass(model: &Model, regions: &mut [(Region, u64)]) -> (Vec<[u64; 2]>, u64, u64) {
    let mut view = View::new(&model.leader_state.cluster, model.now, &model.settings);
    (regions.iter()).for_each(|region| view.count_region(&region_view(region)));
    let before = Vec::from_iter(view.stores.iter().map(|store| [store.bytes, store.leaders]));
    let (mut moves, mut transfers) = (0, 0);
    for placed in regions {
        let region = region_view(placed);
        let smallest = view.stores.iter().map(|store| store.bytes).min();
        let plan = replicas::plan(&view, &region, smallest, |_| false);
        let Some(plan) = plan.or_else(|| leaders::by_number(&view, &region)) else {
            continue;
        };
        view.count_plan(&region, &plan);
        view.stores
            .iter_mut()
            .for_each(|store| store.incoming_bytes = 0);
        let (from, to) = (plan.from.unwrap(), plan.to[0]);
        if placed.1 == from {
            placed.1 = to;
        }
        if plan.moves_leader() {
            transfers += 1;
        } else {
            let peer = placed.0.peers.iter_mut().find(|peer| peer.store_id == from);
            peer.unwrap().store_id = to;
            moves += 1;
        }
    }
    (before, moves, transfers)
}

#[test]
fn balancing_converges_on_a_hundred_stores() {
    type Layout = fn(u64) -> [u64; 3];
    let layouts: [(&str, Layout); 3] = [
        ("all on three stores", |_| [1, 2, 3]),
        ("one store in every region", |id| {
            [1, 2 + id % 9, 11 + id % 90]
        }),
        ("half of the stores empty", |id| {
            [0, 1, 2].map(|n| (id + n) % 50 + 1)
        }),
    ];
    let model = idle_stores();
    for (name, layout) in layouts {
        let mut regions = Vec::from_iter((2..region_count() + 2).map(|id| {
            let peers = layout(id).map(|store_id| Peer {
                store_id,
                ..Peer::default()
            });
            let region = Region {
                id,
                peers: peers.to_vec(),
                ..Region::default()
            };
            (region, peers[0].store_id)
        }));
        let converged = (0..PASSES_MAX).find_map(|_| {
            let (stores, moves, transfers) = pass(&model, &mut regions);
            (moves + transfers == 0).then_some(stores)
        });
        let stores = converged.unwrap_or_else(|| panic!("{name}: scheduling does not converge"));
        let [size_gap, leader_gap] = [0, 1].map(|figure| {
            let values = BTreeSet::from_iter(stores.iter().map(|store| store[figure]));
            let (least, most) = (values.first().unwrap(), values.last().unwrap());
            (most - least) * 100 / most
        });
        assert!(size_gap <= 10 && leader_gap <= 10, "{name}: {stores:?}");
    }
}

#[test]
fn scheduling_round_respects_the_operator_limits_with_100_stores() {
    let mut model = Model::new(STORES, region_count(), |id| {
        let replicas = if id == SYSTEM_REGION_ID { 5 } else { 3 };
        (id..id + replicas).map(|n| n % 50 + 1).collect()
    });
    model.settings.balance_delay = Duration::ZERO;
    model.run(6);
    for _ in 0..5 {
        let LeaderState {
            schedule, cluster, ..
        } = &mut model.leader_state;
        schedule.run_round(model.now, &model.settings, cluster);
    }
    let operators = model.status().operators;
    let moves = operators
        .iter()
        .filter(|op| op.reason == "balance-replicas");
    // The replicas start on 50 of the stores, and each of those sends at most four snapshots at a
    // time.
    assert!(
        (100..=200).contains(&moves.clone().count()),
        "{}",
        moves.count()
    );
}
