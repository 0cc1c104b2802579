//! Values with a TTL. They expire by the region clock, a replicated time that advances only through
//! Raft entries.

use super::*;

fn clock_of(cluster: &Cluster, id: u64, region_id: u64) -> u64 {
    cluster.nodes[&id]
        .core
        .local_regions()
        .entry(region_id)
        .unwrap()
        .view
        .numbers()
        .clock_ms
}

/// Values expire only when a Raft entry advances the region clock. If a read finds a value that has
/// expired by the leader's wall clock, the leader proposes such an entry before it serves the read.
#[test]
fn ttl_expires_by_region_clock() {
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    written(cluster.call(region_id, write(&[("a", Some("1"), 1)])));
    cluster.run(Duration::from_millis(100));
    let leader = cluster.leader(region_id).unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let written_at = clock_of(&cluster, leader, region_id);
    assert!(written_at > EPOCH_MS);
    cluster.run(Duration::from_secs(2));
    assert_eq!(
        clock_of(&cluster, leader, region_id),
        written_at,
        "an idle region's clock does not advance"
    );

    let replica_read = |cluster: &mut Cluster| {
        let mut header = cluster.header(region_id);
        header.replica_read = true;
        let response = cluster.send_with(follower, header, get("a"));
        match cluster.wait(&response) {
            Ok(RegionResponse::Value(value)) => Ok(value.map(|value| text(&value))),
            Err(Error::NotLeader { leader, .. }) => Err(leader.map(|peer| peer.store_id)),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        replica_read(&mut cluster),
        Err(Some(leader)),
        "only the leader can advance the clock"
    );
    let metrics = cluster.nodes[&leader].core.metrics().clone();
    assert_eq!(cluster.get("a"), None);
    assert_eq!(metrics.clock_proposals.get(), 1);
    assert!(clock_of(&cluster, leader, region_id) >= written_at + 1000);
    assert_eq!(
        replica_read(&mut cluster),
        Ok(None),
        "expired once, expired everywhere"
    );
    // Later reads and commands do not need another log entry to advance the region clock.
    assert_eq!(cluster.get("a"), None);
    let verdict = cluster.call(
        region_id,
        RequestBody::Write(vec![cas("a", None, Some("2"))]),
    );
    assert!(matches!(
        written(verdict)[..],
        [CommandOutcome::CompareAndSwap {
            succeeded: true,
            previous: None
        }]
    ));
    assert_eq!(metrics.clock_proposals.get(), 1);
}

/// An expired value stays expired, even if the new leader's wall clock is behind.
#[test]
fn ttl_value_stays_expired_when_the_new_leaders_clock_is_behind() {
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    let old = cluster.leader(region_id).unwrap();
    cluster.wall_offset_ms.insert(old, 60_000);
    written(cluster.call(region_id, write(&[("a", Some("1"), 1)])));
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.get("a"), None);
    let to = (1..=3).find(|id| *id != old).unwrap();
    let moved = cluster.call(region_id, RequestBody::TransferLeader { to_store_id: to });
    assert!(matches!(moved, Ok(RegionResponse::Done)), "{moved:?}");
    assert_eq!(cluster.leader(region_id), Some(to));
    assert_eq!(cluster.get("a"), None);
}

/// A leader's wall clock was an hour ahead and is corrected. Values written afterwards expire on
/// time, including under the next leader and after restarts.
#[test]
fn ttl_stays_accurate_after_a_fast_clock_is_corrected() {
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    let first = cluster.leader(region_id).unwrap();
    cluster.wall_offset_ms.insert(first, HOUR_MS);
    written(cluster.call(region_id, write(&[("a", Some("1"), 0)])));
    cluster.run(Duration::from_millis(100));
    cluster.wall_offset_ms.insert(first, 0);
    for step in 0..3 {
        let leader = cluster.leader(region_id).unwrap();
        assert!(clock_of(&cluster, leader, region_id) >= EPOCH_MS + HOUR_MS);
        written(cluster.call(
            region_id,
            write(&[("b", Some("1"), 3), ("c", Some("1"), 1)]),
        ));
        cluster.run(Duration::from_millis(1_500));
        assert_eq!(cluster.get("b").as_deref(), Some("1"), "step {step}");
        assert_eq!(cluster.get("c"), None, "step {step}");
        cluster.run(Duration::from_millis(1_600));
        assert_eq!(cluster.get("b"), None, "step {step}");
        let to = leader % 3 + 1;
        if step == 1 {
            for id in 1..=3 {
                let engines = cluster.power_cut(id);
                cluster.start(id, engines);
            }
            cluster.run(Duration::from_secs(3));
        } else {
            let moved = cluster.call(region_id, RequestBody::TransferLeader { to_store_id: to });
            assert!(matches!(moved, Ok(RegionResponse::Done)), "{moved:?}");
        }
    }
}

/// After a read has advanced the region clock, reads in the next second do not advance it again,
/// even if a value has expired by the wall clock.
#[test]
fn reads_of_ttl_values_advance_the_region_clock_at_most_once_per_second() {
    let mut cluster = cluster(1);
    let region_id = cluster.region_of(b"a");
    written(cluster.call(
        region_id,
        write(&[("a", Some("1"), 1), ("b", Some("2"), 2)]),
    ));
    cluster.run(Duration::from_millis(1900));
    assert_eq!(cluster.get("a"), None);
    cluster.run(Duration::from_millis(200));
    assert_eq!(
        cluster.get("b").as_deref(),
        Some("2"),
        "expired by the wall clock alone"
    );
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.get("b"), None);
    assert_eq!(cluster.nodes[&1].core.metrics().clock_proposals.get(), 2);
}

