//! Simple and joint membership changes, refused changes, and leadership during a change.

use super::*;

#[test]
fn simple_conf_change_is_persisted_published_and_reported() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, _]) = some_region(&cluster);
    written(cluster.put("a", "1"));
    let peer = peer_on(&cluster, region_id, other);
    let before = conf_ver(&region_on(&cluster, leader, region_id).unwrap());
    cluster.reports.clear();
    let region = changed(
        &mut cluster,
        region_id,
        &[change(AddLearner, peer.id, other)],
    );
    assert_eq!(conf_ver(&region), before + 1);
    assert_eq!(region.peer_on(other).unwrap().role(), Learner);
    cluster.run(Duration::from_millis(300));
    for id in 1..=3 {
        assert_eq!(region_on(&cluster, id, region_id).as_ref(), Some(&region));
        let stored = stored_region(&cluster, id, region_id);
        assert_eq!(stored, (PeerState::Normal, region.clone()), "store {id}");
    }
    let reported = cluster.reports.iter().rev();
    let reported = reported.filter_map(|report| report.region.as_ref());
    let reported = reported.filter(|reported| reported.id == region_id);
    assert_eq!(
        reported.max_by_key(|region| conf_ver(region)),
        Some(&region)
    );
    // A learner does not count towards the quorum, so a commit needs the other voter.
    written(cluster.put("a", "2"));
    let voter = (1..=3).find(|id| *id != leader && *id != other).unwrap();
    cluster.cut.insert(voter);
    let response = cluster.send(leader, region_id, write(&[("a", Some("3"), 0)]));
    cluster.run(Duration::from_millis(200));
    assert!(
        response.try_recv().is_err(),
        "committed with a learner's help"
    );
    cluster.cut.clear();
    assert_eq!(written(cluster.wait(&response)), [CommandOutcome::Done]);
    let region = changed(&mut cluster, region_id, &[change(AddVoter, peer.id, other)]);
    assert_eq!(conf_ver(&region), before + 2);
    assert!(region.peers.iter().all(|peer| peer.role() == Voter));
}

#[test]
pub(crate) fn conf_change_with_a_stale_epoch_is_refused() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, _]) = some_region(&cluster);
    let peer = peer_on(&cluster, region_id, other);
    let region = region_on(&cluster, leader, region_id).unwrap();
    changed(
        &mut cluster,
        region_id,
        &[change(AddLearner, peer.id, other)],
    );
    let mut header = cluster.header(region_id);
    header.epoch = region.region_epoch;
    let changes = vec![change(AddVoter, peer.id, other)];
    let leader = cluster.leader(region_id).unwrap();
    let response = cluster.send_with(leader, header.clone(), RequestBody::ChangePeers { changes });
    let result = cluster.wait(&response);
    assert!(
        matches!(result, Err(Error::EpochNotMatch { .. })),
        "{result:?}"
    );
    // Client requests with the old `conf_ver` are still served.
    header.deadline = cluster.now + Duration::from_secs(2);
    let response = cluster.send_with(leader, header, write(&[("a", Some("1"), 0)]));
    assert_eq!(written(cluster.wait(&response)), [CommandOutcome::Done]);
}

/// Regression test for a bug that the simulator found (default swarm, seed 1138). A peer is removed
/// while a second change for the same peer waits in the queue. The second change must not add the
/// peer back, because the peer's store refuses to reuse a removed peer's ID.
#[test]
fn queued_conf_change_is_refused_if_the_epoch_has_changed() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, _]) = some_region(&cluster);
    let peer = peer_on(&cluster, region_id, other);
    let mut header = cluster.header(region_id);
    header.epoch = region_on(&cluster, leader, region_id).unwrap().region_epoch;
    let responses = [Remove, AddLearner].map(|kind| {
        let changes = vec![change(kind, peer.id, other)];
        cluster.send_with(leader, header.clone(), RequestBody::ChangePeers { changes })
    });
    let [removed, added] = responses.map(|response| cluster.wait(&response));
    assert!(
        matches!(removed, Ok(RegionResponse::Region(_))),
        "{removed:?}"
    );
    assert!(
        matches!(added, Err(Error::EpochNotMatch { .. })),
        "{added:?}"
    );
    let region = region_on(&cluster, leader, region_id).unwrap();
    assert_eq!(region.peer_on(other), None);
}

