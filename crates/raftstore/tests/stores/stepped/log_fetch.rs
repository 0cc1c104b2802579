//! Tests that a Raft shard keeps working while uncached log entries are fetched from disk.

use super::*;

/// Writes three times as much as the entry cache holds, and then the key `a-last`.
fn overflow_entry_cache(cluster: &mut Cluster) {
    for at in 0..30 {
        written(cluster.put(&format!("a-{at}"), &"v".repeat(100_000)));
    }
    written(cluster.put("a-last", "1"));
}

/// Asserts that the region serves writes while log fetches hang on the store `stalled`. Also
/// asserts that the store `lagging` catches up only after the fetches resume.
fn assert_only_catch_up_waits(cluster: &mut Cluster, stalled: u64, lagging: u64) {
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id);
    cluster.run(Duration::from_secs(2));
    written(cluster.put("a-later", "2"));
    assert_eq!(cluster.leader(region_id), leader);
    assert_eq!(cluster.stored(lagging, "a-last"), None);
    let node = cluster.nodes.get_mut(&stalled).unwrap();
    assert_eq!(node.held.len(), 1, "one fetch at a time");
    node.fetches_work = true;
    cluster.release(stalled);
    cluster.until("the follower has caught up", |c| {
        c.stored(lagging, "a-later").is_some()
    });
    assert_eq!(
        cluster.nodes[&lagging].core.metrics().snapshots_begun.get(),
        0
    );
}

#[test]
fn leader_serves_writes_while_fetching_entries_for_a_follower() {
    let mut cluster = cluster(3);
    let leader = cluster.leader(cluster.region_of(b"a")).unwrap();
    let follower = leader % 3 + 1;
    cluster.no_entries_to.insert(follower);
    overflow_entry_cache(&mut cluster);
    cluster.nodes.get_mut(&leader).unwrap().fetches_work = false;
    cluster.no_entries_to.clear();
    assert_only_catch_up_waits(&mut cluster, leader, follower);
    let fetches = cluster.nodes[&leader]
        .core
        .metrics()
        .log_fetches_total
        .get();
    assert!(fetches <= 3, "{fetches} fetches for one window of appends");
}

#[test]
fn follower_accepts_appends_while_fetching_entries_to_apply() {
    let options = StoreOptions {
        max_apply_backlog_bytes: 200_000,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let follower = cluster.leader(cluster.region_of(b"a")).unwrap() % 3 + 1;
    let node = cluster.nodes.get_mut(&follower).unwrap();
    (node.apply_works, node.fetches_work) = (false, false);
    overflow_entry_cache(&mut cluster);
    cluster.release_apply(follower);
    // Stop sending entries to the other follower, so that every commit needs this follower.
    cluster.no_entries_to.insert(follower % 3 + 1);
    assert_only_catch_up_waits(&mut cluster, follower, follower);
}
