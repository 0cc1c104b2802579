//! Splits on complete stores: what clients see, what each replica stores, and recovery from power
//! cuts.

use std::ops::Range;
use std::time::Duration;

use crate::common::*;
use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::{
    AppendCommand, DataCommand, OpenSessionCommand, RawSpace, SessionOperation, data_command::Body,
};
use strata_raftstore::{
    ClusterLevel, CommandOutcome, Error, InvalidRequest, KNOWN_LEVEL, Notice, RegionResponse,
    RequestBody, SplitError, StoreEvent, StoreOptions,
};
use strata_storage::{
    Engine, Engines, MemEngine, read_apply_state, read_raft_state, read_region_state,
};

const IDS: Range<u64> = 5_000_000..5_000_100;

fn options() -> StoreOptions {
    StoreOptions {
        cluster_level: ClusterLevel::new(KNOWN_LEVEL),
        ..StoreOptions::default()
    }
}

fn cluster_with(stores: u64, options: StoreOptions) -> Cluster {
    let mut cluster = Cluster::new(stores, options);
    cluster.elect_all();
    cluster
}

fn at(keys: &[&str], ids: Range<u64>) -> RequestBody {
    RequestBody::Split {
        keys: keys.iter().map(|key| bytes(key)).collect(),
        ids,
        keep_until_ms: 0,
    }
}

/// Splits the region of the first key, and updates the region list that test clients use.
fn split(cluster: &mut Cluster, keys: &[&str]) -> Vec<Region> {
    let region_id = cluster.region_of(keys[0].as_bytes());
    let parts = match cluster.call(region_id, at(keys, IDS)) {
        Ok(RegionResponse::Regions(parts)) => parts,
        other => panic!("not split: {other:?}"),
    };
    cluster.regions.retain(|region| region.id != region_id);
    cluster.regions.extend(parts.clone());
    parts
}

fn regions_on(cluster: &Cluster, store: u64, parts: &[Region]) -> Vec<Option<Region>> {
    let local_regions = cluster.nodes[&store].core.local_regions().load();
    let region = |part: &Region| {
        local_regions
            .get(part.id)
            .map(|entry| (*entry.region).clone())
    };
    parts.iter().map(region).collect()
}

fn wait_for_parts(cluster: &mut Cluster, parts: &[Region]) {
    let expected: Vec<_> = parts.iter().cloned().map(Some).collect();
    cluster.until("every store has all parts", |cluster| {
        let mut stores = cluster.nodes.keys();
        stores.all(|store| regions_on(cluster, *store, parts) == expected)
    });
}

#[test]
fn all_keys_are_still_served_after_a_split() {
    let mut cluster = cluster_with(3, options());
    for key in ["a", "d", "g", "k"] {
        written(cluster.put(key, key));
    }
    let old = cluster.region_of(b"d");
    let leader = cluster.leader(old).unwrap();
    let header = cluster.header(old);
    let parts = split(&mut cluster, &["d", "g"]);
    let ids: Vec<u64> = parts.iter().map(|part| part.id).collect();
    assert_eq!(ids, [IDS.start, IDS.start + 4, old]);
    wait_for_parts(&mut cluster, &parts);
    for part in &parts {
        assert_eq!(
            cluster.leader(part.id),
            Some(leader),
            "where the old one was led"
        );
    }
    for key in ["a", "d", "g", "k"] {
        assert_eq!(cluster.get(key).as_deref(), Some(key));
        written(cluster.put(key, "new"));
        assert_eq!(cluster.get(key).as_deref(), Some("new"));
    }
    // A request with the old epoch gets an error that lists all regions that resulted from the
    // split.
    let mut header = header;
    header.epoch = parts[2].region_epoch.map(|mut epoch| {
        epoch.version -= 2;
        epoch
    });
    let response = cluster.send_with(leader, header, get("a"));
    let Err(Error::EpochNotMatch { region_id, current }) = cluster.wait(&response) else {
        panic!("served in a region that has changed");
    };
    assert_eq!(region_id, old);
    assert_eq!(current, [&parts[2..], &parts[..2]].concat());
    // All parts are reported to the scheduler together.
    let reported: Vec<u64> = cluster
        .reports
        .iter()
        .filter_map(|report| report.region.as_ref())
        .filter(|region| parts.contains(region))
        .map(|region| region.id)
        .collect();
    assert_eq!(reported[..3], [old, ids[0], ids[1]]);
}