#[test]
fn pending_conf_changes_do_not_block_log_compaction() {
    let options = StoreOptions {
        log_gc_threshold: 2,
        park_time: Duration::from_secs(60),
        ..StoreOptions::default()
    };
    let interval = options.log_gc_tick_interval;
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let (region_id, leader, others) = some_region(&cluster);
    for value in ["1", "2", "3"] {
        written(cluster.put("a", value));
    }
    cluster.nodes.get_mut(&leader).unwrap().apply_works = false;
    let mut header = cluster.header(region_id);
    header.deadline = cluster.now + 10 * interval;
    let responses = others.map(|store_id| {
        let peer = peer_on(&cluster, region_id, store_id);
        let changes = vec![change(AddLearner, peer.id, store_id)];
        cluster.send_with(leader, header.clone(), RequestBody::ChangePeers { changes })
    });
    let last_index = |cluster: &Cluster| {
        let entry = cluster.nodes[&leader].core.local_regions().entry(region_id);
        entry.unwrap().view.numbers().last
    };
    let before = last_index(&cluster);
    cluster.run(2 * interval);
    let metrics = cluster.nodes[&leader].core.metrics();
    assert_eq!(metrics.peer_change_proposals.get(), 1);
    assert!(responses.iter().all(|one| one.try_recv().is_err()));
    assert!(last_index(&cluster) > before);

    cluster.release_apply(leader);
    for response in &responses {
        assert!(cluster.wait(response).is_ok());
    }
}

#[test]
fn invalid_conf_change_is_refused_by_the_leader() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, third]) = some_region(&cluster);
    let own = peer_on(&cluster, region_id, leader).id;
    let peer = peer_on(&cluster, region_id, other).id;
    let none = refused(&mut cluster, region_id, &[]);
    assert_eq!(none, PeerChangeError::NoChange);
    let leads = PeerChangeError::Leads { peer_id: own };
    let removed = refused(&mut cluster, region_id, &[change(Remove, own, leader)]);
    assert_eq!(removed, leads);
    let demoted = refused(&mut cluster, region_id, &[change(AddLearner, own, leader)]);
    assert_eq!(demoted, leads);
    let voter = refused(&mut cluster, region_id, &[change(AddVoter, peer, other)]);
    assert_eq!(voter, PeerChangeError::NothingToDo { peer_id: peer });
    let second = refused(&mut cluster, region_id, &[change(AddVoter, 990, third)]);
    assert!(matches!(second, PeerChangeError::OtherPeerOnStore { .. }));
    // The refused changes had no effect.
    let region = region_on(&cluster, leader, region_id).unwrap();
    assert_eq!(region.peers.len(), 3, "nothing has changed");
}

