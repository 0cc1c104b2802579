//! The log behind a snapshot: for whom it is held, and when it is let go.

use super::*;

use strata_raftstore::LogHold;

/// A leader that sends a snapshot which does not arrive, beside writes of some kilobytes: the
/// cluster, region, leader and follower, and the index of the snapshot. The limit of bytes is 1 KiB.
fn sending(change: impl FnOnce(&mut Cluster, u64)) -> (Cluster, u64, u64, u64, u64) {
    let (mut cluster, region, away) = one_away_with(StoreOptions {
        log_gc_size_limit: 1 << 10,
        ..short_logs()
    });
    let leader = cluster.leader(region).unwrap();
    change(&mut cluster, 6 - leader - away);
    cluster.answer_snapshots = false;
    cluster.cut.remove(&away);
    let hold = |cluster: &Cluster| hold_of(cluster, leader, region);
    cluster.until("the log is held", |cluster| {
        !hold(cluster).held_for.is_empty()
    });
    let held = hold(&cluster).held_for[0];
    assert_eq!(held.peer.store_id, away);
    write_kilobytes(&mut cluster);
    (cluster, region, leader, away, held.since_index)
}

fn write_kilobytes(cluster: &mut Cluster) {
    for number in 0..100 {
        let value = format!("{number:0100}");
        cluster.put("b", &value).unwrap();
    }
    cluster.run(SECOND);
}

fn hold_of(cluster: &Cluster, leader: u64, region: u64) -> LogHold {
    let entry = cluster.nodes[&leader].core.local_regions().entry(region);
    entry.unwrap().view.log_hold()
}

fn truncated(cluster: &Cluster, id: u64, region: u64) -> u64 {
    let entry = cluster.nodes[&id].core.local_regions().entry(region);
    entry.unwrap().view.numbers().truncated
}

#[test]
fn log_behind_a_snapshot_is_held_while_there_is_news_of_it() {
    let (mut cluster, region, leader, away, since) = sending(|_, _| {});
    let peer = hold_of(&cluster, leader, region).held_for[0].peer;
    for second in 1..=100 {
        let progress = StoreEvent::SnapshotProgress {
            region_id: region,
            to_peer_id: peer.id,
            held_bytes: Some(second),
        };
        cluster.event(leader, progress);
        cluster.run(SECOND);
    }
    write_kilobytes(&mut cluster);
    let hold = hold_of(&cluster, leader, region);
    assert!(hold.held_for[0].bytes > 20_000, "{hold:?}");
    assert_eq!(truncated(&cluster, leader, region), since);

    // It stands still: after a minute it holds nothing.
    cluster.run(Duration::from_secs(50));
    assert_eq!(truncated(&cluster, leader, region), since);
    cluster.run(Duration::from_secs(15));
    assert!(truncated(&cluster, leader, region) > since + 100);
    assert!(hold_of(&cluster, leader, region).held_for.is_empty());
    assert_eq!(hold_of(&cluster, away, region), LogHold::default());
}

/// Stores of earlier versions do not say how much room they have, and a long log might keep them
/// from starting again.
#[test]
fn log_is_held_up_to_four_limits_beside_a_follower_of_an_earlier_version() {
    let (cluster, region, leader, _, since) = sending(|cluster, other| {
        cluster.earlier_versions.insert(other);
    });
    assert!(truncated(&cluster, leader, region) > since);
    let room = hold_of(&cluster, leader, region).capacity_bytes;
    assert_eq!(room, Some(4 << 10));
}

#[test]
fn log_is_held_as_far_as_the_disk_of_a_follower_allows() {
    let (cluster, region, leader, _, since) = sending(|cluster, other| {
        let held_logs = cluster.nodes[&other].core.held_logs();
        held_logs.set_free_space(12 << 10);
    });
    assert!(truncated(&cluster, leader, region) > since);
    let room = hold_of(&cluster, leader, region).capacity_bytes;
    assert_eq!(room, Some(6 << 10));
}

/// Until it has caught up; the snapshot alone is not enough.
#[test]
fn log_is_held_for_a_follower_that_takes_what_is_behind_its_snapshot() {
    let (mut cluster, region, leader, away, since) = sending(|_, _| {});
    // The snapshot arrives with the next attempt, and nothing behind it.
    cluster.no_entries_to.insert(away);
    cluster.answer_snapshots = true;
    let peer = hold_of(&cluster, leader, region).held_for[0].peer;
    let failed = StoreEvent::SnapshotSent {
        region_id: region,
        to_peer_id: peer.id,
        ok: false,
    };
    cluster.event(leader, failed);
    cluster.until("the snapshot is installed", |cluster| {
        truncated(cluster, away, region) >= since
    });
    cluster.run(5 * SECOND);
    write_kilobytes(&mut cluster);
    assert_eq!(truncated(&cluster, leader, region), since);
    cluster.no_entries_to.clear();
    cluster.until("the follower has all", |cluster| {
        cluster.stored(away, "b") == cluster.stored(leader, "b")
    });
    cluster.until("the log is let go", |cluster| {
        truncated(cluster, leader, region) > since + 100
    });
    let snapshots = cluster.nodes[&away]
        .core
        .metrics()
        .snapshots_installed
        .get();
    assert_eq!(snapshots, 1);
}

/// Who has got a snapshot from the last leader needs none from the next one.
#[test]
fn a_new_leader_holds_the_log_for_a_follower_that_lags() {
    let (mut cluster, region, away) = one_away_with(StoreOptions {
        log_gc_size_limit: 1 << 10,
        ..short_logs()
    });
    cluster.cut.remove(&away);
    cluster.until("the follower is back", |cluster| {
        cluster.stored(away, "b").as_deref() == Some("29")
    });
    let old = cluster.leader(region).unwrap();
    let to_store_id = 6 - old - away;
    let moved = cluster.call(region, RequestBody::TransferLeader { to_store_id });
    assert!(matches!(moved, Ok(RegionResponse::Done)), "{moved:?}");
    cluster.until("it leads", |cluster| {
        cluster.leader(region) == Some(to_store_id)
    });
    cluster.run(SECOND / 2);
    cluster.no_entries_to.insert(away);
    let before = cluster.nodes[&away]
        .core
        .local_regions()
        .entry(region)
        .unwrap();
    let last = before.view.numbers().last;
    // On its way to the limit of its log it asks the others for room.
    for _ in 0..7 {
        cluster.put("b", &"x".repeat(100)).unwrap();
    }
    cluster.run(SECOND / 2);
    write_kilobytes(&mut cluster);
    cluster.run(5 * SECOND);
    assert!(truncated(&cluster, to_store_id, region) <= last);
    // It gets nothing for a minute.
    cluster.run(Duration::from_secs(61));
    assert!(truncated(&cluster, to_store_id, region) > last + 50);
}
