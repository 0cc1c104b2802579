//! Snapshot files: when they are resent, regenerated, retained, deleted and refused.

use super::*;

/// A snapshot transfer that gets no response times out, and the leader sends the snapshot again.
#[test]
fn snapshot_transfer_without_a_response_times_out() {
    let (mut cluster, region, away) = one_away_with(StoreOptions {
        snapshot_send_timeout: 3 * SECOND,
        ..short_logs()
    });
    let leader = cluster.leader(region).unwrap();
    cluster.deliver_snapshots = false;
    cluster.cut.remove(&away);
    let sent = |cluster: &Cluster| cluster.nodes[&leader].core.metrics().snapshots_sent.get();
    cluster.until("a snapshot is sent", |cluster| sent(cluster) > 0);
    cluster.run(2 * SECOND);
    assert_eq!(sent(&cluster), 1, "resent before the timeout");
    cluster.run(3 * SECOND);
    assert_eq!(sent(&cluster), 2, "not resent once after the timeout");
    cluster.deliver_snapshots = true;
    cluster.until("the snapshot arrives", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("29")
    });
}

/// A snapshot whose files are damaged or missing is not resent. The leader generates a new one as
/// soon as a transfer fails.
#[test]
fn snapshot_with_damaged_files_is_regenerated() {
    let (mut cluster, region, away) = one_away();
    let leader = cluster.leader(region).unwrap();
    cluster.deliver_snapshots = false;
    cluster.cut.remove(&away);
    let generated = |cluster: &Cluster| {
        let made = cluster.nodes[&leader].core.snapshots().list();
        let of_region =
            |key: &SnapshotKey| (key.origin, key.region_id) == (Origin::Generated, region);
        made.into_iter().map(|info| info.key).find(of_region)
    };
    let sent = |cluster: &Cluster| cluster.nodes[&leader].core.metrics().snapshots_sent.get();
    cluster.until("a snapshot is sent", |cluster| sent(cluster) == 1);
    let key = generated(&cluster).unwrap();
    cluster.nodes[&leader].core.snapshots().mark_damaged(&key);
    let entry = cluster.nodes[&away]
        .core
        .local_regions()
        .entry(region)
        .unwrap();
    cluster.deliver_snapshots = true;
    let failed = StoreEvent::Notice(Notice::SnapshotSent {
        region_id: region,
        to_peer_id: entry.peer.id,
        ok: false,
    });
    cluster.event(leader, failed);
    cluster.until("a later snapshot arrives", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("29")
    });
    assert!(
        sent(&cluster) <= 3,
        "{} snapshots were sent",
        sent(&cluster)
    );
}

/// After a failed transfer, a snapshot whose files still exist is resent, not regenerated.
#[test]
fn snapshot_is_resent_after_a_failed_transfer() {
    let (mut cluster, region, away) = one_away();
    let leader = cluster.leader(region).unwrap();
    cluster.deliver_snapshots = false;
    cluster.cut.remove(&away);
    let metrics = cluster.nodes[&leader].core.metrics().clone();
    let made = metrics.snapshots_generated.get();
    cluster.until("a snapshot is sent", |_| metrics.snapshots_sent.get() == 1);
    assert_eq!(metrics.snapshots_generated.get(), made + 1);
    let entry = cluster.nodes[&away]
        .core
        .local_regions()
        .entry(region)
        .unwrap();
    for sending in 2..5 {
        let failed = StoreEvent::Notice(Notice::SnapshotSent {
            region_id: region,
            to_peer_id: entry.peer.id,
            ok: false,
        });
        cluster.event(leader, failed);
        cluster.until("the snapshot is resent", |_| {
            metrics.snapshots_sent.get() == sending
        });
    }
    assert_eq!(metrics.snapshots_generated.get(), made + 1);
}

/// Received snapshot files are kept while they are being installed or may still be needed. Once the
/// peer has applied the snapshot's index, the next snapshot GC deletes them.
#[test]
fn received_snapshot_files_are_kept_only_while_needed() {
    let (mut cluster, region, away) = one_away();
    let options = cluster.options.clone();
    let received = |cluster: &Cluster| {
        let list = cluster.nodes[&away].core.snapshots().list();
        let of_region = |info: &SnapshotInfo| {
            (info.key.origin, info.key.region_id) == (Origin::Received, region)
        };
        list.into_iter().filter(of_region).count()
    };
    let collect = |cluster: &mut Cluster, after: Duration| {
        let now = cluster.now + after;
        let worker = &mut cluster.nodes.get_mut(&away).unwrap().workers.region;
        worker.step(now, 1).unwrap()
    };
    // Copy a snapshot's files to the follower, without notifying its Raft core. The snapshot's
    // index is ahead of the follower's log.
    let leader = cluster.leader(region).unwrap();
    received_from(&cluster, leader, away, region);
    assert_eq!(collect(&mut cluster, Duration::ZERO), None);
    collect(&mut cluster, options.snapshot_gc_interval);
    assert_eq!(received(&cluster), 1, "the snapshot may still be needed");

    cluster.nodes.get_mut(&away).unwrap().jobs_work = false;
    cluster.put("b", "later").unwrap();
    cluster.cut.remove(&away);
    cluster.until("the install begins", |cluster| {
        local_state(cluster, away, region) == PeerState::Applying
    });
    cluster.run(SECOND);
    assert_eq!(received(&cluster), 2);
    collect(&mut cluster, options.snapshot_keep_time * 3);
    assert_eq!(received(&cluster), 1, "one is being installed");
    cluster.release_jobs(away);
    cluster.until("the install ends", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("later")
    });
    assert_eq!(received(&cluster), 1);
    let soon = options.snapshot_keep_time * 3 + options.snapshot_gc_interval;
    collect(&mut cluster, soon);
    assert_eq!(received(&cluster), 0);
}

