//! Tests of how the policies distribute leaders and replicas across stores.

use super::*;

fn assert_spreads(replicas: u64) {
    let mut model = Model::new(replicas * 2, 10, |_| (1..=replicas).collect());
    model.converge();
    assert_eq!(model.count(PeerRole::Voter), vec![5; 2 * replicas as usize]);
    assert_eq!(model.count(PeerRole::Learner).iter().sum::<usize>(), 0);
}

#[test]
fn balance_spreads_replicas_with_factor_1() {
    assert_spreads(1);
}

#[test]
fn balance_spreads_replicas_with_factor_3() {
    assert_spreads(3);
}

#[test]
fn balance_spreads_replicas_with_factor_5() {
    assert_spreads(5);
}

#[test]
fn growth_from_three_to_five_stores_makes_few_unnecessary_moves() {
    let mut model = Model::new(3, 200, |id| (id..id + 3).map(|n| n % 3 + 1).collect());
    model.run(30);
    (4..=5).for_each(|id| model.join(id));
    model.converge();
    let voters = model.count(PeerRole::Voter);
    assert!(
        voters.iter().all(|count| (114..=126).contains(count)),
        "{voters:?}"
    );
    assert!(model.moves() <= 240 * 11 / 10, "{} moves", model.moves());
    assert_eq!(model.peers(1).len(), 5);
}

#[test]
fn growth_from_three_to_nine_stores_is_not_delayed_by_cooldowns() {
    let mut model = Model::new(3, 72, |id| (id..id + 3).map(|n| n % 3 + 1).collect());
    model.run(30);
    (4..=9).for_each(|id| model.join(id));
    model.run(300);
    let voters = model.count(PeerRole::Voter);
    let is_even = voters.iter().all(|count| (23..=25).contains(count));
    assert!(is_even, "{voters:?}");
    assert!(model.moves() <= 144 * 11 / 10, "{} moves", model.moves());
}

#[test]
fn balancing_moves_a_replica_at_most_once_per_cooldown() {
    let mut model = Model::new(1, 12, |_| vec![1]);
    model.run(30);
    model.join(2);
    model.run(100);
    model.join(3);
    model.run(100);
    assert_eq!(model.count(PeerRole::Voter), [3, 6, 3]);
    model.run(600);
    assert_eq!(model.count(PeerRole::Voter), [4, 4, 4]);
}

#[test]
fn balancing_converges_from_skewed_layouts_with_unequal_region_sizes() {
    let layouts: [fn(u64) -> Vec<u64>; 3] = [
        |_| vec![1, 2, 3],
        |id| vec![1, 2 + id % 4, 6 + id % 15],
        |id| (id..id + 3).map(|n| n % 10 + 1).collect(),
    ];
    for layout in layouts {
        let mut model = Model::new(20, 400, layout);
        let size = |id: u64| (1 + id * 7919 % 96) * MIB;
        model
            .regions
            .iter_mut()
            .for_each(|(id, report)| report.approximate_size = size(*id));
        model.converge();
        let bytes = (1..=20).map(|store| {
            (2..402)
                .filter(|id| model.peers(*id).iter().any(|peer| peer.store_id == store))
                .map(size)
                .sum()
        });
        let bytes: BTreeSet<u64> = bytes.collect();
        assert!(
            bytes.last().unwrap() * 100 <= bytes.first().unwrap() * 115,
            "{bytes:?}"
        );
        assert!(
            model
                .leaders()
                .iter()
                .all(|count| (18..=22).contains(count)),
            "{:?}",
            model.leaders()
        );
    }
}

#[test]
fn leaders_return_to_a_restarted_store_after_the_delay() {
    let mut model = Model::balanced(3);
    model.down.insert(3);
    model.run(60);
    model.down.clear();
    model.run(9);
    assert_eq!(model.leaders(), [6, 6, 0]);
    model.run(10);
    assert_eq!((model.leaders(), model.moves()), (vec![4, 4, 4], 0));
}

