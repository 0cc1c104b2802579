//! Tests of the requests that transactions use: `Snapshot` returns a read view of a region, and
//! `Changes` replicates the writes that were computed from that view.

use std::sync::mpsc::Receiver;

use strata_proto::stratapb::{ChangedFamily, EngineChange};
use strata_raftstore::{Changes, RegionSnapshot, family_cf};
use strata_storage::keys::{data_key, mvcc_key};
use strata_storage::{Cf, ReadView};

use super::*;

/// Starts three stores and takes a snapshot of the region that holds the test keys.
fn start(options: StoreOptions) -> (Cluster, RegionSnapshot) {
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let snapshot = take_snapshot(&mut cluster);
    (cluster, snapshot)
}

const SNAPSHOT: RequestBody = RequestBody::Snapshot {
    is_tentative: false,
};

fn take_snapshot(cluster: &mut Cluster) -> RegionSnapshot {
    snapshot_in(cluster.call(cluster.region_of(b"a"), SNAPSHOT))
}

fn snapshot_in(outcome: Outcome) -> RegionSnapshot {
    match outcome {
        Ok(RegionResponse::Snapshot(snapshot)) => snapshot,
        other => panic!("no snapshot: {other:?}"),
    }
}

fn put(key: &str) -> EngineChange {
    EngineChange {
        family: ChangedFamily::Lock.into(),
        key: mvcc_key(key.as_bytes(), None).into(),
        value: Some(bytes("v")),
        end_key: Bytes::new(),
    }
}

fn holds(view: &dyn ReadView, key: &str) -> bool {
    view.get(Cf::Lock, &put(key).key).unwrap().is_some()
}

fn send(
    cluster: &mut Cluster,
    store: u64,
    from: &RegionSnapshot,
    changes: Vec<EngineChange>,
    needs_space: bool,
) -> Receiver<Outcome> {
    let header = RequestHeader {
        epoch: from.region.region_epoch,
        ..cluster.header(from.region.id)
    };
    let changes = Changes::new(from.term, changes, needs_space);
    cluster.send_with(store, header, RequestBody::Changes(Box::new(changes)))
}

fn replicate(cluster: &mut Cluster, from: &RegionSnapshot, changes: Vec<EngineChange>) -> Outcome {
    let leader = cluster.leader(from.region.id).unwrap();
    let response = send(cluster, leader, from, changes, true);
    cluster.wait(&response)
}

fn transfer(cluster: &mut Cluster, region_id: u64, to_store_id: u64) {
    cluster
        .call(region_id, RequestBody::TransferLeader { to_store_id })
        .unwrap();
}

#[test]
fn changes_are_applied_on_every_replica() {
    let (mut cluster, before) = start(StoreOptions::default());
    let families = [
        ChangedFamily::Default,
        ChangedFamily::Lock,
        ChangedFamily::Write,
        ChangedFamily::Default2,
        ChangedFamily::Lock2,
        ChangedFamily::Write2,
    ];
    let mut changes = Vec::from(families.map(|family| EngineChange {
        family: family.into(),
        ..put("a")
    }));
    changes.extend(["b", "c", "d", "e"].map(put));
    changes.push(EngineChange {
        value: None,
        ..put("b")
    });
    changes.push(EngineChange {
        value: None,
        end_key: put("e").key,
        ..put("c")
    });
    assert_eq!(
        written(replicate(&mut cluster, &before, changes)),
        [CommandOutcome::Done]
    );
    assert!(holds(&*take_snapshot(&mut cluster).view, "a") && !holds(&*before.view, "a"));
    cluster.run(Duration::from_millis(300));
    for node in cluster.nodes.values() {
        let kv = &node.engines.kv;
        assert_eq!(
            ["b", "c", "d", "e"].map(|key| holds(kv, key)),
            [false, false, false, true]
        );
        for family in families {
            assert_eq!(
                kv.get(family_cf(family), &put("a").key),
                Ok(Some(bytes("v")))
            );
        }
    }
}

#[test]
fn only_the_leader_of_a_user_region_serves_read_snapshots() {
    let (mut cluster, snapshot) = start(StoreOptions::default());
    let region_id = snapshot.region.id;
    let response = cluster.send(
        cluster.leader(region_id).unwrap() % 3 + 1,
        region_id,
        SNAPSHOT,
    );
    let error = refused(cluster.wait(&response));
    assert!(matches!(error, Error::NotLeader { .. }), "{error:?}");
    let error = refused(cluster.call(1, SNAPSHOT));
    assert!(
        matches!(error, Error::Invalid(_) | Error::RegionNotFound { .. }),
        "{error:?}"
    );
}