/// Until the Raft core has handled a received snapshot, the snapshot's key range stays reserved and
/// its files count as in use. A membership change in the meantime must not release that
/// reservation.
#[test]
fn snapshot_reservation_survives_a_membership_change() {
    let cluster = Cluster::new(3, short_logs());
    let (store, region_id) = (1, 2);
    let node = &cluster.nodes[&store];
    let files = node.core.snapshots().clone();
    let (mut fsm, local_regions) = store_fsm(&cluster, store);
    let message = received_from(&cluster, 2, store, region_id);
    let uses = || files.list().iter().map(|info| info.uses).sum::<usize>();
    assert_eq!(uses(), 0);
    let now = cluster.clock(store);
    let reservation = StoreRequest::Reserve {
        region: (*local_regions.entry(region_id).unwrap().region).clone(),
        message: Box::new(message),
    };
    let responses = fsm.handle(now, reservation);
    assert!(
        matches!(
            &responses[0].event,
            ShardEvent::Reserved { result: Ok(()), .. }
        ),
        "{responses:?}"
    );
    assert_eq!(uses(), 1);
    let entry = local_regions.entry(region_id).unwrap();
    let mut region = (*entry.region).clone();
    region.region_epoch.as_mut().unwrap().conf_ver += 1;
    let peer = entry.peer;
    let region = std::sync::Arc::new(region);
    fsm.handle(now, StoreRequest::SetRegion { region, peer });
    assert_eq!(uses(), 1, "the files are held");
    fsm.handle(now, StoreRequest::EndReservation { region_id });
    assert_eq!(uses(), 0);
}

/// A snapshot's range stays reserved until the Raft shard has handled the snapshot. If the region
/// splits in the meantime, the reservation must not block updates to the new region.
#[test]
fn snapshot_reservation_does_not_block_a_newly_split_region() {
    let cluster = Cluster::new(3, short_logs());
    let (store, region_id) = (1, 2);
    let (mut fsm, local_regions) = store_fsm(&cluster, store);
    let entry = local_regions.entry(region_id).unwrap();
    let (whole, peer, now) = ((*entry.region).clone(), entry.peer, cluster.clock(store));
    let reservation = StoreRequest::Reserve {
        region: whole.clone(),
        message: Box::new(received_from(&cluster, 2, store, region_id)),
    };
    fsm.handle(now, reservation);
    let cut = bytes::Bytes::from_static(b"b");
    let (mut old, mut new) = (whole.clone(), whole);
    old.start_key = cut.clone();
    new.id = 77;
    new.end_key = cut;
    let split = StoreRequest::Split {
        region: Arc::new(old),
        created: vec![(Arc::new(new.clone()), peer)],
        campaign: false,
    };
    fsm.handle(now, split);
    new.region_epoch.as_mut().unwrap().conf_ver += 1;
    let region = Arc::new(new.clone());
    fsm.handle(now, StoreRequest::SetRegion { region, peer });
    assert_eq!(*local_regions.entry(77).unwrap().region, new);
}

/// Two leaders generate snapshots at the same log index. Their files differ, so their IDs differ
/// too. Each reservation must find the files of the snapshot that its message names.
#[test]
fn two_snapshots_at_the_same_index_can_both_be_reserved() {
    let cluster = Cluster::new(3, short_logs());
    let (store, region_id) = (1, 2);
    let (mut fsm, _) = store_fsm(&cluster, store);
    let first = received_from(&cluster, 2, store, region_id);
    let mut batch = WriteBatch::new();
    let range = cluster.regions.iter().find(|region| region.id == region_id);
    let (start, _) = keys::data_range(&range.unwrap().start_key, &range.unwrap().end_key);
    batch.put(Cf::Default, start, "another byte");
    let other = &cluster.nodes[&3].engines.kv;
    other.write(&batch, Durability::Synced).unwrap();
    let second = received_from(&cluster, 3, store, region_id);
    for message in [first, second] {
        let reservation = StoreRequest::Reserve {
            region: range.unwrap().clone(),
            message: Box::new(message),
        };
        let responses = fsm.handle(cluster.clock(store), reservation);
        assert!(
            matches!(
                &responses[0].event,
                ShardEvent::Reserved { result: Ok(()), .. }
            ),
            "{responses:?}"
        );
    }
}