#[test]
fn unhealthy_store_receives_no_leaders() {
    let faults: [fn(&mut StoreCondition, &mut BTreeSet<u64>); 5] = [
        |store, _| store.stopping = true,
        |store, _| store.disk_slow = true,
        |store, _| store.catching_up = true,
        |store, _| store.spare_bytes = 0,
        |_, lagging| _ = lagging.insert(3),
    ];
    for fault in faults {
        let mut model = Model::new(3, 12, |_| vec![1, 2, 3]);
        fault(&mut model.stores.get_mut(&3).unwrap().1, &mut model.lagging);
        model.run(60);
        assert_eq!(model.leaders(), [6, 6, 0]);
    }
}

#[test]
fn manual_transfer_is_not_undone_for_ten_minutes() {
    let mut model = Model::new(3, 3, |_| vec![1, 2, 3]);
    let mut agent = Agent::default();
    (2..5).for_each(|id| agent.pin(model.now, id, 0));
    let message = RegionReports {
        store_id: 1,
        ..agent.next_message(model.now, store(1).1).unwrap()
    };
    model
        .leader_state
        .on_reports(model.now, message, [], &ClusterDecisions::default());
    model.run(598);
    assert_eq!(model.leaders(), [3, 0, 0]);
    model.run(10);
    assert_eq!(model.leaders(), [1, 1, 1]);
}

#[test]
fn stopping_store_spreads_its_leaders_evenly_over_the_targets() {
    let regions: Vec<_> = (1..=1000).map(|n| region(n * 4, "", "", 1, 1)).collect();
    let spread = spread_leaders(regions.iter(), &BTreeSet::from([2, 3]), |_| false);
    assert_eq!(
        spread.iter().filter(|(_, order)| order == &[2, 3]).count(),
        500
    );
}

#[test]
fn replicas_are_not_moved_without_a_store_list() {
    let mut model = Model::new(5, 12, |_| vec![1, 2, 3]);
    model.level = 2;
    model.run(60);
    assert_eq!(model.leaders(), [4, 4, 4, 0, 0]);
    assert!(model.executed.iter().all(|step| step.changes.is_empty()));
    model.down.insert(5);
    model.run(20);
    assert!(
        model
            .change(Change::Drain(1))
            .unwrap_err()
            .contains("strata store forget 5")
    );
}

#[test]
fn replicas_move_to_distinct_zones_then_hosts() {
    for (places, distinct) in [
        (["a1", "a2", "a3", "b4", "b5", "c6"], 3),
        (["a1", "a1", "a1", "a2", "b3", "b3"], 2),
    ] {
        let mut model = Model::new(6, 12, |_| vec![1, 2, 3]);
        for ((store, _), place) in model.stores.values_mut().zip(places) {
            let labels = [("zone", &place[..1]), ("host", place)];
            store.labels.extend(labels.map(|(key, value)| StoreLabel {
                key: key.into(),
                value: value.into(),
            }));
        }
        model.converge();
        for id in 2..14 {
            let hosts = BTreeSet::from_iter(
                model
                    .peers(id)
                    .iter()
                    .map(|peer| places[peer.store_id as usize - 1]),
            );
            let zones = BTreeSet::from_iter(hosts.iter().map(|host| &host[..1]));
            assert_eq!((zones.len(), hosts.len()), (distinct, 3), "{hosts:?}");
        }
    }
}

#[test]
fn balance_replaces_no_replica_while_the_region_has_a_pending_peer() {
    let mut model = Model::balanced(3);
    model.lagging.insert(2);
    model.join(4);
    model.run(60);
    assert_eq!(model.moves(), 0);
    model.lagging.clear();
    model.converge();
    assert_eq!(model.count(PeerRole::Voter), [9; 4]);
}

#[test]
fn lagging_learners_are_reused_after_a_scheduler_failover() {
    let mut model = Model::balanced(3);
    model.join(4);
    model.lagging.insert(4);
    model.run(2);
    model.change(Change::Drain(1)).unwrap();
    model.run(30);
    assert_eq!(model.peers(1).len(), 4, "region 1 goes first");
    assert_eq!(model.count(PeerRole::Learner), [0, 0, 0, 7]);
    let learners = |model: &Model| {
        BTreeSet::from_iter(
            (1..14)
                .flat_map(|id| model.peers(id))
                .filter(|peer| peer.store_id == 4)
                .map(|peer| peer.id),
        )
    };
    let first = learners(&model);
    model.new_term();
    model.run(30);
    assert_eq!((model.moves(), learners(&model)), (0, first.clone()));
    model.lagging.clear();
    model.converge();
    assert_eq!(model.count(PeerRole::Voter), [0, 12, 12, 12]);
    assert!(learners(&model).is_superset(&first));
    assert_eq!(model.state(1), NodeState::Removed);
}

