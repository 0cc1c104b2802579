//! Tests how long a leader delays log compaction for a follower that is receiving a snapshot or
//! catching up after one.

use super::*;

use strata_raftstore::LogHold;

/// Sets up a leader whose snapshot never reaches the follower. Then writes several kilobytes, so
/// that the log exceeds its size limit of 1 KiB. Returns the cluster, the region, the leader, the
/// follower and the snapshot index.
fn start_stalled_snapshot(change: impl FnOnce(&mut Cluster, u64)) -> (Cluster, u64, u64, u64, u64) {
    let (mut cluster, region, away) = one_away_with(StoreOptions {
        log_gc_size_limit: 1 << 10,
        ..short_logs()
    });
    let leader = cluster.leader(region).unwrap();
    change(&mut cluster, 6 - leader - away);
    cluster.deliver_snapshots = false;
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
fn leader_retains_its_log_while_a_snapshot_transfer_makes_progress() {
    let (mut cluster, region, leader, away, since) = start_stalled_snapshot(|_, _| {});
    let peer = hold_of(&cluster, leader, region).held_for[0].peer;
    for second in 1..=100 {
        let progress = StoreEvent::Notice(Notice::SnapshotProgress {
            region_id: region,
            to_peer_id: peer.id,
            held_bytes: Some(second),
        });
        cluster.event(leader, progress);
        cluster.run(SECOND);
    }
    write_kilobytes(&mut cluster);
    let hold = hold_of(&cluster, leader, region);
    assert!(hold.held_for[0].bytes > 20_000, "{hold:?}");
    assert_eq!(truncated(&cluster, leader, region), since);

    // The transfer stalls, so the leader compacts its log after a minute.
    cluster.run(Duration::from_secs(50));
    assert_eq!(truncated(&cluster, leader, region), since);
    cluster.run(Duration::from_secs(15));
    assert!(truncated(&cluster, leader, region) > since + 100);
    assert!(hold_of(&cluster, leader, region).held_for.is_empty());
    assert_eq!(hold_of(&cluster, away, region), LogHold::default());
}

/// If a follower runs an earlier release, the leader retains only a fixed amount of log. Earlier
/// releases do not report their free space, and might be unable to restart with a long log.
#[test]
fn log_retention_is_capped_at_four_times_the_size_limit_if_a_follower_is_legacy() {
    let (cluster, region, leader, _, since) = start_stalled_snapshot(|cluster, other| {
        cluster.earlier_versions.insert(other);
    });
    assert!(truncated(&cluster, leader, region) > since);
    let space = hold_of(&cluster, leader, region).capacity_bytes;
    assert_eq!(space, Some(4 << 10));
}

#[test]
fn log_retention_is_capped_by_a_followers_free_space() {
    let (cluster, region, leader, _, since) = start_stalled_snapshot(|cluster, other| {
        let held_logs = cluster.nodes[&other].core.held_logs();
        held_logs.set_free_space(12 << 10);
    });
    assert!(truncated(&cluster, leader, region) > since);
    let space = hold_of(&cluster, leader, region).capacity_bytes;
    assert_eq!(space, Some(6 << 10));
}

/// The log is retained until the follower has caught up, not just until it has the snapshot.
#[test]
fn log_is_retained_until_the_follower_catches_up_after_its_snapshot() {
    let (mut cluster, region, leader, away, since) = start_stalled_snapshot(|_, _| {});
    // The next attempt delivers the snapshot, but none of the entries after it.
    cluster.no_entries_to.insert(away);
    cluster.deliver_snapshots = true;
    let peer = hold_of(&cluster, leader, region).held_for[0].peer;
    let failed = StoreEvent::Notice(Notice::SnapshotSent {
        region_id: region,
        to_peer_id: peer.id,
        ok: false,
    });
    cluster.event(leader, failed);
    cluster.until("the snapshot is installed", |cluster| {
        truncated(cluster, away, region) >= since
    });
    cluster.run(5 * SECOND);
    write_kilobytes(&mut cluster);
    assert_eq!(truncated(&cluster, leader, region), since);
    cluster.no_entries_to.clear();
    cluster.until("the follower has caught up", |cluster| {
        cluster.stored(away, "b") == cluster.stored(leader, "b")
    });
    cluster.until("the log is released", |cluster| {
        truncated(cluster, leader, region) > since + 100
    });
    let snapshots = cluster.nodes[&away]
        .core
        .metrics()
        .snapshots_installed
        .get();
    assert_eq!(snapshots, 1);
}

/// A follower catches up from a snapshot under one leader, and lags again under the next. The new
/// leader retains its log, so that the follower needs no second snapshot.
#[test]
fn new_leader_retains_its_log_for_a_lagging_follower() {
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
    cluster.until("the target leads", |cluster| {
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
    // As its log approaches the size limit, the leader asks the followers for their free space.
    for _ in 0..7 {
        cluster.put("b", &"x".repeat(100)).unwrap();
    }
    cluster.run(SECOND / 2);
    write_kilobytes(&mut cluster);
    cluster.run(5 * SECOND);
    assert!(truncated(&cluster, to_store_id, region) <= last);
    // After a minute in which the follower receives no entries, the leader compacts its log.
    cluster.run(Duration::from_secs(61));
    assert!(truncated(&cluster, to_store_id, region) > last + 50);
}

/// Writes 100 kB to a region, disconnects a follower, and then writes over twice as much as the
/// log size limit. Returns the cluster, the region, the leader, the follower, and the follower's
/// last index.
fn start_absence() -> (Cluster, u64, u64, u64, u64) {
    let options = StoreOptions {
        log_gc_size_limit: 10_000,
        log_gc_tick_interval: Duration::from_millis(100),
        region_split_bytes: 1 << 20,
        ..StoreOptions::default()
    };
    options.cluster_level.raise(strata_raftstore::KNOWN_LEVEL);
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let region = cluster.region_of(b"b");
    cluster.put("b0", &"x".repeat(100_000)).unwrap();
    cluster.run(SECOND);
    let leader = cluster.leader(region).unwrap();
    let away = leader % 3 + 1;
    let entry = cluster.nodes[&away].core.local_regions().entry(region);
    let last = entry.unwrap().view.numbers().last;
    cluster.cut.insert(away);
    cluster.run(SECOND);
    for _ in 0..25 {
        cluster.put("b", &"x".repeat(1_000)).unwrap();
    }
    cluster.run(5 * SECOND);
    assert!(truncated(&cluster, leader, region) <= last);
    (cluster, region, leader, away, last)
}

#[test]
fn briefly_absent_follower_needs_no_snapshot_even_if_the_log_exceeds_its_size_limit() {
    let (mut cluster, region, leader, away, last) = start_absence();
    cluster.cut.clear();
    cluster.until("the log is released", |cluster| {
        truncated(cluster, leader, region) >= last + 25
    });
    assert!(cluster.stored(away, "b").is_some());
    assert_eq!(cluster.nodes[&away].core.metrics().snapshots_begun.get(), 0);
}

#[test]
fn new_leader_retains_the_log_for_an_absent_follower() {
    let (mut cluster, region, leader, away, last) = start_absence();
    let to_store_id = 6 - leader - away;
    let moved = cluster.call(region, RequestBody::TransferLeader { to_store_id });
    assert!(matches!(moved, Ok(RegionResponse::Done)), "{moved:?}");
    cluster.run(10 * SECOND);
    assert_eq!(cluster.leader(region), Some(to_store_id));
    assert!(truncated(&cluster, to_store_id, region) <= last);
}

#[test]
fn log_is_retained_for_an_absent_follower_for_ten_minutes() {
    let (mut cluster, region, leader, _, last) = start_absence();
    cluster.run(590 * SECOND);
    assert!(truncated(&cluster, leader, region) <= last);
    cluster.run(10 * SECOND);
    assert!(truncated(&cluster, leader, region) > last);
}

#[test]
fn log_is_not_retained_for_an_absent_follower_if_another_follower_lacks_space() {
    let (mut cluster, region, leader, away, last) = start_absence();
    let other = &cluster.nodes[&(6 - leader - away)];
    other.core.held_logs().set_free_space(40_000);
    cluster.run(SECOND);
    assert!(truncated(&cluster, leader, region) > last);
}
