//! Tests of stores that join, stop reporting or are removed.

use strata_proto::stratapb::ReplaceStoreRequest;

use super::*;
use crate::{Integrity, Replacement};

#[test]
fn store_down_time_accumulates_across_scheduler_terms() {
    let mut model = Model::balanced(4);
    model.down.insert(4);
    for _ in 0..3 {
        model.run(190);
        model.new_term();
    }
    assert_eq!(model.moves(), 0);
    model.run(120);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 12, 0]);
    assert_eq!(model.state(4), NodeState::Serving);
    model.down.clear();
    model.converge();
    assert_eq!(model.count(PeerRole::Voter), [9; 4]);
}

#[test]
fn silent_store_is_not_replaced_while_scheduling_is_paused() {
    let mut model = Model::balanced(4);
    model.change(Change::Paused(true)).unwrap();
    model.down.insert(4);
    model.run(900);
    assert_eq!(model.moves(), 0);
    model.change(Change::Paused(false)).unwrap();
    model.run(120);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 12, 0]);
}

#[test]
fn an_outage_of_the_whole_cluster_starts_no_repair() {
    let mut model = Model::balanced(4);
    model.down.insert(4);
    model.run(100);
    model.now += 86_400 * SECOND;
    model.new_term();
    model.run(300);
    assert_eq!(model.moves(), 0);
}

#[test]
fn repair_starts_at_once_when_a_new_store_takes_an_old_address() {
    let mut model = Model::balanced(3);
    model.down.insert(3);
    let wiped = Store {
        id: 0,
        ..store(3).0
    };
    // The first join is interrupted. The second join reuses the store ID that was assigned to the
    // first.
    for incarnation in [77, 4] {
        let update = model
            .leader_state
            .join(model.now, &wiped, incarnation)
            .unwrap();
        model.replicate(update);
        assert_eq!(
            model.leader_state.join(model.now, &wiped, incarnation),
            Ok(None)
        );
    }
    assert!(model.leader_state.stores().keys().eq(&[1, 2, 3, 4]));
    model
        .stores
        .insert(4, (Store { id: 4, ..wiped }, store(4).1));
    model.run(30);
    assert_eq!(model.count(PeerRole::Voter), [12, 12, 0, 12]);
}

#[test]
fn store_at_the_same_address_is_replaced_at_most_eight_times() {
    let mut model = Model::balanced(3);
    let mut join_and_replace = |id: u64, address: &str| {
        let joining = Store {
            address: address.to_owned(),
            ..store(id).0
        };
        let joined = model.leader_state.join(model.now, &joining, id).unwrap();
        model.replicate(joined);
        let request = ReplaceStoreRequest {
            store_id: id,
            incarnation: id,
            spare_bytes: 1 << 30,
            ..ReplaceStoreRequest::default()
        };
        match (model.leader_state).replace_store(model.now, &request, |_| Integrity::Damaged) {
            Ok(Replacement::Remove(update)) => model.replicate([update]),
            Ok(other) => panic!("store {id}: {other:?}"),
            Err(refusal) => return Err(refusal.to_string()),
        }
        Ok(())
    };
    for id in 101..=108 {
        assert_eq!(join_and_replace(id, "failing:1"), Ok(()));
    }
    let refusal = join_and_replace(109, "failing:1").unwrap_err();
    assert!(refusal.contains("rebuilt 8 times"), "{refusal}");
    assert_eq!(join_and_replace(110, "other:1"), Ok(()));
}

#[test]
fn store_drained_before_its_first_report_stays_removed() {
    let mut model = Model::balanced(3);
    model.join(4);
    model.down.insert(4);
    model.run(60);
    assert!(model.change(Change::Drain(1)).is_err());
    model.change(Change::Drain(4)).unwrap();
    model.run(2);
    // The store stays removed even if it reports.
    model.down.clear();
    model.run(30);
    assert_eq!(
        (model.state(4), model.executed.len()),
        (NodeState::Removed, 0)
    );
    assert!(model.change(Change::CancelDrain(4)).is_err());
    assert!(
        model
            .leader_state
            .join(model.now, &store(4).0, 99)
            .unwrap_err()
            .to_string()
            .contains("never reused")
    );
}

#[test]
fn requests_that_need_a_joining_store_wait_for_its_first_report() {
    for (joining, change) in [(4..=4, Change::Drain(3)), (4..=5, Change::Replicas(5))] {
        let mut model = Model::balanced(3);
        for id in joining.clone() {
            let refusal = model.change(change).unwrap_err();
            assert!(refusal.contains("strata node --join"), "{refusal}");
            model.join(id);
            model.down.insert(id);
        }
        for id in joining {
            let refusal = model.change(change).unwrap_err();
            assert!(refusal.contains("is still joining"), "{refusal}");
            model.down.remove(&id);
            model.run(1);
        }
        model.change(change).unwrap();
    }
}