#[test]
fn bad_input_invalid_split_requests_are_refused() {
    let mut cluster = cluster_with(1, options());
    let region_id = cluster.region_of(b"d");
    let before = cluster.nodes[&1].core.local_regions().load();
    let end_key = before.get(region_id).unwrap().region.end_key.clone();
    let mut failure = |region_id, body: RequestBody| match refused(cluster.call(region_id, body)) {
        Error::Invalid(InvalidRequest::Split { cause, .. }) => cause,
        other => panic!("{other:?}"),
    };
    let plain = SplitError::NotEncoded {
        key: bytes("r\0row"),
    };
    assert_eq!(failure(region_id, at(&["r\0row"], IDS)), plain);
    for key in [Bytes::new(), end_key, bytes("z")] {
        let body = RequestBody::Split {
            keys: vec![key.clone()],
            ids: IDS,
            keep_until_ms: 0,
        };
        assert_eq!(failure(region_id, body), SplitError::NotInside { key });
    }
    let twice = SplitError::NotAscending { key: bytes("d") };
    assert_eq!(failure(region_id, at(&["d", "d"], IDS)), twice);
    assert_eq!(failure(region_id, at(&[], IDS)), SplitError::NoKey);
    let thousand: Vec<String> = (0..1000).map(|n| format!("d{n:04}")).collect();
    let thousand: Vec<&str> = thousand.iter().map(String::as_str).collect();
    let too_many = SplitError::TooMany {
        keys: 1000,
        limit: 16,
    };
    assert_eq!(failure(region_id, at(&thousand, 1..9000)), too_many);
    assert_eq!(failure(1, at(&["d"], IDS)), SplitError::SystemRegion);
    assert_eq!(failure(region_id, at(&["d"], 5..6)), SplitError::Ids);
    let long = "k".repeat(100_000);
    let error = refused(cluster.call(region_id, at(&[&long], IDS)));
    assert!(
        matches!(error, Error::Invalid(InvalidRequest::KeyTooLarge { .. })),
        "{error:?}"
    );
    let gone = cluster.send(1, 777, at(&["d"], IDS));
    assert_eq!(
        refused(cluster.wait(&gone)),
        Error::RegionNotFound { region_id: 777 }
    );
    let mut header = cluster.header(region_id);
    header.epoch = Some(Default::default());
    let stale = cluster.send_with(1, header, at(&["d"], IDS));
    let stale = refused(cluster.wait(&stale));
    assert!(matches!(stale, Error::EpochNotMatch { .. }), "{stale:?}");
    let after = cluster.nodes[&1].core.local_regions().load();
    assert_eq!(after.generation, before.generation);
}

/// Writes that arrive after the split request wait for the split. Each is then either executed, or
/// refused without effect. No write is lost, and no region executes a write to a key that it no
/// longer owns.
#[test]
fn writes_wait_while_their_region_is_split() {
    let mut cluster = cluster_with(3, options());
    let region_id = cluster.region_of(b"d");
    let leader = cluster.leader(region_id).unwrap();
    cluster.nodes.get_mut(&leader).unwrap().apply_works = false;
    let splits = cluster.send(leader, region_id, at(&["d"], IDS));
    let right = cluster.send(leader, region_id, write(&[("k", Some("1"), 0)]));
    let left = cluster.send(leader, region_id, write(&[("a", Some("1"), 0)]));
    cluster.tick();
    assert!(right.try_recv().is_err() && left.try_recv().is_err());
    cluster.release_apply(leader);
    assert!(matches!(
        cluster.wait(&splits),
        Ok(RegionResponse::Regions(_))
    ));
    assert_eq!(written(cluster.wait(&right)), [CommandOutcome::Done]);
    let error = refused(cluster.wait(&left));
    assert!(matches!(error, Error::KeyNotInRegion { .. }), "{error:?}");
    assert_eq!(cluster.stored(leader, "a"), None);
}

/// Restarts a store after a power cut. The data engine keeps its unsynced writes only if
/// `kv_is_flushed` is set.
fn restart(cluster: &mut Cluster, id: u64, kv_is_flushed: bool) {
    let node = cluster.nodes.remove(&id).unwrap();
    let kept = if kv_is_flushed { usize::MAX } else { 0 };
    let engines = Engines::new(
        node.engines.kv.crash_keeping(kept),
        node.engines.raft.crash_keeping(0),
    );
    cluster.start(id, engines);
}