#[test]
fn stuck_drain_reports_its_reason() {
    let mut model = Model::balanced(4);
    model.change(Change::Paused(true)).unwrap();
    model.change(Change::Drain(4)).unwrap();
    model.new_term();
    model.run(30);
    assert!(model.status().stuck.contains("paused") && model.executed.is_empty());
    model.stores.get_mut(&1).unwrap().1.spare_bytes = 15 * MIB;
    model.change(Change::Paused(false)).unwrap();
    model.run(60);
    assert!(
        model.status().stuck.contains("free disk space"),
        "{:?}",
        model.status()
    );
    assert_eq!(model.count(PeerRole::Voter), [9, 12, 12, 3]);
    model.change(Change::CancelDrain(4)).unwrap();
    assert_eq!(
        (model.state(4), model.status().regions_left),
        (NodeState::Serving, 0)
    );
}

#[test]
fn replica_count_can_be_raised_and_lowered() {
    let mut model = Model::new(1, 10, |_| vec![1]);
    model.run(2);
    assert!(
        model
            .change(Change::Replicas(3))
            .unwrap_err()
            .contains("--join")
    );
    (2..=5).for_each(|id| model.join(id));
    model.run(2);
    for replicas in [3, 5, 1] {
        model.change(Change::Replicas(replicas)).unwrap();
        model.converge();
        assert_eq!(model.count(PeerRole::Voter), [2 * replicas as usize; 5]);
        assert_eq!(model.peers(1).len(), 5);
    }
}

#[test]
fn repair_abandons_a_target_that_never_catches_up() {
    let mut model = Model::new(5, 1, |_| vec![1, 2, 3]);
    model.lagging.insert(4);
    model.run(2);
    model.change(Change::Drain(3)).unwrap();
    model.run(200);
    assert!(
        model.status().stuck.contains("is slow"),
        "{:?}",
        model.status()
    );
    model.run(600);
    assert_eq!(
        (model.state(3), model.count(PeerRole::Voter)),
        (NodeState::Removed, vec![1, 1, 0, 0, 1])
    );
}

#[test]
fn lagging_voter_does_not_block_the_removal_of_surplus_voters() {
    let mut model = Model::new(5, 4, |_| vec![1, 2, 3, 4, 5]);
    model.lagging.insert(2);
    model.run(2);
    model.change(Change::Replicas(3)).unwrap();
    model.change(Change::Drain(5)).unwrap();
    model.run(60);
    assert_eq!(
        (model.state(5), model.count(PeerRole::Voter)),
        (NodeState::Removed, vec![4, 0, 4, 4, 0])
    );
}

#[test]
fn lost_store_does_not_block_a_drain_at_replication_factor_1() {
    let mut model = Model::new(4, 1, |id| if id == 1 { vec![1, 2, 3] } else { vec![1] });
    model.run(2);
    model.down.insert(4);
    model.run(620);
    model.change(Change::Drain(3)).unwrap();
    model.run(60);
    assert_eq!(model.state(3), NodeState::Removed);
}

#[test]
fn resumed_balancing_moves_no_replicas_to_a_slow_store() {
    let mut model = Model::new(5, 12, |_| vec![1, 2, 3]);
    model.stores.get_mut(&4).unwrap().1.disk_slow = true;
    model.run(2);
    model.change(Change::Paused(true)).unwrap();
    model.run(60);
    assert_eq!((model.leaders()[0], model.moves()), (12, 0));
    model.change(Change::Paused(false)).unwrap();
    model.converge();
    assert_eq!(model.count(PeerRole::Voter), [9, 9, 9, 0, 9]);
}
