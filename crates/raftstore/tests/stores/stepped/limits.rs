//! Limits that the regions of a store share: the write rate and the entry cache.

use super::*;

const KIB: usize = 1 << 10;

fn cluster_with(options: StoreOptions) -> Cluster {
    let mut cluster = Cluster::new(
        3,
        StoreOptions {
            raft_shards: 1,
            ..options
        },
    );
    cluster.elect_all();
    cluster
}

fn set_rate(cluster: &mut Cluster, bytes_per_second: Option<usize>) {
    for id in 1..=3 {
        cluster.event(
            id,
            StoreEvent::WriteRate(bytes_per_second.map(|rate| rate as u64)),
        );
    }
}

#[test]
fn throttled_writes_are_applied_in_order_at_the_allowed_rate() {
    let mut cluster = cluster_with(StoreOptions::default());
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    set_rate(&mut cluster, Some(100 * KIB));
    // Send writes that would take three seconds at the allowed rate. `max_write_wait` admits only
    // the writes that fit in two seconds.
    let value = "v".repeat(KIB - 16);
    let responses: Vec<_> = (0..300)
        .map(|number| {
            let body = write(&[(&format!("a{number:03}"), Some(&value), 0)]);
            let mut header = cluster.header(region_id);
            header.deadline += Duration::from_secs(60);
            cluster.send_with(leader, header, body)
        })
        .collect();
    let stored = |cluster: &Cluster| {
        let keys = (0..300).map(|number| format!("a{number:03}"));
        keys.take_while(|key| cluster.stored(leader, key).is_some())
            .count()
    };
    for tenths in 1..=10 {
        cluster.run(Duration::from_millis(100));
        let count = stored(&cluster);
        assert!(
            (tenths * 10 - 5..=tenths * 10 + 10).contains(&count),
            "{count} after {tenths}00 ms"
        );
    }
    assert_eq!(cluster.get("a000"), Some(value), "reads are not throttled");

    set_rate(&mut cluster, None);
    cluster.tick();
    let accepted = stored(&cluster);
    assert!((190..=210).contains(&accepted), "{accepted}");
    for (number, response) in responses.iter().enumerate() {
        match cluster.wait(response) {
            Ok(_) => assert!(number < accepted, "{number}"),
            Err(Error::ServerIsBusy { .. }) => {
                assert!(number >= accepted, "{number}");
                assert_eq!(cluster.stored(leader, &format!("a{number:03}")), None);
            }
            Err(other) => panic!("{number}: {other}"),
        }
    }
}

#[test]
fn entry_cache_stays_bounded_while_a_follower_lags() {
    let entry_cache_bytes = 256 * KIB as u64;
    let mut cluster = cluster_with(StoreOptions {
        entry_cache_bytes,
        ..StoreOptions::default()
    });
    let leader = cluster.leader(cluster.region_of(b"a")).unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let engines = cluster.power_cut(follower);
    let value = "v".repeat(20 * KIB);
    for number in 0..40 {
        written(cluster.put(&format!("a{number}"), &value));
    }
    let peers = cluster.nodes[&leader].core.shards()[0].peers();
    let cached: u64 = peers.map(|peer| peer.raft().storage().cached_bytes()).sum();
    assert!((1..=entry_cache_bytes).contains(&cached), "{cached}");

    cluster.start(follower, engines);
    cluster.until("the follower has caught up", |cluster| {
        cluster.stored(follower, "a39").is_some()
    });
}

#[test]
fn large_entries_stay_cached_until_they_are_applied_if_memory_allows() {
    for (entry_cache_bytes, kept) in [(256 << 20, 8), (0, 3)] {
        let mut cluster = cluster_with(StoreOptions {
            // The flood limit holds no write in a queue that is half full.
            max_parked_requests: 2,
            entry_cache_bytes,
            ..StoreOptions::default()
        });
        let region_id = cluster.region_of(b"a");
        let leader = cluster.leader(region_id).unwrap();
        let value = "v".repeat(256 * KIB);
        let cached_values = |cluster: &Cluster| {
            let peers = cluster.nodes[&leader].core.shards()[0].peers();
            let bytes: u64 = peers.map(|peer| peer.raft().storage().cached_bytes()).sum();
            bytes as usize / value.len()
        };
        cluster
            .no_entries_to
            .extend((1..=3).filter(|id| *id != leader));
        let responses: Vec<_> = (0..8)
            .map(|_| cluster.send(leader, region_id, write(&[("a", Some(&value), 0)])))
            .collect();
        cluster.tick();
        assert_eq!(cached_values(&cluster), kept);
        cluster.no_entries_to.clear();
        for response in &responses {
            written(cluster.wait(response));
        }
        assert!(cached_values(&cluster) <= 3);
    }
}
