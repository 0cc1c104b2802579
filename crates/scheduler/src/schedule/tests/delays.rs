//! Changes that wait for verifications and compactions.

use super::*;

#[test]
fn replicas_are_kept_until_a_store_passes_its_verification() {
    let mut model = Model::balanced(3);
    model.unverifiable.extend([1, 2, 3]);
    model.change(Change::Replicas(1)).unwrap();
    model.run(60);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 12]);
    assert!(model.status().stuck.contains("cannot verify its files"));
    model.unverifiable.remove(&2);
    model.settings.balance_delay = 3600 * SECOND;
    model.run(60);
    assert_eq!(model.count(PeerRole::Voter), [0, 12, 0]);
}

#[test]
fn second_reduction_verifies_the_stores_again() {
    let mut model = Model::balanced(3);
    for replicas in [1, 3] {
        model.change(Change::Replicas(replicas)).unwrap();
        model.run(100);
        assert_eq!(model.placement().len(), replicas as usize);
    }
    model.unverifiable.extend([1, 2, 3]);
    model.change(Change::Replicas(1)).unwrap();
    model.run(60);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 12]);
}

#[test]
fn balancing_and_drains_wait_for_a_throttled_store_but_repairs_do_not() {
    let mut model = Model::balanced(3);
    model.join(4);
    model.stores.get_mut(&4).unwrap().1.throttled = true;
    model.run(60);
    model.change(Change::Drain(3)).unwrap();
    model.run(60);
    assert_eq!(model.moves(), 0);
    assert!(model.status().stuck.contains("store 4 to catch up"));
    model.down.insert(3);
    model.run(100);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 0, 12]);
}

#[test]
fn replica_leaves_a_throttled_store_only_if_that_store_is_damaged() {
    let mut model = Model::new(4, 3, |_| vec![1, 2, 3]);
    model.settings.balance_delay = 3600 * SECOND;
    model.stores.get_mut(&3).unwrap().1.throttled = true;
    model.run(30);
    let waits_for = model.finish(Some(3), Some(4)).unwrap_err();
    assert_eq!(waits_for, "store 3 to catch up with its compactions");
    model.leader_state.on_health(3, true);
    model.finish(Some(3), Some(4)).unwrap();
}

#[test]
fn drain_prefers_a_target_that_is_not_throttled() {
    let mut model = Model::balanced(3);
    model.settings.balance_delay = 3600 * SECOND;
    (4..=5).for_each(|id| model.join(id));
    model.stores.get_mut(&4).unwrap().1.throttled = true;
    model.run(30);
    model.change(Change::Drain(3)).unwrap();
    model.run(100);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 0, 0, 12]);
}

#[test]
fn replicas_are_kept_while_it_is_unknown_which_one_differs() {
    let mut model = Model::balanced(3);
    let mismatch = Mismatch {
        region_id: 4,
        ..Mismatch::default()
    };
    let update = model
        .leader_state
        .on_compared(model.now, 4, Some(&mismatch));
    model.replicate(update.unwrap());
    model.change(Change::Replicas(1)).unwrap();
    model.run(60);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 12]);
}

#[test]
fn no_replica_is_copied_from_a_store_that_differs() {
    let mut model = Model::balanced(3);
    model.settings.balance_delay = 3600 * SECOND;
    let odd = model.regions[&4].leader.unwrap().store_id;
    let mismatch = Mismatch {
        region_id: 4,
        odd_stores: vec![odd],
        ..Mismatch::default()
    };
    let compared = |model: &mut Model, result| {
        let update = model.leader_state.on_compared(model.now, 4, result);
        model.replicate(update.unwrap());
    };
    compared(&mut model, Some(&mismatch));
    model.join(4);
    model.run(30);
    model.change(Change::Drain(odd % 3 + 1)).unwrap();
    model.run(100);
    assert_eq!(model.placement(), [1, 2, 3]);
    assert!(model.status().stuck.contains(&format!("stop store {odd}")));
    compared(&mut model, None);
    model.run(100);
    assert!(model.placement().contains(&4));
}