/// A leader leaves a joint configuration automatically, even if an earlier leader entered it.
#[test]
fn next_leader_completes_a_joint_conf_change() {
    let mut cluster = cluster(5);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    let (promoted, demoted) = (others[0], others[1]);
    let learner = peer_on(&cluster, region_id, promoted).id;
    let voter = peer_on(&cluster, region_id, demoted).id;
    let demote = change(AddLearner, learner, promoted);
    let start = changed(&mut cluster, region_id, &[demote]);
    cluster.run(Duration::from_millis(300));

    // The leader stops applying, so it cannot leave the joint configuration.
    cluster.nodes.get_mut(&leader).unwrap().apply_works = false;
    let changes = vec![
        change(AddVoter, learner, promoted),
        change(AddLearner, voter, demoted),
    ];
    let body = RequestBody::ChangePeers { changes };
    let response = cluster.send(leader, region_id, body);
    cluster.run(Duration::from_millis(300));
    assert!(response.try_recv().is_err());
    let joint = region_on(&cluster, promoted, region_id).unwrap();
    let role = |region: &Region, store| region.peer_on(store).unwrap().role();
    assert_eq!(role(&joint, leader), Voter);
    assert_eq!(role(&joint, promoted), IncomingVoter);
    assert_eq!(role(&joint, demoted), DemotingVoter);
    assert_eq!(conf_ver(&joint), conf_ver(&start) + 2);
    assert_eq!(stored_region(&cluster, promoted, region_id).1, joint);

    // Cut power to the leader's store, and restart the other stores while the region is still in
    // the joint configuration.
    let engines = cluster.power_cut(leader);
    for id in others {
        let engines = cluster.power_cut(id);
        cluster.start(id, engines);
    }
    cluster.until("another leader", |cluster| {
        cluster.leader(region_id).is_some()
    });
    cluster.until("the joint membership is left", |cluster| {
        let region = region_on(cluster, promoted, region_id).unwrap();
        role(&region, promoted) == Voter && role(&region, demoted) == Learner
    });
    cluster.start(leader, engines);
    cluster.run(Duration::from_secs(2));
    for id in 1..=5 {
        let region = region_on(&cluster, id, region_id).unwrap();
        assert_eq!(conf_ver(&region), conf_ver(&joint) + 2, "store {id}");
        assert_eq!(role(&region, demoted), Learner, "store {id}");
    }
    written(cluster.put("a", "1"));
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

/// In a joint configuration, a commit needs a majority of both the outgoing and the incoming
/// voters.
#[test]
fn joint_conf_change_needs_both_majorities() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, third]) = some_region(&cluster);
    let learner = peer_on(&cluster, region_id, other).id;
    let voter = peer_on(&cluster, region_id, third).id;
    changed(
        &mut cluster,
        region_id,
        &[change(AddLearner, learner, other)],
    );
    cluster.nodes.get_mut(&leader).unwrap().apply_works = false;
    let changes = vec![
        change(AddVoter, learner, other),
        change(AddLearner, voter, third),
    ];
    let response = cluster.send(leader, region_id, RequestBody::ChangePeers { changes });
    cluster.run(Duration::from_millis(200));
    // The outgoing voters are the leader and `third`; the incoming voters are the leader and
    // `other`. Without `third`, the region must not leave the joint configuration.
    cluster.no_entries_to.insert(third);
    cluster.release_apply(leader);
    cluster.run(Duration::from_millis(300));
    match cluster.wait(&response) {
        Ok(RegionResponse::Region(joint)) => {
            let mut expected = vec![
                (leader, Voter),
                (other, IncomingVoter),
                (third, DemotingVoter),
            ];
            expected.sort_by_key(|(store, _)| *store);
            let mut found = roles(&joint);
            found.sort_by_key(|(store, _)| *store);
            assert_eq!(found, expected);
        }
        other => panic!("{other:?}"),
    }
    let region = region_on(&cluster, leader, region_id).unwrap();
    assert_eq!(region.peer_on(third).unwrap().role(), DemotingVoter);
    cluster.no_entries_to.clear();
    cluster.until("the joint membership is left", |cluster| {
        let region = region_on(cluster, leader, region_id).unwrap();
        region.peer_on(third).unwrap().role() == Learner
    });
}

/// A leader that is demoted by a joint change keeps leading until the region leaves the joint
/// configuration. It then steps down, and the next leader removes the demoted peer.
#[test]
fn joint_conf_change_demotes_and_then_removes_the_leader() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, third]) = some_region(&cluster);
    written(cluster.put("a", "1"));
    let own = peer_on(&cluster, region_id, leader).id;
    let peer = peer_on(&cluster, region_id, other).id;
    changed(&mut cluster, region_id, &[change(AddLearner, peer, other)]);
    let changes = [
        change(AddVoter, peer, other),
        change(AddLearner, own, leader),
    ];
    let joint = changed(&mut cluster, region_id, &changes);
    assert_eq!(joint.peer_on(leader).unwrap().role(), DemotingVoter);
    cluster.until("another one leads", |cluster| {
        cluster.leader(region_id).is_some_and(|id| id != leader)
    });
    let next = cluster.leader(region_id).unwrap();
    assert!([other, third].contains(&next));
    let region = region_on(&cluster, next, region_id).unwrap();
    assert_eq!(region.peer_on(leader).unwrap().role(), Learner);

    let region = changed(&mut cluster, region_id, &[change(Remove, own, leader)]);
    assert_eq!(region.peers.len(), 2);
    cluster.until("the old leader's peer is destroyed", |cluster| {
        is_gone(cluster, leader, region_id)
    });
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    written(cluster.put("a", "2"));
    let response = cluster.send(leader, region_id, get("a"));
    let result = cluster.wait(&response);
    assert!(
        matches!(result, Err(Error::RegionNotFound { .. })),
        "{result:?}"
    );
}