/// Creates a second `StoreFsm` on the engines of store `id`, which a test can drive directly.
fn store_fsm(cluster: &Cluster, id: u64) -> (StoreFsm<MemEngine>, Arc<LocalRegionsCell>) {
    let node = &cluster.nodes[&id];
    let system: Arc<dyn SystemStateMachine> = Arc::new(common::Journal);
    let (snapshots, now) = (node.core.snapshots().clone(), cluster.clock(id));
    let loaded =
        StoreFsm::load(id, &cluster.options, &node.engines, &system, snapshots, now).unwrap();
    (loaded.fsm, loaded.gate.local_regions().clone())
}

/// Generates a snapshot on `from`, copies its files to `to`, and returns its Raft message.
fn received_from(cluster: &Cluster, from: u64, to: u64, region_id: u64) -> RaftMessage {
    let source = &cluster.nodes[&from];
    let view = source.engines.kv.snapshot();
    let mut generator =
        Generator::<MemEngine>::begin(source.core.snapshots(), view, region_id).unwrap();
    let made = loop {
        if let Generated::Done(made) = generator.step(1 << 20).unwrap() {
            break made;
        }
    };
    let meta = made.meta().clone();
    let message = RaftMessage {
        region_id,
        message: Some(Message {
            msg_type: MessageType::MsgSnapshot.into(),
            snapshot: Some(Box::new(to_raft(&meta))),
            ..Message::default()
        }),
        ..RaftMessage::default()
    };
    assert!(cluster.copy_snapshot(from, to, &message));
    message
}

/// Builds the metadata of a snapshot that has no files.
fn bare_snapshot(region: &Region) -> SnapshotMeta {
    let mut meta = SnapshotMeta {
        index: 1_000,
        term: 9,
        form: SnapshotForm::Memory.into(),
        conf_state: Some(strata_storage::conf_state_of(region)),
        region: Some(region.clone()),
        ..SnapshotMeta::default()
    };
    meta.id = strata_storage::snapshot::snapshot_id(&meta);
    meta
}

fn message_with(meta: &SnapshotMeta, region_id: u64, from: Peer, to: Peer) -> RaftMessage {
    RaftMessage {
        region_id,
        from_peer: Some(from),
        to_peer: Some(to),
        message: Some(Message {
            msg_type: MessageType::MsgSnapshot.into(),
            from: from.id,
            to: to.id,
            term: 9,
            snapshot: Some(Box::new(to_raft(meta))),
            ..Message::default()
        }),
        ..RaftMessage::default()
    }
}

/// A snapshot message whose metadata names another region is refused. The peer still accepts the
/// next snapshot.
#[test]
fn bad_input_snapshot_of_another_region_is_refused() {
    let (mut cluster, region_id, away) = one_away();
    let shard = |id| shard_of(id, cluster.options.raft_shards);
    let other = cluster.regions.iter();
    let other = other
        .clone()
        .find(|other| shard(other.id) != shard(region_id));
    let other = other.expect("the regions lie on two shards");
    let entry = cluster.nodes[&away].core.local_regions().entry(region_id);
    let entry = entry.unwrap();
    let from = entry.region.peers.iter().find(|peer| peer.store_id != away);
    let forged = message_with(&bare_snapshot(other), region_id, *from.unwrap(), entry.peer);
    cluster.event(away, StoreEvent::Message(forged));
    cluster.cut.remove(&away);
    cluster.until("the follower has caught up", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("29")
    });
}

