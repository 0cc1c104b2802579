//! Tests of the handshakes between older copies, newest directories and their witnesses.

use super::*;

/// Creates the directories of stores 1 to 3, at the newest level.
fn directories() -> [Engines<MemEngine>; 3] {
    [1, 2, 3].map(|id| {
        let engines = directory(id, id * 10);
        write_decisions(&engines, &decided(KNOWN_LEVEL, &[])).unwrap();
        engines
    })
}

fn copy(engines: &Engines<MemEngine>) -> Engines<MemEngine> {
    Engines::new(engines.kv.copy(), engines.raft.copy())
}

/// Lets both stores take a step, and persist each other's.
fn work(one: &Cluster, other: &Cluster) {
    for advances in [true, false] {
        one.save_runs(advances).unwrap();
        other.save_runs(advances).unwrap();
        connect(one, other).unwrap();
    }
}

#[test]
fn copy_from_before_the_upgrade_is_refused_whichever_store_connects() {
    let [one, two, _] = directories();
    work(&start(&one), &start(&two));
    for is_caller in [true, false] {
        let old = directory(2, 20);
        let (witness, reverted) = (start(&one), start(&old));
        let refused = if is_caller {
            connect(&reverted, &witness)
        } else {
            connect(&witness, &reverted)
        };
        assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("store 2 runs on an older copy")
        );
        connect(&reverted, &witness).unwrap_err();
        assert!(start(&old).reverted().is_some() && witness.reverted().is_none());
        connect(&start(&two), &witness).unwrap();
    }
}

#[test]
fn no_run_is_recorded_while_a_rollback_is_possible() {
    let engines = directory(1, 10);
    work(&start(&engines), &store(2));
    assert_eq!(engines.read_runs().unwrap(), RunRecord::default());
}

#[test]
fn copy_of_a_whole_cluster_works_and_cannot_accuse_the_original() {
    let originals = directories();
    work(&start(&originals[0]), &start(&originals[1]));
    let copies = originals.each_ref().map(copy);
    let [originals, copies] = [originals, copies].map(|all| all.each_ref().map(start));
    work(&originals[0], &originals[1]);
    work(&copies[0], &copies[1]);
    connect(&copies[0], &originals[1]).unwrap_err();
    connect(&originals[1], &copies[0]).unwrap_err();
    assert_eq!(
        (originals[1].reverted(), copies[0].reverted()),
        (None, None)
    );
}

#[test]
fn diverged_copy_cannot_accuse_a_witness_just_after_the_original_restarts() {
    let [one, two, _] = directories();
    work(&start(&one), &start(&two));
    let diverged = start(&copy(&two));
    work(&start(&copy(&one)), &diverged);
    diverged.save_runs(true).unwrap();
    let witness = start(&one);
    work(&witness, &start(&two));
    connect(&start(&two), &witness).unwrap();

    // The latest run that the witness knows has done no work, and the copy has overtaken it.
    let seen = witness.testimony(2).seen.unwrap().run.unwrap();
    assert_eq!(seen.first_step, seen.last_step);
    assert!(diverged.latest_run().unwrap().last_step >= seen.first_step);
    connect(&diverged, &witness).unwrap_err();
    assert_eq!(witness.reverted(), None);
}

#[test]
fn copy_that_a_witness_has_accepted_displaces_the_original_only_once_it_advances() {
    for advances in [false, true] {
        let [one, two, _] = directories();
        let (witness, original) = (start(&one), start(&two));
        work(&witness, &original);
        let second = start(&copy(&two));
        second.save_runs(advances).unwrap();
        connect(&second, &witness).unwrap();
        assert_eq!(connect(&original, &witness).is_err(), advances);
        assert_eq!(original.reverted().is_some(), advances);
    }
}

#[test]
fn delayed_handshake_or_a_witness_that_missed_many_runs_causes_no_alarm() {
    let [one, two, three] = directories();
    let (witness, first) = (start(&one), start(&two));
    let delayed = first.hello(1, 0);
    work(&witness, &first);
    assert_eq!(witness.on_hello(&delayed, &[], 0).refusal, "");
    assert_eq!(witness.testimony(2).seen.unwrap().run, first.latest_run());
    (0..100).for_each(|_| work(&start(&two), &start(&three)));
    assert!(two.read_runs().unwrap().runs.len() < 100);
    connect(&start(&two), &witness).unwrap();
}