fn state_on(engines: &Engines<MemEngine>, region_id: u64) -> Option<PeerState> {
    let state = read_region_state(&engines.kv, region_id).unwrap();
    state.map(|state| state.state())
}

/// The leader loses power after it has synced the split entry, but before the entry is known to be
/// committed.
#[test]
fn crash_rule_next_leader_decides_the_outcome_of_an_uncommitted_split() {
    for reaches_another in [false, true] {
        let mut cluster = cluster_with(3, options());
        let region_id = cluster.region_of(b"d");
        let leader = cluster.leader(region_id).unwrap();
        let mut others = (1..=3).filter(|id| *id != leader);
        let (follower, other) = (others.next().unwrap(), others.next().unwrap());
        cluster.no_entries_to.insert(other);
        if reaches_another {
            // The follower receives the entry, but its acknowledgement arrives too late.
            cluster.nodes.get_mut(&follower).unwrap().disk_works = false;
        } else {
            cluster.cut.insert(leader);
        }
        let response = cluster.send(leader, region_id, at(&["d"], IDS));
        let last = |cluster: &Cluster, id: u64| {
            let state = read_raft_state(&cluster.nodes[&id].engines.raft, region_id);
            state.unwrap().unwrap().last_index
        };
        assert!(
            last(&cluster, leader) > last(&cluster, other),
            "the entry is not written"
        );
        cluster.cut.insert(leader);
        cluster.release_disk(follower);
        assert!(response.try_recv().is_err(), "the outcome is not known yet");
        cluster.no_entries_to.clear();
        let engines = cluster.power_cut(leader);
        cluster.until("another store leads", |cluster| {
            cluster.leader(region_id).is_some()
        });
        cluster.start(leader, engines);
        cluster.cut.clear();
        cluster.run(Duration::from_secs(3));
        for id in 1..=3 {
            let local_regions = cluster.nodes[&id].core.local_regions().load();
            let old = &local_regions.get(region_id).unwrap().region;
            let new = local_regions.get(IDS.start).map(|entry| &entry.region);
            assert_eq!(new.is_some(), reaches_another, "store {id}");
            assert_eq!(&old.start_key[..] == b"d", reaches_another, "store {id}");
            assert!(
                new.is_none_or(|new| new.end_key == old.start_key),
                "store {id}"
            );
        }
    }
}

/// The commit index is synced before the split is applied, so even an isolated store reapplies the
/// split after a power cut.
#[test]
fn crash_rule_lost_split_is_reapplied_from_the_local_log() {
    let mut cluster = cluster_with(3, options());
    written(cluster.put("a", "1"));
    for id in 1..=3 {
        cluster.nodes[&id].engines.kv.make_durable().unwrap();
    }
    let parts = split(&mut cluster, &["d"]);
    wait_for_parts(&mut cluster, &parts);
    let new = parts[0].id;
    written(cluster.put("a", "2"));
    cluster.run(Duration::from_secs(1));
    let follower = (1..=3).find(|id| cluster.leader(new) != Some(*id)).unwrap();
    let last = read_raft_state(&cluster.nodes[&follower].engines.raft, new);
    let last = last.unwrap().unwrap();
    assert!(last.last_index > 6, "the new peer has entries: {last:?}");
    cluster.cut.insert(follower);
    restart(&mut cluster, follower, false);
    let engines = cluster.nodes[&follower].engines.clone();
    assert_eq!(
        state_on(&engines, new),
        None,
        "the split is not on the disk"
    );
    cluster.until("the split is applied again", |cluster| {
        regions_on(cluster, follower, &parts)
            .iter()
            .all(Option::is_some)
    });
    let kept = read_raft_state(&engines.raft, new).unwrap().unwrap();
    assert!(
        kept.last_index >= last.last_index
            && kept.hard_state.unwrap().term >= last.hard_state.unwrap().term,
        "log and vote are kept: {kept:?}"
    );
    cluster.cut.clear();
    written(cluster.put("a", "3"));
    cluster.until("the new region replicates again", |cluster| {
        cluster.stored(follower, "a").as_deref() == Some("3")
    });
}