/// Rule `commit-before-change`: the data engine is not flushed after a membership change, so a
/// power cut can lose the change. Each store must then reapply the change from its own log, before
/// it can act on the old membership.
#[test]
fn crash_rule_lost_region_change_is_reapplied_from_the_log() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, third]) = some_region(&cluster);
    let peer = peer_on(&cluster, region_id, other);
    written(cluster.put("a", "1"));
    cluster.reports.clear();
    cluster.nodes.get_mut(&leader).unwrap().data_works = false;
    let changes = vec![change(AddLearner, peer.id, other)];
    let response = cluster.send(leader, region_id, RequestBody::ChangePeers { changes });
    cluster.run(Duration::from_millis(100));
    // The change is applied in memory but not written to the data engine, so this store must not
    // expose it yet.
    assert!(response.try_recv().is_err(), "responded before the write");
    let old = region_on(&cluster, leader, region_id).unwrap();
    assert!(old.peers.iter().all(|peer| peer.role() == Voter));
    let is_reported = |cluster: &Cluster| {
        let reports = cluster.reports.iter();
        let regions = reports.filter_map(|report| report.region.as_ref());
        let of_region = regions.filter(|region| region.id == region_id);
        of_region.map(conf_ver).max().unwrap_or(0) > conf_ver(&old)
    };
    assert!(!is_reported(&cluster), "reported before it is written");
    cluster.release_data(leader);
    let region = match cluster.wait(&response) {
        Ok(RegionResponse::Region(region)) => region,
        result => panic!("{result:?}"),
    };
    assert!(is_reported(&cluster));

    // After the response and the report, cut power to all stores and restart them one by one.
    cluster.run(Duration::from_millis(200));
    let all = [leader, other, third];
    let engines = all.map(|id| cluster.power_cut(id));
    for (id, engines) in all.into_iter().zip(engines) {
        let state = read_region_state(&engines.kv, region_id).unwrap().unwrap();
        assert_eq!(state.region.as_ref(), Some(&old), "store {id} has flushed");
        cluster.start(id, engines);
        cluster.until("the change is applied again", |cluster| {
            region_on(cluster, id, region_id).as_ref() == Some(&region)
        });
        if id != third {
            let engines = cluster.power_cut(id);
            cluster.start(id, engines);
        }
    }
    cluster.elect_all();
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    let next = cluster.leader(region_id).unwrap();
    assert_eq!(region_on(&cluster, next, region_id), Some(region));
}

/// A store crashes before it writes a membership change to the data engine. After the restart, the
/// store applies the entry again, so that the Raft core and the region agree on the membership.
#[test]
fn crash_rule_unwritten_region_change_comes_again() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, _]) = some_region(&cluster);
    let peer = peer_on(&cluster, region_id, other);
    cluster.nodes.get_mut(&leader).unwrap().data_works = false;
    let changes = vec![change(AddLearner, peer.id, other)];
    let response = cluster.send(leader, region_id, RequestBody::ChangePeers { changes });
    cluster.run(Duration::from_millis(100));
    let engines = cluster.power_cut(leader);
    drop(response);
    let state = read_region_state(&engines.kv, region_id).unwrap().unwrap();
    assert!(
        state
            .region
            .unwrap()
            .peers
            .iter()
            .all(|peer| peer.role() == Voter)
    );
    cluster.start(leader, engines);
    cluster.until("the change is applied", |cluster| {
        let region = region_on(cluster, leader, region_id).unwrap();
        region.peer_on(other).unwrap().role() == Learner
    });
}