#[test]
fn crash_rule_synced_before_announced() {
    let [one, two, _] = directories();
    let (witness, failing) = (start(&one), start(&two));
    two.raft.fail_next(Fault::Sync);
    failing.save_runs(true).unwrap_err();
    connect(&failing, &witness).unwrap();
    let left = Engines::new(two.kv.crash_keeping(0), two.raft.crash_keeping(0));
    connect(&start(&left), &witness).unwrap();
}

/// Returns the decisions of a cluster of `count` stores, which has removed some.
fn members(version: u64, count: u64, removed: &[u64]) -> ClusterDecisions {
    let stores = Vec::from_iter((1..=count).map(|id| (id, id * 10, NodeState::Serving)));
    ClusterDecisions {
        stores: listed(version, 0, &stores).stores,
        ..decided(KNOWN_LEVEL, removed)
    }
}

#[test]
fn diverged_store_changes_no_decisions_and_removes_nobody() {
    let originals = directories();
    let copies = originals.each_ref().map(copy);
    let [originals, copies] = [originals, copies].map(|all| all.each_ref().map(start));
    for [one, two, three] in [&originals, &copies] {
        three.merge(&members(1, 3, &[])).unwrap();
        work(one, three);
        work(two, three);
    }
    copies[2].merge(&members(2, 4, &[2])).unwrap();
    for original in &originals[..2] {
        connect(original, &copies[2]).unwrap_err();
        connect(&copies[2], original).unwrap_err();
        assert_eq!(
            (&*original.decisions(), original.reverted()),
            (&members(1, 3, &[]), None)
        );
    }
    assert!(
        originals[0].strangers(Duration::ZERO)[0]
            .contains("store 3 at 3:1 and store 1 have diverged")
    );
    assert!(originals[0].may_be_stranger(3, copies[2].boot()));
    assert!(!originals[0].may_be_stranger(3, originals[2].boot()));
    assert_eq!(originals[0].strangers(Duration::from_secs(60)).len(), 0);
    originals[2].merge(&members(2, 3, &[2])).unwrap();
    connect(&originals[1], &originals[2]).unwrap_err();
    assert!(originals[1].is_removed());
}

#[test]
fn second_hand_knowledge_counts_until_the_scheduler_serves_the_store_again() {
    let [one, two, three] = directories();
    let run_third = |is_served| {
        let third = start(&three);
        third.on_report(Duration::ZERO, is_served);
        work(&start(&one), &third);
    };
    run_third(true);
    work(&start(&copy(&one)), &start(&two));
    let other = start(&two).testimony(3);
    let continues = |own: &_| crate::membership::witness::continues(other.known.get(&3), own);
    assert!(other.seen.is_none() && continues(&start(&three).testimony(2)));

    run_third(false);
    let mut own = start(&three).testimony(2);
    assert!(continues(&own), "work in a minority does not count");
    own.served = None;
    assert!(!continues(&own), "all work of an earlier release does");

    run_third(true);
    assert!(!continues(&start(&three).testimony(2)));
}

#[test]
fn removed_store_presents_no_accusation_that_an_earlier_release_would_believe() {
    let [one, two, _] = directories().each_ref().map(start);
    work(&one, &two);
    assert!(one.testimony(2).seen.is_some());
    one.merge(&members(1, 3, &[1])).unwrap();
    assert_eq!(one.testimony(2).seen, None);
}

#[test]
fn reverted_store_accepts_its_removal_only_from_a_listed_address() {
    for (address, is_accepted) in [("3:1", true), ("", false), ("elsewhere:1", false)] {
        let [one, two, three] = directories();
        let (witness, sender, old) = (start(&one), start(&three), copy(&two));
        work(&witness, &start(&two));
        let reverted = start(&old);
        connect(&reverted, &witness).unwrap_err();
        assert!(reverted.reverted().is_some());

        let mut removal = members(1, 3, &[2]);
        for record in &mut removal.stores.as_mut().unwrap().records {
            let store = record.store.as_mut().unwrap();
            store.address = format!("{}:1", store.id);
        }
        reverted
            .merge(&ClusterDecisions {
                left_out: Vec::new(),
                ..removal.clone()
            })
            .unwrap();
        sender.merge(&removal).unwrap();
        let mut notice = sender.on_hello(&reverted.hello(3, 0), &[], 0);
        notice.address = address.to_owned();
        reverted.check_reply(3, &notice, &[]).unwrap_err();
        assert_eq!(reverted.is_removed(), is_accepted, "{address:?}");
    }
}
