//! Stale peers, which missed their own removal: how they learn of it, and which messages they
//! ignore.

use super::*;

/// A learner misses its own removal. After some time without a leader, it asks the other peers
/// whether it is still a member, and learns that it was removed. Other leaderless peers ask the
/// same question, but they are still members and are not destroyed.
#[test]
fn stale_peer_is_garbage_collected_after_querying_the_other_peers() {
    let mut cluster = cluster(3);
    let (region_id, _, [other, _]) = some_region(&cluster);
    let peer = peer_on(&cluster, region_id, other);
    changed(
        &mut cluster,
        region_id,
        &[change(AddLearner, peer.id, other)],
    );
    cluster.run(Duration::from_millis(300));
    cluster.cut.insert(other);
    changed(&mut cluster, region_id, &[change(Remove, peer.id, other)]);
    cluster.run(Duration::from_secs(2));
    assert!(
        has_peer(&cluster, other, region_id),
        "the peer cannot know of its removal yet"
    );
    let metrics = cluster.nodes[&other].core.metrics().clone();
    assert!(metrics.stale_checks.get() > 0);
    cluster.cut.clear();
    cluster.until("the stale peer is destroyed", |cluster| {
        is_gone(cluster, other, region_id)
    });
    // The store's peers of other regions also had no leader. They are still members of their
    // regions, so they must not be destroyed.
    for region in cluster.regions.clone() {
        let stays = region.id != region_id && region.peer_on(other).is_some();
        assert!(!stays || has_peer(&cluster, other, region.id), "{region:?}");
    }
    written(cluster.put("a", "1"));
}

/// A removed voter is told of its removal as soon as it requests votes.
#[test]
fn stale_peer_is_garbage_collected_when_it_requests_votes() {
    let options = StoreOptions::default();
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let (region_id, _, [other, _]) = some_region(&cluster);
    let peer = peer_on(&cluster, region_id, other);
    cluster.cut.insert(other);
    changed(&mut cluster, region_id, &[change(Remove, peer.id, other)]);
    cluster.run(Duration::from_secs(2));
    cluster.cut.clear();
    cluster.until("the stale peer is destroyed", |cluster| {
        is_gone(cluster, other, region_id)
    });
}

/// The peer is created and then removed before it receives its snapshot.
#[test]
fn uninitialized_stale_peer_is_garbage_collected() {
    let mut cluster = cluster(4);
    let (region, spare) = region_and_spare_store(&cluster);
    hold_jobs(&mut cluster);
    changed(
        &mut cluster,
        region.id,
        &[change(AddLearner, 777_777, spare)],
    );
    cluster.run(Duration::from_millis(400));
    assert!(has_peer(&cluster, spare, region.id));
    cluster.release_jobs(spare);
    cluster.cut.insert(spare);
    changed(&mut cluster, region.id, &[change(Remove, 777_777, spare)]);
    cluster.run(Duration::from_secs(2));
    cluster.cut.clear();
    cluster.until("the stale peer is destroyed", |cluster| {
        is_gone(cluster, spare, region.id)
    });
    assert!(
        cluster.nodes[&spare]
            .core
            .local_regions()
            .load()
            .creating
            .is_empty()
    );
}

/// If a peer is destroyed before it receives its snapshot, its tombstone has an epoch but no member
/// list. When a lagging member later contacts that store, the store must not conclude from the
/// empty list that the member was removed.
#[test]
fn tombstone_with_no_member_list_does_not_remove_a_lagging_peer() {
    let mut cluster = cluster(4);
    let (region, spare) = region_and_spare_store(&cluster);
    let leader = cluster.leader(region.id);
    let mut followers = region.peers.iter();
    let member = *followers
        .find(|peer| Some(peer.store_id) != leader)
        .unwrap();
    // Partition this member, so that it misses the addition and the removal of the learner.
    cluster.cut.insert(member.store_id);
    hold_jobs(&mut cluster);
    let with_learner = changed(
        &mut cluster,
        region.id,
        &[change(AddLearner, 777_777, spare)],
    );
    cluster.run(Duration::from_millis(400));
    assert!(has_peer(&cluster, spare, region.id));
    let gone = *with_learner.peer_on(spare).unwrap();
    changed(&mut cluster, region.id, &[change(Remove, gone.id, spare)]);
    cluster.until("the new peer is destroyed", |cluster| {
        is_gone(cluster, spare, region.id)
    });
    let (_, tombstone) = stored_region(&cluster, spare, region.id);
    assert_eq!(tombstone.peers, [gone], "it never knew the others");
    assert!(conf_ver(&tombstone) > conf_ver(&region));

    // The lagging member requests a pre-vote. The other members are partitioned, so only the store
    // with the tombstone can respond.
    let lagging = conf_ver(&region_on(&cluster, member.store_id, region.id).unwrap());
    assert!(lagging < conf_ver(&tombstone));
    let all = region.peers.iter().map(|peer| peer.store_id);
    cluster.cut = all.filter(|id| *id != member.store_id).collect();
    let ask = first_message(&region, (member, gone), lagging, vote_request(50, true));
    cluster.event(spare, StoreEvent::Message(ask));
    cluster.run(Duration::from_millis(200));
    assert!(
        has_peer(&cluster, member.store_id, region.id),
        "it is a member"
    );
    cluster.cut.clear();
    cluster.until("the member follows", |cluster| {
        let own = region_on(cluster, member.store_id, region.id).unwrap();
        conf_ver(&own) > conf_ver(&tombstone)
    });
}

/// A tombstone message destroys a peer only if it is addressed to that peer. The message's
/// `conf_ver` must also be higher than the peer's applied `conf_ver`.
#[test]
fn peer_is_destroyed_only_by_a_newer_tombstone_message() {
    let mut cluster = cluster(3);
    let (region_id, leader, [other, _]) = some_region(&cluster);
    let region = region_on(&cluster, leader, region_id).unwrap();
    let own = peer_on(&cluster, region_id, other);
    let now = conf_ver(&region);
    let mut stranger = own;
    stranger.id -= 50_000;
    for message in [
        tombstone_message(&region, own, now),
        tombstone_message(&region, own, 0),
        tombstone_message(&region, stranger, 99),
    ] {
        cluster.event(other, StoreEvent::Message(message));
        assert!(has_peer(&cluster, other, region_id));
    }
    cluster.cut.insert(other);
    let message = tombstone_message(&region, own, now + 1);
    cluster.event(other, StoreEvent::Message(message));
    assert!(is_gone(&cluster, other, region_id));
}
