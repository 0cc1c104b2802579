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
            StoreEvent::Notice(Notice::WriteRate(bytes_per_second.map(|rate| rate as u64))),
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

/// A leader with a write of one MiB in flight, so that the flood limit holds all further ones.
struct Flooded {
    cluster: Cluster,
    region_id: u64,
    leader: u64,
}

impl Flooded {
    fn new(options: StoreOptions) -> Self {
        let mut cluster = cluster_with(options);
        let region_id = cluster.region_of(b"a");
        let leader = cluster.leader(region_id).unwrap();
        cluster
            .no_entries_to
            .extend((1..=3).filter(|id| *id != leader));
        cluster.send(leader, region_id, large_put("a"));
        Flooded {
            cluster,
            region_id,
            leader,
        }
    }

    fn send(&mut self, key: &str) -> std::sync::mpsc::Receiver<Outcome> {
        self.cluster
            .send(self.leader, self.region_id, large_put(key))
    }

    fn proposed(&self) -> u64 {
        let core = &self.cluster.nodes[&self.leader].core;
        core.metrics().proposed_commands.get()
    }

    /// Ends the flood, and returns which of the keys get a value.
    fn stored<const N: usize>(mut self, keys: [&str; N]) -> [bool; N] {
        self.cluster.no_entries_to.clear();
        self.cluster.run(Duration::from_secs(2));
        keys.map(|key| self.cluster.stored(self.leader, key).is_some())
    }
}

fn large_put(key: &str) -> RequestBody {
    write(&[(key, Some(&"v".repeat(1023 * KIB)), 0)])
}

#[test]
fn held_flood_is_refused_only_beyond_what_the_queue_and_the_log_together_would_take() {
    let mut flood = Flooded::new(StoreOptions {
        max_queued_write_bytes: 1024 * KIB,
        max_uncommitted_bytes: 2048 * KIB as u64,
        max_apply_backlog_bytes: 1024 * KIB,
        ..StoreOptions::default()
    });
    let (keys, before) = (["a1", "a2", "a3", "a4"], flood.proposed());
    let responses = keys.map(|key| flood.send(key).try_recv().ok());
    assert_eq!(flood.proposed(), before);
    assert!(
        matches!(
            responses,
            [None, None, None, Some(Err(Error::ServerIsBusy { .. }))]
        ),
        "{responses:?}"
    );
    assert_eq!(flood.stored(keys), [true, true, true, false]);
}

#[test]
fn held_write_is_proposed_after_half_of_its_timeout() {
    let mut flood = Flooded::new(StoreOptions::default());
    let (before, response) = (flood.proposed(), flood.send("a1"));
    flood.cluster.run(Duration::from_millis(800));
    assert_eq!(flood.proposed(), before);
    flood.cluster.run(Duration::from_millis(400));
    assert_eq!(flood.proposed(), before + 1);
    assert_eq!(flood.stored(["a1"]), [true]);
    written(response.try_recv().unwrap());
}

#[test]
fn held_write_that_is_cancelled_never_enters_the_log() {
    let mut flood = Flooded::new(StoreOptions::default());
    let (before, (sender, response)) = (flood.proposed(), std::sync::mpsc::channel());
    let request = strata_raftstore::Request {
        header: flood.cluster.header(flood.region_id),
        body: large_put("a1"),
    };
    let reply = strata_raftstore::Reply::new(move |result| drop(sender.send(result)));
    let now = flood.cluster.clock(flood.leader);
    let core = &mut flood.cluster.nodes.get_mut(&flood.leader).unwrap().core;
    let token = core.admit(now, request, reply, &mut Vec::new());
    flood.send("a2");
    flood.cluster.tick();
    assert!(response.try_recv().is_err());
    drop(token);
    flood.cluster.tick();
    assert!(matches!(response.try_recv(), Ok(Err(Error::Cancelled))));
    assert_eq!(flood.proposed(), before, "the next write is still held");
    assert_eq!(flood.stored(["a1", "a2"]), [false, true]);
}

#[test]
fn largest_stamp_leaves_room_for_revocations() {
    let mut cluster = cluster(1);
    let region_id = cluster.region_of(b"a");
    let mut put = |stamp| {
        let mut header = cluster.header(region_id);
        header.stamp = Some(stamp);
        let response = cluster.send_with(1, header, write(&[("a", Some("1"), 0)]));
        match cluster.wait(&response) {
            Err(Error::StaleStamp { current }) => Err(current),
            other => Ok(written(other).len()),
        }
    };
    let first = put(Default::default()).unwrap_err();
    let numbered = |number| strata_proto::errorpb::WriteStamp { number, ..first };
    // A client whose attempts were lost on the way has skipped their numbers.
    assert_eq!(put(numbered(500)), Ok(1));
    let current = put(numbered(u64::MAX)).unwrap_err();
    assert!(current.number < 1 << 20, "{current:?}");
    assert_eq!(put(numbered(current.number + 1)), Ok(1));
    assert_eq!(put(current), Err(numbered(current.number + 1)));
}
