//! Snapshot installation: its effect on reads, and recovery from a crash in each phase.

use super::*;

/// No read sees data that a snapshot is replacing. This holds for reads that arrive during the
/// installation, and for reads that were already in flight.
#[test]
fn reads_are_refused_while_a_snapshot_is_being_installed() {
    let (mut cluster, region, away) = one_away();
    cluster.nodes.get_mut(&away).unwrap().jobs_work = false;
    // Record the data epoch, as a read does when it is admitted. The installation must change this
    // epoch, so that reads admitted before the installation can be refused.
    let before = cluster.nodes[&away]
        .core
        .local_regions()
        .entry(region)
        .unwrap();
    let epoch = before.view.data_epoch();
    cluster.cut.remove(&away);
    cluster.until("the install begins", |cluster| {
        local_state(cluster, away, region) == PeerState::Applying
    });
    let view = cluster.nodes[&away]
        .core
        .local_regions()
        .entry(region)
        .unwrap();
    assert_ne!(view.view.data_epoch(), epoch, "a late read can be detected");
    let mut header = cluster.header(region);
    header.replica_read = true;
    let response = cluster.send_with(away, header.clone(), get("b"));
    let refused = cluster.wait(&response).unwrap_err();
    assert!(matches!(refused, Error::NotLeader { .. }), "{refused}");

    cluster.release_jobs(away);
    cluster.until("the install ends", |cluster| {
        local_state(cluster, away, region) == PeerState::Normal
    });
    let header = strata_raftstore::RequestHeader {
        deadline: cluster.now + 2 * SECOND,
        ..header
    };
    let response = cluster.send_with(away, header, get("b"));
    let value = cluster.wait(&response).unwrap();
    assert!(matches!(value, RegionResponse::Value(Some(value)) if value == "29"));
    assert_eq!(cluster.stored(away, "b9"), None);
}

/// A read is admitted, and then a snapshot installation starts before the read is served. The read
/// must be refused, because it could otherwise see the range that the installation has cleared.
#[test]
fn read_in_flight_is_refused_when_a_snapshot_install_begins() {
    let (mut cluster, region, away) = one_away();
    cluster.cut.remove(&away);
    cluster.until("the follower has caught up", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("29")
    });
    let mut header = cluster.header(region);
    header.replica_read = true;
    let (sender, receiver) = std::sync::mpsc::channel();
    let reply = strata_raftstore::Reply::new(move |result| drop(sender.send(result)));
    let request = strata_raftstore::Request {
        header,
        body: get("b"),
    };
    let now = cluster.clock(away);
    let node = cluster.nodes.get_mut(&away).unwrap();
    let (token, effects) = node.core.execute(now, request, reply);
    token.detach();
    // Deliver the messages of the ReadIndex round manually.
    let mut pending: Vec<(u64, StoreEffect)> = effects.into_iter().map(|e| (away, e)).collect();
    let mut task = None;
    while let Some((id, effect)) = pending.pop() {
        match effect {
            StoreEffect::Read(read) => task = Some(read),
            StoreEffect::Send {
                to_store_id,
                messages,
            } => {
                for message in messages {
                    let now = cluster.clock(to_store_id);
                    let core = &mut cluster.nodes.get_mut(&to_store_id).unwrap().core;
                    let more = core.handle(now, StoreEvent::Message(message));
                    pending.extend(more.into_iter().map(|e| (to_store_id, e)));
                }
            }
            other => cluster.run_effect(id, other),
        }
    }
    let task = task.expect("the round confirmed the read");
    assert_eq!(task.data_epoch, task.view.data_epoch());
    let stale = strata_raftstore::ReadTask {
        data_epoch: task.data_epoch.wrapping_sub(1),
        ..task
    };
    cluster.event(away, StoreEvent::Serve(stale));
    let refused = receiver.try_recv().unwrap().unwrap_err();
    assert!(
        matches!(refused, Error::NotLeader { leader: None, .. }),
        "{refused}"
    );
}