#[test]
fn request_is_refused_if_a_joining_store_does_not_come_up_in_time() {
    let mut model = Model::balanced(3);
    // Advance the clock before the store joins. This shows that the wait is measured from the join,
    // and not from the start of the scheduler's term.
    model.run(700);
    model.join(4);
    model.down.insert(4);
    model.run(30);
    let request = MovePeerRequest {
        region_id: 2,
        from_store_id: Some(1),
        to_store_id: Some(4),
    };
    let move_peer = |model: &mut Model| {
        model
            .leader_state
            .move_peer(model.now, &model.settings, request)
    };
    assert_eq!(
        model
            .leader_state
            .change_cluster(model.now, Change::Drain(3)),
        Err(ChangeRefused::Joining(4))
    );
    assert_eq!(
        move_peer(&mut model).unwrap().waits_for,
        "store 4 to come up"
    );
    model.run(1);
    let refusal = model.change(Change::Drain(3)).unwrap_err();
    assert!(
        refusal.contains("store 4, which has joined at store-4:1 but has not come up within 30s"),
        "{refusal}"
    );
    assert_eq!(move_peer(&mut model), Err(ChangeRefused::Invalid(refusal)));
    // The stuck store does not block another store that joins in its place.
    model.join(5);
    assert_eq!(
        model
            .leader_state
            .change_cluster(model.now, Change::Drain(3)),
        Err(ChangeRefused::Joining(5))
    );
}

#[test]
fn drain_waits_until_a_returning_store_is_usable_again() {
    let mut model = Model::balanced(4);
    model.down.insert(4);
    model.run(700);
    assert!(model.change(Change::Drain(1)).is_err());
    model.down.clear();
    model.send(4, Vec::new());
    assert_eq!(
        model
            .leader_state
            .change_cluster(model.now, Change::Drain(1)),
        Err(ChangeRefused::Busy)
    );
    model.run(1);
    model.change(Change::Drain(1)).unwrap();
}

#[test]
fn bad_input_drain_is_refused_while_an_earlier_drain_is_undetermined() {
    let mut model = Model::balanced(4);
    let first = model
        .leader_state
        .change_cluster(model.now, Change::Drain(1))
        .unwrap()
        .unwrap();
    model.apply(&first);
    model.leader_state.on_response(first, None);
    assert_eq!(
        model
            .leader_state
            .change_cluster(model.now, Change::Drain(2)),
        Err(ChangeRefused::Busy)
    );
    model.run(1);
    assert!(
        model
            .change(Change::Drain(2))
            .unwrap_err()
            .contains("nowhere to go")
    );
}

#[test]
fn delayed_store_list_change_from_a_former_leader_is_ignored() {
    let mut model = Model::balanced(4);
    let late = model
        .leader_state
        .change_cluster(model.now, Change::Drain(1))
        .unwrap()
        .unwrap();
    model.new_term();
    model.run(1);
    model.change(Change::Drain(2)).unwrap();
    model.apply(&late);
    model.new_term();
    assert_eq!(
        [model.state(1), model.state(2)],
        [NodeState::Serving, NodeState::Removing]
    );
}

#[test]
fn replicas_of_a_forgotten_store_are_replaced_at_any_cluster_level() {
    for level in [2, KNOWN_LEVEL] {
        let mut model = Model::new(4, 12, |_| vec![1, 2, 3]);
        model.level = level;
        model.run(2);
        model.down.insert(3);
        model.run(20);
        let update = model
            .leader_state
            .forget_store(model.now, 3, None, None)
            .unwrap();
        model.replicate(update);
        model.level = KNOWN_LEVEL;
        model.run(60);
        assert_eq!(
            (model.state(3), model.count(PeerRole::Voter)),
            (NodeState::Removed, vec![12, 12, 0, 12])
        );
    }
}

#[test]
fn forgetting_a_store_needs_both_majorities_of_a_joint_configuration() {
    let mut model = Model::balanced(4);
    model.down.insert(3);
    model.run(20);
    let mut joint = region(1, "", "", 3, 1);
    joint.peers[..2]
        .iter_mut()
        .for_each(|peer| peer.set_role(PeerRole::IncomingVoter));
    let refused = model
        .leader_state
        .forget_store(model.now, 3, None, Some(&joint));
    assert_eq!(
        refused,
        Err(ForgetRefused::Needed {
            region_id: 1,
            store_id: 3
        })
    );
}

#[test]
fn reports_from_another_incarnation_do_not_keep_a_store_alive() {
    let mut model = Model::balanced(3);
    model.stores.get_mut(&3).unwrap().1.incarnation = 77;
    model.run(20);
    assert!(model.leader_state.reports().is_silent(model.now, 3));
}

#[test]
fn restarted_store_counts_as_lagging_until_leaders_report_it_caught_up() {
    let mut model = Model::balanced(3);
    let (store, condition) = model.stores.get_mut(&3).unwrap();
    (store.start_timestamp, condition.catching_up) = (9, true);
    model.now += SECOND;
    for lagging in [vec![3], vec![]] {
        assert_ne!(model.send(3, Vec::new()).reply.lagging_region_id, 0);
        model.lagging = BTreeSet::from_iter(lagging);
        model.run(1);
    }
    assert_eq!(model.send(3, Vec::new()).reply.lagging_region_id, 0);
}