/// Power is cut after the split is flushed to the data engine, but before the new peer has written
/// its Raft state. The peer then starts from the initial state, like a peer of a newly bootstrapped
/// region.
#[test]
fn crash_rule_new_region_starts_even_if_its_raft_state_was_lost() {
    let mut cluster = cluster_with(1, options());
    let region_id = cluster.region_of(b"d");
    // The new peer's vote for itself does not reach the disk.
    let node = cluster.nodes.get_mut(&1).unwrap();
    node.data_works = false;
    let response = cluster.send(1, region_id, at(&["d"], IDS));
    cluster.tick();
    cluster.nodes.get_mut(&1).unwrap().disk_works = false;
    cluster.release_data(1);
    assert!(response.try_recv().is_ok());
    cluster.nodes[&1].engines.kv.make_durable().unwrap();
    let engines = cluster.power_cut(1);
    let new = IDS.start;
    assert_eq!(state_on(&engines, new), Some(PeerState::Normal));
    assert_eq!(read_raft_state(&engines.raft, new).unwrap(), None);
    cluster.start(1, engines);
    cluster.until("the new region is led", |cluster| {
        cluster.leader(new) == Some(1)
    });
    written(cluster.call(new, write(&[("a", Some("1"), 0)])));
}

/// The parent region's split entry is deleted from the log only after the split is durable in the
/// data engine.
#[test]
fn crash_rule_split_is_durable_before_its_log_is_deleted() {
    let mut cluster = cluster_with(
        1,
        StoreOptions {
            log_gc_count_limit: 3,
            log_gc_threshold: 3,
            log_gc_tick_interval: Duration::from_millis(100),
            ..options()
        },
    );
    written(cluster.put("a", "1"));
    let parts = split(&mut cluster, &["d"]);
    let old = parts[1].id;
    for n in 0..20 {
        written(cluster.put("k", &n.to_string()));
    }
    cluster.until("the log is compacted past the split", |cluster| {
        let engines = &cluster.nodes[&1].engines;
        let durable = read_apply_state(&engines.kv.durable(), old).unwrap();
        durable.is_some_and(|state| state.truncated_index > 10)
    });
    restart(&mut cluster, 1, false);
    cluster.elect_all();
    assert_eq!(
        regions_on(&cluster, 1, &parts),
        [Some(parts[0].clone()), Some(parts[1].clone())]
    );
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    assert_eq!(cluster.get("k").as_deref(), Some("19"));
}

/// Like `options`, but with logs so short that lagging followers soon need snapshots.
fn short_logs() -> StoreOptions {
    StoreOptions {
        log_gc_count_limit: 5,
        log_gc_threshold: 5,
        log_gc_tick_interval: Duration::from_millis(100),
        ..options()
    }
}

/// A snapshot that was generated before a split arrives after the split. The snapshot must not
/// overwrite keys that the split has moved to another region.
#[test]
fn follower_converges_after_a_late_snapshot_from_before_a_split() {
    let mut cluster = cluster_with(3, short_logs());
    let region_id = cluster.region_of(b"d");
    let leader = cluster.leader(region_id).unwrap();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    cluster.cut.insert(away);
    cluster.run(Duration::from_secs(3));
    let write = |cluster: &mut Cluster, value: &str| {
        for _ in 0..20 {
            written(cluster.put("a", value));
            written(cluster.put("k", value));
        }
    };
    write(&mut cluster, "before");
    cluster.run(Duration::from_secs(1));
    cluster.deliver_snapshots = false;
    cluster.cut.clear();
    cluster.until("a snapshot to be sent", |cluster| {
        !cluster.undelivered_snapshots.is_empty()
    });
    let (from, to, late) = cluster.undelivered_snapshots.remove(0);
    assert_eq!((late.region_id, to), (region_id, away));
    assert!(cluster.copy_snapshot(from, to, &late));
    let parts = split(&mut cluster, &["d"]);
    write(&mut cluster, "after");
    cluster.event(away, StoreEvent::Message(late));
    cluster.run(Duration::from_secs(1));
    cluster.deliver_snapshots = true;
    // Report the first transfer as failed, as the sender would after its timeout.
    let to_peer_id = parts[1]
        .peers
        .iter()
        .find(|peer| peer.store_id == away)
        .unwrap()
        .id;
    cluster.event(
        from,
        StoreEvent::Notice(Notice::SnapshotSent {
            region_id,
            to_peer_id,
            ok: false,
        }),
    );
    wait_for_parts(&mut cluster, &parts);
    cluster.until("both parts have caught up", |cluster| {
        ["a", "k"].map(|key| cluster.stored(away, key))
            == [Some("after".into()), Some("after".into())]
    });
}

