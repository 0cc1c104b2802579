//! Peers created by a message: which messages create them, how they vote, and how they are
//! initialized.

use super::*;

/// Adds a voter on a store that has no replica of the region, and checks each step until that voter
/// becomes the leader.
#[test]
fn peer_created_by_message_is_initialized_by_a_snapshot() {
    let mut cluster = cluster(4);
    let (region, spare) = region_and_spare_store(&cluster);
    written(cluster.put("a", "1"));
    let added = change(AddVoter, 777_777, spare);
    let region = changed(&mut cluster, region.id, &[added]);
    cluster.until("the new peer has the data", |cluster| {
        cluster.stored(spare, "a").as_deref() == Some("1")
    });
    cluster.until("the new peer is in the directory", |cluster| {
        region_on(cluster, spare, region.id).as_ref() == Some(&region)
    });
    let local_regions = cluster.nodes[&spare].core.local_regions().load();
    assert!(local_regions.creating.is_empty());
    let stored = stored_region(&cluster, spare, region.id);
    assert_eq!(stored, (PeerState::Normal, region.clone()));
    let to_store_id = spare;
    let moved = cluster.call(region.id, RequestBody::TransferLeader { to_store_id });
    assert!(matches!(moved, Ok(RegionResponse::Done)), "{moved:?}");
    assert_eq!(cluster.leader(region.id), Some(spare));
    written(cluster.put("a", "2"));
    assert_eq!(cluster.get("a").as_deref(), Some("2"));

    // An old voter is demoted to a learner and removed.
    let old = region.peers[0];
    let demoted = change(AddLearner, old.id, old.store_id);
    changed(&mut cluster, region.id, &[demoted]);
    let removed = change(Remove, old.id, old.store_id);
    let region = changed(&mut cluster, region.id, &[removed]);
    cluster.until("the old peer is destroyed", |cluster| {
        is_gone(cluster, old.store_id, region.id)
    });
    // A peer with a higher ID replaces the removed peer on the same store.
    let added = change(AddLearner, 888_888, old.store_id);
    changed(&mut cluster, region.id, &[added]);
    cluster.until("the newer peer has the data", |cluster| {
        cluster.stored(old.store_id, "a").as_deref() == Some("2")
    });
}

#[test]
fn peer_created_by_message_serves_nothing_before_its_snapshot() {
    let mut cluster = cluster(4);
    let (region, spare) = region_and_spare_store(&cluster);
    assert!(!has_peer(&cluster, spare, region.id));
    hold_jobs(&mut cluster);
    let changed = changed(
        &mut cluster,
        region.id,
        &[change(AddLearner, 777_777, spare)],
    );
    cluster.run(Duration::from_millis(400));
    assert!(
        has_peer(&cluster, spare, region.id),
        "the first heartbeat creates the peer"
    );
    let new = *changed.peer_on(spare).unwrap();
    let local_regions = cluster.nodes[&spare].core.local_regions().load();
    assert!(local_regions.get(region.id).is_none(), "it serves nothing");
    assert_eq!(local_regions.creating[&region.id].id, new.id);
    let leader = cluster.leader(region.id).unwrap();
    let term = hard_state(&cluster, leader, region.id).unwrap().term;
    let created = hard_state(&cluster, spare, region.id).unwrap();
    assert_eq!(created.term, term, "it follows the leader");
    let response = cluster.send(spare, region.id, get("a"));
    let result = cluster.wait(&response);
    assert!(
        matches!(result, Err(Error::RegionNotFound { .. })),
        "{result:?}"
    );
    let metrics = cluster.nodes[&spare].core.metrics();
    assert_eq!(metrics.peers_created.get(), 1);
    // The region still commits writes, even though the learner has no log.
    written(cluster.put("a", "1"));
}

#[test]
fn only_a_valid_first_message_creates_a_peer() {
    let mut cluster = cluster(4);
    let (region, spare) = region_and_spare_store(&cluster);
    let leader = cluster.leader(region.id).unwrap();
    let from = *region.peer_on(leader).unwrap();
    let to = metapb::Peer {
        id: 777_777,
        store_id: spare,
        ..metapb::Peer::default()
    };
    let beat = heartbeat(&region, leader, to, 9);
    let mut known = beat.clone();
    known.message.as_mut().unwrap().commit = 7;
    let append = Message {
        msg_type: MessageType::MsgAppend.into(),
        term: 20,
        index: 8,
        log_term: 6,
        ..Message::default()
    };
    let mut no_epoch = beat.clone();
    no_epoch.region_epoch = None;
    let mut inverted = beat.clone();
    (inverted.start_key, inverted.end_key) = ("b".into(), "a".into());
    let mut elsewhere = beat.clone();
    elsewhere.to_peer.as_mut().unwrap().store_id = leader;
    let mut tombstone = beat.clone();
    tombstone.is_tombstone = true;
    let refused = [
        known,
        first_message(&region, (from, to), 9, append),
        no_epoch,
        inverted,
        elsewhere,
        tombstone,
    ];
    for message in refused {
        cluster.event(spare, StoreEvent::Message(message.clone()));
        assert!(!has_peer(&cluster, spare, region.id), "{message:?}");
    }
    cluster.event(spare, StoreEvent::Message(beat));
    assert!(has_peer(&cluster, spare, region.id));
}