/// A snapshot message is dropped and counted if its files are missing or its region is not on this
/// store. An offer for such a region is refused before any data is sent.
#[test]
fn bad_input_snapshot_for_an_absent_region_is_dropped() {
    let mut cluster = Cluster::new(3, short_logs());
    cluster.elect_all();
    let entry = cluster.nodes[&1].core.local_regions().entry(2).unwrap();
    let mut region = (*entry.region).clone();
    let from = *region.peers.iter().find(|peer| peer.store_id == 2).unwrap();
    let meta = bare_snapshot(&region);
    let counts = |cluster: &Cluster| {
        let metrics = cluster.nodes[&1].core.metrics();
        (
            metrics.messages_dropped_unknown.get(),
            metrics.snapshots_refused.get(),
            metrics.snapshots_begun.get(),
        )
    };
    // The region is on this store, but the files are missing.
    let before = counts(&cluster);
    let bare = message_with(&meta, 2, from, entry.peer);
    cluster.event(1, StoreEvent::Message(bare));
    assert_eq!(counts(&cluster), (before.0, before.1 + 1, before.2));
    // The region is not on this store.
    region.id = 99;
    let mut foreign = meta.clone();
    foreign.region = Some(region.clone());
    foreign.id = strata_storage::snapshot::snapshot_id(&foreign);
    let absent = message_with(&foreign, 99, from, entry.peer);
    cluster.event(1, StoreEvent::Message(absent));
    let core = &cluster.nodes[&1].core;
    assert_eq!(core.metrics().snapshots_begun.get(), 0);
    assert_eq!(
        core.check_snapshot(&foreign, &entry.peer),
        Err(SnapshotError::NoSuchRegion { region_id: 99 })
    );
    // This store has the region, but the snapshot is addressed to a peer on another store.
    let elsewhere = meta.region.as_ref().unwrap().peers[1..].iter();
    let other = elsewhere.clone().find(|peer| peer.store_id != 1).unwrap();
    assert!(core.check_snapshot(&meta, other).is_err());
    assert!(core.check_snapshot(&meta, &entry.peer).is_ok());
    cluster.put("b", "still served").unwrap();
}

/// Once a snapshot is installed, the next snapshot GC deletes its files, long before
/// `snapshot_keep_time` has passed.
#[test]
fn received_snapshot_files_are_deleted_after_installation() {
    let (mut cluster, region, away) = one_away();
    cluster.cut.clear();
    cluster.run(3 * SECOND);
    let received = |cluster: &Cluster| {
        let listed = cluster.nodes[&away].core.snapshots().list().into_iter();
        let received = listed.filter(|info| info.key.origin == Origin::Received);
        received.map(|info| info.key.region_id).collect::<Vec<_>>()
    };
    assert_eq!(local_state(&cluster, away, region), PeerState::Normal);
    assert_eq!(received(&cluster), [region]);
    assert!(2 * cluster.options.snapshot_gc_interval < cluster.options.snapshot_keep_time);
    for _ in 0..2 {
        let worker = &mut cluster.nodes.get_mut(&away).unwrap().workers.region;
        assert_eq!(worker.step(cluster.now, 0).unwrap(), None);
        cluster.now += cluster.options.snapshot_gc_interval;
    }
    let worker = &mut cluster.nodes.get_mut(&away).unwrap().workers.region;
    worker.step(cluster.now, 0).unwrap();
    assert!(received(&cluster).is_empty());
    assert_eq!(cluster.stored(away, "b").as_deref(), Some("29"));
}

/// The worker reports each byte that it reads for a snapshot exactly once, because the rate limit
/// for snapshot generation depends on this count. Jobs that read nothing report zero.
#[test]
fn worker_reports_the_bytes_that_it_reads_for_snapshots() {
    let (mut cluster, region, _) = one_away();
    for number in 0..9 {
        cluster.put(&format!("b{number}"), "value").unwrap();
    }
    let leader = cluster.leader(region).unwrap();
    let node = cluster.nodes.get_mut(&leader).unwrap();
    let now = cluster.now;
    let worker = &mut node.workers.region;
    // Discard the count from the snapshots generated so far.
    worker.take_read_bytes();
    worker.push(RegionJob::Generate { region_id: region });
    assert!(!worker.has_unpaced_work(now));
    let mut reported = Vec::new();
    while worker.has_work(now) {
        worker.step(now, 16).unwrap();
        reported.push(worker.take_read_bytes());
    }
    let of_region = node.core.local_regions().entry(region).unwrap();
    let (start, end) = (&of_region.region.start_key, &of_region.region.end_key);
    let mut held = 0;
    for cf in [Cf::Default, Cf::Lock, Cf::Write, Cf::Raw, Cf::Raw2] {
        let (from, to) = keys::data_range(start, end);
        let mut visit = |key: &[u8], value: &[u8]| {
            held += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        };
        let view = node.engines.kv.snapshot();
        view.scan(cf, &from, Some(&to), Direction::Forward, &mut visit)
            .unwrap();
    }
    assert!(held > 0, "the region has keys");
    assert_eq!(reported.iter().sum::<u64>(), held, "{reported:?}");
    let pieces = reported.iter().filter(|read| **read > 0).count();
    assert!(pieces > 1, "{reported:?}: bytes are reported incrementally");
    let worker = &mut node.workers.region;
    worker.push(RegionJob::Generate { region_id: 999 });
    let cleared = Region {
        id: 998,
        ..Region::default()
    };
    worker.push(RegionJob::Clear { region: cleared });
    assert!(worker.has_unpaced_work(now), "a clear waits");
    worker.step(now, 16).unwrap();
    assert_eq!(worker.take_read_bytes(), 0, "there is no such region");
}
