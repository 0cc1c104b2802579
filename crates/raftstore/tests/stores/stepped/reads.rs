//! Lease reads, ReadIndex reads and scans, in both API versions.

use super::*;

#[test]
fn scans_respect_their_bounds_limit_and_direction() {
    let mut cluster = cluster(1);
    let region_id = cluster.region_of(b"a");
    for key in ["a", "b", "c", "d"] {
        written(cluster.put(key, key));
    }
    let mut scan = |start: &str, end: &str, limit, key_only, reverse| {
        let read = ReadCommand::Scan {
            space: RawSpace::RawV1,
            start: bytes(start),
            end: bytes(end),
            limit,
            key_only,
            reverse,
            bytes_max: None,
            with_ttls: false,
            within: None,
        };
        match cluster.call(region_id, RequestBody::Read(read)) {
            Ok(RegionResponse::Pairs(pairs)) => pairs
                .iter()
                .map(|(key, value)| format!("{}={}", text(key), text(value)))
                .collect::<Vec<_>>()
                .join(" "),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(scan("", "", 10, false, false), "a=a b=b c=c d=d");
    assert_eq!(scan("b", "d", 10, false, false), "b=b c=c");
    assert_eq!(scan("b", "", 2, true, false), "b= c=");
    assert_eq!(scan("e", "", 3, false, true), "d=d c=c b=b");
    assert_eq!(scan("c", "a", 10, false, true), "b=b a=a");
    assert_eq!(scan("a", "b", 0, false, false), "");
    assert_eq!(scan("dd", "ddd", 10, false, false), "");
}

#[test]
fn checksums_are_the_same_on_all_replicas() {
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    for key in ["a", "b", "c"] {
        written(cluster.put(key, "value"));
    }
    written(cluster.call(region_id, write(&[("d", Some("short"), 1)])));
    let mut sums = Vec::new();
    for id in 1..=3 {
        let mut header = cluster.header(region_id);
        header.replica_read = true;
        let read = ReadCommand::Checksum {
            space: RawSpace::RawV1,
            ranges: vec![(Bytes::new(), Bytes::new())],
        };
        let response = cluster.send_with(id, header, RequestBody::Read(read));
        match cluster.wait(&response) {
            Ok(RegionResponse::Checksum {
                crc64,
                pairs,
                bytes,
            }) => sums.push((crc64, pairs, bytes)),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((sums[0].1, sums[0].2), (4, 24));
    assert!(sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
}

#[test]
fn followers_serve_reads_by_read_index() {
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    for at in 0..10 {
        written(cluster.put("a", &at.to_string()));
        for id in (1..=3).filter(|id| *id != leader) {
            let mut header = cluster.header(region_id);
            header.replica_read = true;
            let response = cluster.send_with(id, header, get("a"));
            match cluster.wait(&response) {
                Ok(RegionResponse::Value(Some(value))) => assert_eq!(text(&value), at.to_string()),
                other => panic!("store {id}: {other:?}"),
            }
        }
    }
    assert!(
        cluster
            .nodes
            .values()
            .any(|node| node.core.metrics().reads_index.get() > 0)
    );
}

#[test]
fn leader_reads_under_its_lease() {
    let options = StoreOptions {
        lease_reads: true,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    written(cluster.put("a", "1"));
    cluster.run(Duration::from_millis(500));
    let leader = cluster.leader(cluster.region_of(b"a")).unwrap();
    let metrics = cluster.nodes[&leader].core.metrics().clone();
    let before = (metrics.reads_lease.get(), metrics.read_index_rounds.get());
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    assert_eq!(
        (metrics.reads_lease.get(), metrics.read_index_rounds.get()),
        (before.0 + 1, before.1)
    );
}

/// A partitioned leader's lease expires before another leader is elected. It then serves no reads.
#[test]
fn partitioned_leader_serves_no_stale_read() {
    let mut cluster = cluster(3);
    written(cluster.put("a", "old"));
    let region_id = cluster.region_of(b"a");
    let old = cluster.leader(region_id).unwrap();
    cluster.cut.insert(old);
    cluster.until("another leader", |cluster| {
        cluster.leader(region_id).is_some()
    });
    written(cluster.put("a", "new"));
    let response = cluster.send(old, region_id, get("a"));
    let refused = cluster.wait(&response);
    assert!(
        matches!(refused, Err(Error::NotLeader { .. })),
        "{refused:?}"
    );
    cluster.cut.clear();
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.stored(old, "a").as_deref(), Some("new"));
}

/// API v2 keys are routed by their encoded form, and stored separately from API v1 keys.
#[test]
fn api_v1_and_v2_keys_are_stored_separately() {
    use strata_proto::stratapb::{Mutation, WriteCommand};
    use strata_storage::keys;
    let mut cluster = cluster(1);
    let key = bytes("r\0\0\x01user");
    let region_id = cluster.region_of(&keys::compared_form(RawSpace::RawV2, &key));
    let mutation = Mutation {
        key: key.clone(),
        value: Some(bytes("two")),
        ttl_seconds: 0,
    };
    let put = WriteCommand {
        space: RawSpace::RawV2.into(),
        mutations: vec![mutation],
    };
    let put = RequestBody::Write(vec![command(Body::Write(put))]);
    written(cluster.call(region_id, put));
    // Scan both the API v2 data and the API v1 data. Each scan begins at the start of the keyspace,
    // which is also the start of the region.
    let encoded = keys::compared_form(RawSpace::RawV2, b"r\0\0\x01").into_owned();
    let scan = |space| {
        let start = match space {
            RawSpace::RawV2 => bytes("r\0\0\x01"),
            _ => encoded.clone().into(),
        };
        RequestBody::Read(ReadCommand::Scan {
            space,
            start,
            end: Bytes::new(),
            limit: 10,
            key_only: false,
            reverse: false,
            bytes_max: None,
            with_ttls: false,
            within: None,
        })
    };
    for (space, expected) in [
        (RawSpace::RawV2, vec![(key, bytes("two"))]),
        (RawSpace::RawV1, vec![]),
    ] {
        match cluster.call(region_id, scan(space)) {
            Ok(RegionResponse::Pairs(pairs)) => assert_eq!(pairs, expected),
            other => panic!("{other:?}"),
        }
    }
}

/// A follower has at most four ReadIndex rounds in flight, so a fifth read waits. Its round starts
/// once the earlier reads have timed out.
#[test]
fn waiting_read_proceeds_when_earlier_read_index_rounds_time_out() {
    let mut cluster = cluster(3);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let rounds = cluster.nodes[&follower].core.metrics().clone();
    cluster.cut.insert(leader);
    let before = rounds.read_index_rounds.get();
    let mut responses = Vec::new();
    for (count, time_ms) in [(4, 100), (1, 10_000)] {
        for _ in 0..count {
            let mut header = cluster.header(region_id);
            header.replica_read = true;
            header.deadline = cluster.now + Duration::from_millis(time_ms);
            responses.push(cluster.send_with(follower, header, get("a")));
        }
    }
    assert_eq!(rounds.read_index_rounds.get(), before + 4);
    cluster.run(Duration::from_millis(200));
    assert_eq!(rounds.read_index_rounds.get(), before + 5);
}