#[test]
fn new_leader_applies_old_entries_before_serving_a_read_snapshot() {
    let (mut cluster, before) = start(StoreOptions::default());
    let region_id = before.region.id;
    let old = cluster.leader(region_id).unwrap();
    let (new, third) = (old % 3 + 1, (old + 1) % 3 + 1);
    for store in [new, third] {
        cluster.nodes.get_mut(&store).unwrap().apply_works = false;
    }
    written(replicate(&mut cluster, &before, vec![put("a")]));
    cluster.cut.insert(old);
    cluster.until("another store leads", |cluster| {
        cluster.leader(region_id).is_some()
    });
    let leader = cluster.leader(region_id).unwrap();
    let response = cluster.send(leader, region_id, SNAPSHOT);
    cluster.run(Duration::from_millis(200));
    assert!(response.try_recv().is_err());
    cluster.release_apply(leader);
    let after = snapshot_in(cluster.wait(&response));
    assert!(after.term > before.term && holds(&*after.view, "a"));
}

#[test]
pub(crate) fn changes_from_an_earlier_term_of_the_same_leader_are_refused() {
    let (mut cluster, before) = start(StoreOptions::default());
    let region_id = before.region.id;
    let leader = cluster.leader(region_id).unwrap();
    transfer(&mut cluster, region_id, leader % 3 + 1);
    transfer(&mut cluster, region_id, leader);
    assert_eq!(
        refused(replicate(&mut cluster, &before, vec![put("a")])),
        Error::StaleCommand { region_id }
    );
    let after = take_snapshot(&mut cluster);
    assert!(!holds(&*after.view, "a"));
    written(replicate(&mut cluster, &after, vec![put("a")]));
}

/// Changes that were computed before a split are refused, whether they arrive before or after the
/// split is applied.
#[test]
fn changes_computed_before_a_split_are_refused() {
    let (mut cluster, before) = start(StoreOptions::default());
    let region_id = before.region.id;
    let leader = cluster.leader(region_id).unwrap();
    cluster.nodes.get_mut(&leader).unwrap().apply_works = false;
    let split = cluster.send(
        leader,
        region_id,
        RequestBody::Split {
            keys: vec![bytes("b")],
            ids: 5_000_000..5_000_100,
            keep_until_ms: 0,
        },
    );
    // The key "c" is in the half that keeps the region's ID, so only the epoch check can refuse the
    // write.
    let during = send(&mut cluster, leader, &before, vec![put("c")], true);
    cluster.release_apply(leader);
    cluster.wait(&split).unwrap();
    for outcome in [
        cluster.wait(&during),
        replicate(&mut cluster, &before, vec![put("c")]),
    ] {
        assert!(
            matches!(outcome, Err(Error::EpochNotMatch { .. })),
            "{outcome:?}"
        );
    }
    assert!(!holds(&cluster.nodes[&leader].engines.kv, "c"));
}

#[test]
fn bad_input_changes_outside_the_region_write_nothing() {
    let (mut cluster, snapshot) = start(StoreOptions::default());
    let end = data_key(&snapshot.region.end_key);
    for bad in [
        EngineChange {
            key: end.clone().into(),
            ..put("b")
        },
        EngineChange {
            key: bytes("\x01local"),
            ..put("b")
        },
        EngineChange {
            value: None,
            end_key: [&end[..], b"\0"].concat().into(),
            ..put("b")
        },
        EngineChange {
            family: 99,
            ..put("b")
        },
    ] {
        let outcomes = written(replicate(&mut cluster, &snapshot, vec![put("a"), bad]));
        assert_eq!(outcomes, [CommandOutcome::Refused]);
    }
    assert!(!holds(&*take_snapshot(&mut cluster).view, "a"));
}

#[test]
pub(crate) fn changes_do_not_time_out_once_they_are_proposed() {
    let (mut cluster, snapshot) = start(StoreOptions::default());
    let region_id = snapshot.region.id;
    let leader = cluster.leader(region_id).unwrap();
    let header = RequestHeader {
        deadline: cluster.now - TICK,
        ..cluster.header(region_id)
    };
    let late = cluster.send_with(
        leader,
        header,
        RequestBody::Changes(Box::new(Changes::new(snapshot.term, vec![put("b")], true))),
    );
    assert_eq!(refused(cluster.wait(&late)), Error::DeadlineExceeded);

    cluster
        .no_entries_to
        .extend((1..=3).filter(|store| *store != leader));
    let raw = cluster.send(leader, region_id, write(&[("a", Some("1"), 0)]));
    let response = send(&mut cluster, leader, &snapshot, vec![put("a")], true);
    cluster.run(Duration::from_secs(5));
    assert!(matches!(
        raw.try_recv(),
        Ok(Err(Error::Undetermined { .. }))
    ));
    assert!(
        response.try_recv().is_err(),
        "the entry may still be applied"
    );
    cluster.no_entries_to.clear();
    assert_eq!(written(cluster.wait(&response)), [CommandOutcome::Done]);
    let view = take_snapshot(&mut cluster).view;
    assert!(holds(&*view, "a") && !holds(&*view, "b"));
}