#[test]
fn remaining_ttl_is_reported_in_seconds() {
    let mut cluster = cluster(1);
    let region_id = cluster.region_of(b"a");
    written(cluster.call(
        region_id,
        write(&[("a", Some("1"), 10), ("b", Some("2"), 0)]),
    ));
    let ttl = |cluster: &mut Cluster, key: &str| {
        let read = ReadCommand::Ttl {
            space: RawSpace::RawV1,
            key: bytes(key),
        };
        match cluster.call(region_id, RequestBody::Read(read)) {
            Ok(RegionResponse::Ttl(seconds)) => seconds,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(ttl(&mut cluster, "a"), Some(10));
    cluster.run(Duration::from_secs(4));
    assert_eq!(ttl(&mut cluster, "a"), Some(6));
    assert_eq!(ttl(&mut cluster, "b"), Some(0));
    assert_eq!(ttl(&mut cluster, "c"), None);
}

/// A read finds an expired value, so the leader would normally propose an entry that advances the
/// region clock. However, an append from a newer leader arrives in the same batch as the read. The
/// deposed leader cannot propose, so it serves the read at the current region clock.
#[test]
fn read_of_an_expiring_value_survives_a_simultaneous_leader_change() {
    use strata_proto::eraftpb::{Entry, Message, MessageType};
    // Only under a lease can a read reach the shard in the step in which it arrives.
    let options = StoreOptions {
        lease_reads: true,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let region_id = cluster.region_of(b"a");
    written(cluster.call(region_id, write(&[("a", Some("1"), 1)])));
    cluster.run(Duration::from_secs(2));
    let leader = cluster.leader(region_id).unwrap();
    let entry = cluster.nodes[&leader]
        .core
        .local_regions()
        .entry(region_id)
        .unwrap();
    let (numbers, own) = (entry.view.numbers(), entry.peer);
    let other = *entry
        .region
        .peers
        .iter()
        .find(|peer| peer.id != own.id)
        .unwrap();
    let append = Message {
        msg_type: MessageType::MsgAppend.into(),
        from: other.id,
        to: own.id,
        term: numbers.term + 1,
        index: numbers.last,
        log_term: numbers.term,
        commit: numbers.last,
        entries: vec![Entry {
            term: numbers.term + 1,
            index: numbers.last + 1,
            ..Entry::default()
        }],
        ..Message::default()
    };
    let message = RaftMessage {
        region_id,
        from_peer: Some(other),
        to_peer: Some(own),
        message: Some(append),
        ..RaftMessage::default()
    };
    let (sender, receiver) = std::sync::mpsc::channel();
    let request = Request {
        header: cluster.header(region_id),
        body: get("a"),
    };
    let reply = Reply::new(move |result| drop(sender.send(result)));
    cluster.events(
        leader,
        vec![
            StoreEvent::Request { request, reply },
            StoreEvent::Message(message),
        ],
    );
    match cluster.wait(&receiver) {
        Ok(RegionResponse::Value(Some(value))) => assert_eq!(text(&value), "1"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn idle_region_with_expired_data_advances_its_clock_once() {
    use strata_storage::{EngineRange, ExpiredRange, keys, read_durable_apply_state};
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    written(cluster.call(region_id, write(&[("a", Some("1"), 1)])));
    let leader = cluster.leader(region_id).unwrap();
    let follower = leader % 3 + 1;
    let expired_at_ms = clock_of(&cluster, leader, region_id) + 1000;
    cluster.run(Duration::from_secs(2));
    // Runs one round of the clock publisher. Returns the regions whose clock must be advanced, and
    // a flag. The flag is true if the durable region clock has reached the expiry time.
    let round = |cluster: &Cluster, id: u64, is_due| {
        let (start, end) = keys::data_range(b"a", b"b");
        let range = EngineRange { start, end };
        let expired = [ExpiredRange {
            range,
            expired_at_ms,
            is_due,
        }];
        let (kv, core) = (&cluster.nodes[&id].engines.kv, &cluster.nodes[&id].core);
        let lagging = strata_raftstore::ClockPublisher::default().publish(
            kv,
            core.local_regions().load(),
            &expired,
        );
        let state = read_durable_apply_state(kv, region_id).unwrap().unwrap();
        (
            Vec::from_iter(lagging.unwrap()),
            state.region_clock_ms >= expired_at_ms,
        )
    };
    assert_eq!(round(&cluster, leader, true), (vec![region_id], false));
    assert_eq!(round(&cluster, follower, true), (vec![], false));
    for id in [follower, leader] {
        cluster.event(id, StoreEvent::Notice(Notice::AdvanceClock { region_id }));
        cluster.run(Duration::from_millis(300));
        let proposals = cluster.nodes[&id].core.metrics().clock_proposals.get();
        assert_eq!(proposals, u64::from(id == leader));
    }
    for id in 1..=3 {
        assert_eq!(
            round(&cluster, id, false),
            (vec![], false),
            "not worth a flush"
        );
        assert_eq!(round(&cluster, id, true), (vec![], true));
    }
}