/// A follower sends a ReadIndex request, and the response arrives while it installs a snapshot.
/// The follower has long since applied the index in that response, but the read must still wait
/// until the installation is complete.
#[test]
fn follower_read_waits_for_a_snapshot_install_to_finish() {
    let mut cluster = Cluster::new(3, short_logs());
    cluster.elect_all();
    let region = cluster.region_of(b"b");
    cluster.put("b", "old").unwrap();
    // Wait until the new leader no longer retains its log for lagging followers.
    cluster.run(11 * SECOND);
    let leader = cluster.leader(region).unwrap();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    let third = (1..=3).find(|id| *id != leader && *id != away).unwrap();

    // The follower sends its ReadIndex request, and the test holds back the leader's response.
    let mut header = cluster.header(region);
    header.replica_read = true;
    let (sender, receiver) = std::sync::mpsc::channel();
    let reply = strata_raftstore::Reply::new(move |result| drop(sender.send(result)));
    let request = strata_raftstore::Request {
        header,
        body: get("b"),
    };
    let now = cluster.clock(away);
    let node = cluster.nodes.get_mut(&away).unwrap();
    let (token, effects) = node.core.execute(now, request, reply);
    token.detach();
    let mut pending: Vec<(u64, StoreEffect)> = effects.into_iter().map(|e| (away, e)).collect();
    let mut held = None;
    while let Some((id, effect)) = pending.pop() {
        let StoreEffect::Send {
            to_store_id,
            messages,
        } = effect
        else {
            cluster.run_effect(id, effect);
            continue;
        };
        for message in messages {
            let inner = message.message.as_ref().unwrap();
            if inner.msg_type() == MessageType::MsgReadIndexResp {
                held = Some(message);
                continue;
            }
            let now = cluster.clock(to_store_id);
            let core = &mut cluster.nodes.get_mut(&to_store_id).unwrap().core;
            let more = core.handle(now, StoreEvent::Message(message));
            pending.extend(more.into_iter().map(|e| (to_store_id, e)));
        }
    }
    let held = held.expect("the leader has responded");

    // The leader's log grows while the follower receives no entries. The follower is not ticked, so
    // it does not repeat its ReadIndex request.
    cluster.no_entries_to.insert(away);
    for number in 0..30 {
        cluster.put("b", &number.to_string()).unwrap();
    }
    cluster.nodes.get_mut(&away).unwrap().jobs_work = false;
    for _ in 0..30 {
        cluster.now += common::TICK;
        cluster.event(leader, StoreEvent::Tick);
        cluster.event(third, StoreEvent::Tick);
        if local_state(&cluster, away, region) == PeerState::Applying {
            break;
        }
    }
    assert_eq!(local_state(&cluster, away, region), PeerState::Applying);
    cluster.event(away, StoreEvent::Message(held));
    let early = receiver.try_recv();
    assert!(early.is_err(), "read a partly installed range: {early:?}");
    cluster.release_jobs(away);
    let value = cluster.wait(&receiver).unwrap();
    assert!(
        matches!(&value, RegionResponse::Value(Some(value)) if value == "29"),
        "{value:?}"
    );
}

/// Rule `install-repeated`, tested on complete stores: power is cut after each write of an
/// installation, losing unsynced data, and the store recovers fully.
#[test]
fn crash_rule_snapshot_install_recovers_from_every_phase() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Phase {
        KvBatch,
        RaftBatch,
        Install,
        Installed,
    }
    for phase in [
        Phase::KvBatch,
        Phase::RaftBatch,
        Phase::Install,
        Phase::Installed,
    ] {
        let (mut cluster, region, away) = one_away();
        let node = cluster.nodes.get_mut(&away).unwrap();
        match phase {
            Phase::KvBatch => node.disk_works = false,
            Phase::RaftBatch | Phase::Install => node.jobs_work = false,
            Phase::Installed => {}
        }
        cluster.cut.remove(&away);
        cluster.until("the phase is reached", |cluster| {
            let reached = local_state(cluster, away, region);
            let applied = read_apply_state(&cluster.nodes[&away].engines.kv, region);
            match phase {
                Phase::Installed => {
                    reached == PeerState::Normal && applied.unwrap().unwrap().truncated_index > 30
                }
                _ => reached == PeerState::Applying,
            }
        });
        let raft = &cluster.nodes[&away].engines.raft;
        let last = read_raft_state(raft, region).unwrap().unwrap().last_index;
        assert_eq!(
            phase == Phase::KvBatch,
            last < 30,
            "{phase:?}: the log ends at {last}"
        );
        let node = cluster.nodes.remove(&away).unwrap();
        let engines: Engines<MemEngine> = Engines::new(
            node.engines.kv.crash_keeping(0),
            node.engines.raft.crash_keeping(0),
        );
        cluster.start_with(away, engines, node.files.crash_hard());
        cluster.put("b", "after").unwrap();
        cluster.until("the store has recovered", |cluster| {
            cluster.stored(away, "b").as_deref() == Some("after")
                && local_state(cluster, away, region) == PeerState::Normal
        });
        assert_eq!(cluster.stored(away, "b9"), None, "{phase:?}");
    }
}

/// Regression test for a bug in other implementations: "unexpected raft log index: lastIndex 9 <
/// appliedIndex 26" after a restart. A snapshot empties the log. After more appends and a crash
/// that loses unsynced writes, the last index must not be below the applied index.
#[test]
fn last_index_is_not_below_applied_index_after_restart() {
    let (mut cluster, region, away) = one_away();
    cluster.cut.remove(&away);
    cluster.until("the snapshot is installed", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("29")
    });
    for number in 0..5 {
        cluster.put("b", &format!("more {number}")).unwrap();
    }
    cluster.run(SECOND);
    for keep in [0, usize::MAX] {
        let node = cluster.nodes.remove(&away).unwrap();
        let engines = Engines::new(
            node.engines.kv.crash_keeping(keep),
            node.engines.raft.crash_keeping(0),
        );
        let applied = read_apply_state(&engines.kv, region).unwrap().unwrap();
        let log = read_raft_state(&engines.raft, region).unwrap().unwrap();
        assert!(
            log.last_index >= applied.applied_index,
            "last {} applied {}",
            log.last_index,
            applied.applied_index
        );
        cluster.start_with(away, engines, node.files.crash_hard());
        cluster.until("the follower has caught up", |cluster| {
            cluster.stored(away, "b").as_deref() == Some("more 4")
        });
    }
}