/// A follower that was partitioned during the split receives a snapshot of each resulting region.
#[test]
fn follower_that_missed_a_split_catches_up_from_snapshots() {
    let mut cluster = cluster_with(3, short_logs());
    written(cluster.put("a", "1"));
    let region_id = cluster.region_of(b"d");
    let leader = cluster.leader(region_id).unwrap();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    cluster.cut.insert(away);
    // Wait until the leader considers the follower down, so that it does not retain log entries for
    // the follower.
    cluster.run(Duration::from_secs(3));
    let parts = split(&mut cluster, &["d"]);
    for n in 0..20 {
        written(cluster.put("a", &n.to_string()));
        written(cluster.put("k", &n.to_string()));
    }
    cluster.run(Duration::from_secs(1));
    cluster.cut.clear();
    wait_for_parts(&mut cluster, &parts);
    cluster.until("both parts have caught up", |cluster| {
        ["a", "k"].map(|key| cluster.stored(away, key)) == [Some("19".into()), Some("19".into())]
    });
}

fn append(session: &Bytes, sequence: u64, key: &str) -> RequestBody {
    RequestBody::Write(vec![DataCommand {
        session: Some(SessionOperation {
            session_id: session.clone(),
            sequence,
            ..SessionOperation::default()
        }),
        body: Some(Body::Append(AppendCommand {
            space: RawSpace::RawV1.into(),
            key: bytes(key),
            value: bytes("x"),
            max_value_bytes: 0,
        })),
    }])
}

/// An operation whose response was lost is retried after the split, in the region that now owns its
/// key. It is not executed again.
#[test]
fn sessions_stay_valid_in_both_regions_after_a_split() {
    let mut cluster = cluster_with(3, options());
    let old = cluster.region_of(b"d");
    let open = command(Body::OpenSession(OpenSessionCommand::default()));
    let open = |cluster: &mut Cluster| {
        let opened = written(cluster.call(old, RequestBody::Write(vec![open.clone()])));
        match &opened[..] {
            [CommandOutcome::SessionOpened(id)] => id.clone(),
            other => panic!("{other:?}"),
        }
    };
    let (one, other) = (open(&mut cluster), open(&mut cluster));
    written(cluster.call(old, append(&one, 1, "a")));
    written(cluster.call(old, append(&other, 1, "k")));
    let parts = split(&mut cluster, &["d"]);
    for (part, session, key) in [(&parts[0], &one, "a"), (&parts[1], &other, "k")] {
        let again = written(cluster.call(part.id, append(session, 1, key)));
        assert_eq!(again, [CommandOutcome::Done]);
        assert_eq!(cluster.get(key).as_deref(), Some("x"), "executed once");
    }
}

/// A growing region requests splits until every part is small enough.
#[test]
fn growing_region_is_split_until_every_part_is_small_enough() {
    let limit = 10_000;
    let mut cluster = cluster_with(
        3,
        StoreOptions {
            region_split_bytes: limit,
            ..options()
        },
    );
    let mut ids = IDS;
    for n in 0..300 {
        written(cluster.put(&format!("user{n:04}"), &"v".repeat(100)));
        cluster.tick();
        for split in std::mem::take(&mut cluster.splits) {
            let count = split.keys.len() as u64 * 4;
            let header = cluster.header(split.region_id);
            let header = strata_raftstore::RequestHeader {
                epoch: split.epoch,
                ..header
            };
            let body = RequestBody::Split {
                keys: split.keys,
                ids: ids.start..ids.start + count,
                keep_until_ms: 0,
            };
            ids.start += count;
            let leader = cluster.leader(split.region_id).unwrap();
            let response = cluster.send_with(leader, header, body);
            let Ok(RegionResponse::Regions(parts)) = cluster.wait(&response) else {
                panic!("not split");
            };
            cluster
                .regions
                .retain(|region| region.id != split.region_id);
            cluster.regions.extend(parts);
            cluster.elect_all();
        }
    }
    assert!(
        cluster.regions.len() > 9,
        "{} regions",
        cluster.regions.len()
    );
    let kv = &cluster.nodes[&1].engines.kv;
    for region in cluster.regions.iter().filter(|region| region.id != 1) {
        let (start, end) = strata_storage::keys::data_range(&region.start_key, &region.end_key);
        let bytes = kv
            .approximate_bytes(strata_storage::Cf::Raw, &start, &end)
            .unwrap();
        assert!(bytes < limit * 3 / 2, "region {}: {bytes} bytes", region.id);
    }
    assert_eq!(cluster.get("user0007").map(|value| value.len()), Some(100));
}
