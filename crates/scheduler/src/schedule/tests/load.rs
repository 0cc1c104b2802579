//! Tests of balancing leaders by load. Store 1 starts as the leader of regions 3, 6, 9 and 12.

use super::*;

fn loaded(loads: impl IntoIterator<Item = (u64, u64)>) -> Model {
    let mut model = Model::balanced(3);
    model.loads = loads.into_iter().collect();
    model.converge();
    model
}

fn store_loads(model: &Model) -> [u64; 3] {
    let mut sums = [0; 3];
    for (id, load) in &model.loads {
        sums[model.regions[id].leader.unwrap().store_id as usize - 1] += load;
    }
    sums
}

#[test]
fn balancing_evens_out_both_load_and_leader_counts() {
    let model = loaded([(3, 5000), (6, 5000), (9, 5000)]);
    assert_eq!(store_loads(&model), [5000; 3]);
    assert_eq!(model.leaders(), [4; 3]);
    assert_eq!(model.executed.len(), 4);
}

#[test]
fn single_hot_region_or_light_load_causes_no_leader_transfer() {
    assert_eq!(loaded([(3, 50_000)]).executed, []);
    assert_eq!(loaded([(3, 300), (6, 300), (9, 300)]).executed, []);
}

#[test]
fn load_balancing_converges_without_raising_the_peak_load() {
    for seed in 1..50_u64 {
        let mut model = Model::balanced(3);
        model.loads = (2..14)
            .map(|id: u64| (id, (id * id * seed * 7919 % 101).pow(2)))
            .collect();
        let before = store_loads(&model);
        model.converge();
        let after = store_loads(&model);
        assert!(
            after.iter().max() <= before.iter().max(),
            "{before:?}, {after:?}"
        );
    }
}

#[test]
fn hot_leaders_return_to_a_restarted_store() {
    let mut model = loaded((2..14).map(|id| (id, 2000)));
    model.down.insert(3);
    model.run(60);
    model.down.clear();
    model.run(30);
    assert_eq!(model.leaders(), [4; 3]);
}