#[test]
fn proposed_changes_fail_only_after_the_leader_steps_down() {
    let (mut cluster, snapshot) = start(StoreOptions::default());
    let region_id = snapshot.region.id;
    let leader = cluster.leader(region_id).unwrap();
    cluster.cut.insert(leader);
    let response = send(&mut cluster, leader, &snapshot, vec![put("a")], true);
    let error = refused(cluster.wait(&response));
    assert!(matches!(error, Error::Undetermined { .. }), "{error:?}");
    assert!(
        !cluster.nodes[&leader]
            .core
            .local_regions()
            .entry(region_id)
            .unwrap()
            .leads()
    );
}

/// A leader proposes changes, another leader overwrites those entries, and the first leader is then
/// re-elected. Its log now ends before the indexes of the overwritten entries. It must fail the
/// requests at once, instead of waiting for those indexes to be applied.
#[test]
fn overwritten_changes_fail_when_their_proposer_is_reelected() {
    let (mut cluster, snapshot) = start(StoreOptions {
        park_time: Duration::from_secs(60),
        ..StoreOptions::default()
    });
    let region_id = snapshot.region.id;
    let leader = cluster.leader(region_id).unwrap();
    cluster.cut.insert(leader);
    let responses = ["a", "b", "c", "d", "e", "f"]
        .map(|key| send(&mut cluster, leader, &snapshot, vec![put(key)], true));
    cluster.until("another store leads", |cluster| {
        cluster.leader(region_id).is_some()
    });
    cluster.cut.clear();
    cluster.run(Duration::from_millis(300));
    transfer(&mut cluster, region_id, leader);
    for response in &responses {
        let error = refused(cluster.wait(response));
        assert!(
            matches!(
                error,
                Error::Undetermined { .. } | Error::StaleCommand { .. } | Error::NotLeader { .. }
            ),
            "{error:?}"
        );
    }
    let view = take_snapshot(&mut cluster).view;
    assert!(!holds(&*view, "a") && !holds(&*view, "f"));
}

#[test]
fn a_nearly_full_disk_refuses_only_changes_that_need_space() {
    let (mut cluster, snapshot) = start(StoreOptions::default());
    let store_id = cluster.leader(snapshot.region.id).unwrap();
    cluster.event(store_id, own_shortage(Some(SHORTAGE)));
    assert_eq!(
        refused(replicate(&mut cluster, &snapshot, vec![put("a")])),
        Error::DiskFull {
            store_id,
            shortage: Some(SHORTAGE)
        }
    );
    let response = send(&mut cluster, store_id, &snapshot, vec![put("b")], false);
    assert_eq!(written(cluster.wait(&response)), [CommandOutcome::Done]);
    let view = take_snapshot(&mut cluster).view;
    assert!(!holds(&*view, "a") && holds(&*view, "b"));
}

#[test]
fn small_changes_pass_a_held_flood_and_raw_writes_keep_their_order() {
    let (mut cluster, snapshot) = start(StoreOptions::default());
    let region_id = snapshot.region.id;
    let leader = cluster.leader(region_id).unwrap();
    let proposed = |cluster: &Cluster| {
        cluster.nodes[&leader]
            .core
            .metrics()
            .proposed_commands
            .get()
    };
    let before = proposed(&cluster);
    cluster
        .no_entries_to
        .extend((1..=3).filter(|id| *id != leader));
    let large = "v".repeat(1 << 20);
    let mut responses = Vec::from(
        [&*large, &*large, "last"]
            .map(|value| cluster.send(leader, region_id, write(&[("a", Some(value), 0)]))),
    );
    let large_change = EngineChange {
        value: Some(bytes(&large)),
        ..put("b")
    };
    responses.push(send(
        &mut cluster,
        leader,
        &snapshot,
        vec![large_change],
        true,
    ));
    cluster.tick();
    assert_eq!(proposed(&cluster), before + 1, "the others are held");

    responses.push(send(&mut cluster, leader, &snapshot, vec![put("c")], true));
    cluster.tick();
    assert_eq!(proposed(&cluster), before + 2);

    let earlier = RegionSnapshot {
        term: snapshot.term - 1,
        ..snapshot.clone()
    };
    let stale = send(&mut cluster, leader, &earlier, vec![put("d")], true);
    for _ in 0..100 {
        responses.push(send(&mut cluster, leader, &snapshot, vec![put("c")], true));
    }
    cluster.tick();
    assert_eq!(proposed(&cluster), before + 64, "the window keeps room");

    cluster.no_entries_to.clear();
    for response in &responses {
        written(cluster.wait(response));
    }
    assert!(matches!(
        cluster.wait(&stale),
        Err(Error::StaleCommand { .. })
    ));
    let view = take_snapshot(&mut cluster).view;
    assert!(holds(&*view, "b") && holds(&*view, "c"));
    assert_eq!(cluster.stored(leader, "a").unwrap().len(), "last".len());
}