/// Rule `vote-read-first`: a peer created by a message remembers its vote when it is recreated
/// after a crash.
#[test]
pub(crate) fn crash_rule_peer_created_by_message_keeps_vote() {
    let mut cluster = cluster(4);
    let (region, spare) = region_and_spare_store(&cluster);
    let to = metapb::Peer {
        id: 777_777,
        store_id: spare,
        ..metapb::Peer::default()
    };
    // Isolate the store, so that it receives messages only from the test.
    cluster.cut.insert(spare);
    let (first, second) = (region.peers[0], region.peers[1]);
    let ask = |from| first_message(&region, (from, to), 9, vote_request(50, false));
    cluster.event(spare, StoreEvent::Message(ask(first)));
    let voted = hard_state(&cluster, spare, region.id).unwrap();
    assert_eq!((voted.term, voted.vote), (50, first.id));

    let engines = cluster.power_cut(spare);
    cluster.start(spare, engines);
    assert!(
        !has_peer(&cluster, spare, region.id),
        "no region record names the peer"
    );
    // The other candidate's vote request recreates the peer. A new peer ignores vote requests for
    // one election timeout, so send the request several times. The peer must keep the vote that it
    // cast before the crash.
    for _ in 0..3 {
        cluster.event(spare, StoreEvent::Message(ask(second)));
        cluster.run(Duration::from_secs(1));
    }
    assert!(has_peer(&cluster, spare, region.id));
    let kept = hard_state(&cluster, spare, region.id).unwrap();
    assert_eq!(
        (kept.term, kept.vote),
        (50, first.id),
        "voted twice in a term"
    );
}

/// Rule `covered-range-waits`: a message creates no peer while another region on the store covers
/// the new region's range. Any vote that is already stored for the new region is kept. Once the
/// range is free, the peer is created with that vote.
#[test]
fn crash_rule_uncreated_child_region_keeps_its_vote() {
    let mut cluster = cluster(3);
    let parent_id = cluster.region_of(b"a");
    let parent = cluster.regions.iter().find(|region| region.id == parent_id);
    let parent = parent.unwrap().clone();
    let id = 2;
    cluster.cut.insert(id);
    // This region is the result of a split that the store has not applied yet.
    let child = Region {
        id: 5000,
        end_key: parent.end_key.clone(),
        start_key: parent.start_key.clone(),
        ..parent.clone()
    };
    let vote = HardState {
        term: 9,
        vote: 41,
        commit: 0,
    };
    let state = RaftLocalState {
        hard_state: Some(vote),
        last_index: 0,
    };
    let mut batch = WriteBatch::new();
    write_raft_state(&mut batch, child.id, &state);
    let raft = cluster.nodes[&id].engines.raft.clone();
    raft.write(&batch, Durability::Synced).unwrap();
    let peer = |peer_id, store_id| metapb::Peer {
        id: peer_id,
        store_id,
        ..metapb::Peer::default()
    };
    let (from, to) = (peer(40, 1), peer(42, id));
    let ask = |term| first_message(&child, (from, to), 2, vote_request(term, false));
    for _ in 0..100 {
        cluster.event(id, StoreEvent::Message(ask(9)));
    }
    assert!(!has_peer(&cluster, id, child.id), "under a live parent");
    assert_eq!(hard_state(&cluster, id, child.id), Some(vote));
    let metrics = cluster.nodes[&id].core.metrics().clone();
    assert_eq!(metrics.messages_held.get(), 100);
    let kept = metrics.messages_held.get() - metrics.messages_dropped_held.get();
    assert!(kept <= 16, "{kept} messages are held of one region");

    // Once the parent is destroyed, the buffered messages create the child peer, which must
    // remember its earlier vote.
    let own = *parent.peer_on(id).unwrap();
    cluster.event(id, StoreEvent::Message(tombstone_message(&parent, own, 99)));
    assert!(is_gone(&cluster, id, parent_id));
    assert!(has_peer(&cluster, id, child.id), "the range is free");
    cluster.run(Duration::from_secs(1));
    cluster.event(id, StoreEvent::Message(ask(9)));
    assert_eq!(
        hard_state(&cluster, id, child.id),
        Some(vote),
        "voted twice"
    );
    cluster.event(id, StoreEvent::Message(ask(10)));
    let later = hard_state(&cluster, id, child.id).unwrap();
    assert_eq!(
        (later.term, later.vote),
        (10, from.id),
        "the peer votes in a later term"
    );
}

/// A message for a peer that does not exist yet is buffered only for a limited time, because the
/// sender retries anyway. An expired message creates no peer.
#[test]
fn buffered_messages_for_a_split_child_expire() {
    let mut cluster = cluster(3);
    let parent_id = cluster.region_of(b"a");
    let parent = cluster.regions.iter().find(|region| region.id == parent_id);
    let parent = parent.unwrap().clone();
    let child = Region {
        id: 5000,
        ..parent.clone()
    };
    let peer = |peer_id, store_id| metapb::Peer {
        id: peer_id,
        store_id,
        ..metapb::Peer::default()
    };
    let ask = first_message(&child, (peer(40, 1), peer(42, 2)), 2, vote_request(9, true));
    cluster.event(2, StoreEvent::Message(ask));
    cluster.run(Duration::from_secs(11));
    cluster.cut.insert(2);
    let own = *parent.peer_on(2).unwrap();
    cluster.event(2, StoreEvent::Message(tombstone_message(&parent, own, 99)));
    assert!(is_gone(&cluster, 2, parent_id));
    assert!(!has_peer(&cluster, 2, child.id));
}
