//! Refused requests: each one has no effect and returns an error that tells the client how to
//! proceed.

use crate::common::*;
use bytes::Bytes;
use strata_proto::metapb::{Peer, RegionEpoch};
use strata_proto::stratapb::{
    DataCommand, OpenSessionCommand, RawSpace, SessionOperation, data_command::Body,
};
use strata_raftstore::{
    Error, InvalidRequest, ReadCommand, RegionResponse, RequestBody, StoreOptions,
};

#[test]
fn wrong_store_is_reported_before_other_errors() {
    let mut cluster = elected(1);
    let mut header = cluster.header(4711);
    header.peer = Some(Peer {
        id: 1,
        store_id: 9,
        ..Peer::default()
    });
    let response = cluster.send_with(1, header, get("a"));
    let error = refused(cluster.wait(&response));
    assert_eq!(
        error,
        Error::StoreNotMatch {
            requested: 9,
            actual: 1
        }
    );
}

#[test]
fn unknown_region_is_not_found() {
    let mut cluster = elected(1);
    let response = cluster.send(1, 4711, get("a"));
    assert_eq!(
        refused(cluster.wait(&response)),
        Error::RegionNotFound { region_id: 4711 }
    );
}

#[test]
fn system_region_is_hidden_from_clients() {
    let mut cluster = elected(1);
    for body in [get("a"), write(&[("a", Some("1"), 0)])] {
        assert_eq!(
            refused(cluster.call(1, body)),
            Error::RegionNotFound { region_id: 1 }
        );
    }
    let region_id = cluster.region_of(b"a");
    for body in [
        RequestBody::SystemRead,
        RequestBody::SystemWrite(Bytes::new()),
    ] {
        let error = refused(cluster.call(region_id, body));
        assert_eq!(error, Error::Invalid(InvalidRequest::WrongKindOfRegion));
    }
}

#[test]
fn follower_returns_not_leader_with_the_current_leader() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    for body in [write(&[("a", Some("1"), 0)]), get("a")] {
        let response = cluster.send(follower, region_id, body);
        match refused(cluster.wait(&response)) {
            Error::NotLeader {
                region_id: id,
                leader: Some(peer),
            } => {
                assert_eq!((id, peer.store_id), (region_id, leader));
            }
            other => panic!("{other:?}"),
        }
    }
    // On a follower, `NotLeader` takes precedence over a wrong peer or epoch.
    let mut header = cluster.header(region_id);
    header.peer = Some(Peer {
        id: 77,
        store_id: follower,
        ..Peer::default()
    });
    header.epoch = Some(RegionEpoch {
        conf_ver: 9,
        version: 9,
    });
    let response = cluster.send_with(follower, header, get("a"));
    assert!(matches!(
        refused(cluster.wait(&response)),
        Error::NotLeader { .. }
    ));
}

/// Clients find the first region's leader by reading the region's start key, which is empty. They
/// treat any store that responds without a region error as the leader, so followers must refuse
/// such reads.
#[test]
fn empty_key_is_served_only_by_the_leader_of_the_first_region() {
    let mut cluster = elected(3);
    let first = cluster.region_of(b"");
    let leader = cluster.leader(first).unwrap();
    let reads = || {
        let (space, key) = (RawSpace::RawV1, Bytes::new());
        let keys = vec![key.clone()];
        [
            (
                ReadCommand::Get {
                    space,
                    key: key.clone(),
                },
                RegionResponse::Value(None),
            ),
            (ReadCommand::Ttl { space, key }, RegionResponse::Ttl(None)),
            (
                ReadCommand::BatchGet { space, keys },
                RegionResponse::Pairs(vec![]),
            ),
        ]
    };
    for (read, absent) in reads() {
        let response = cluster.call(first, RequestBody::Read(read)).unwrap();
        assert_eq!(format!("{response:?}"), format!("{absent:?}"));
    }
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    for (read, _) in reads() {
        let response = cluster.send(follower, first, RequestBody::Read(read));
        let error = refused(cluster.wait(&response));
        assert!(matches!(error, Error::NotLeader { .. }), "{error:?}");
    }
    let last = cluster.region_of(b"\xff\xff\xff\xff\xff");
    let error = refused(cluster.call(last, get("")));
    assert!(matches!(error, Error::KeyNotInRegion { .. }), "{error:?}");
}

#[test]
fn peer_term_and_epoch_are_checked_in_that_order() {
    let mut cluster = elected(1);
    let region_id = cluster.region_of(b"a");
    let entry = cluster.nodes[&1]
        .core
        .local_regions()
        .entry(region_id)
        .unwrap();
    let term = entry.view.term();
    let mut header = cluster.header(region_id);
    header.peer = Some(Peer {
        id: 77,
        store_id: 1,
        ..Peer::default()
    });
    header.term = term - 1;
    header.epoch = Some(RegionEpoch {
        conf_ver: 1,
        version: 9,
    });
    let ask = |cluster: &mut Cluster, header: &strata_raftstore::RequestHeader| {
        let response = cluster.send_with(1, header.clone(), get("a"));
        cluster.wait(&response)
    };
    let actual = entry.peer.id;
    assert_eq!(
        refused(ask(&mut cluster, &header)),
        Error::MismatchPeerId {
            requested: 77,
            actual
        }
    );
    header.peer = Some(entry.peer);
    match refused(ask(&mut cluster, &header)) {
        Error::EpochNotMatch { current, .. } => assert_eq!(current, [(*entry.region).clone()]),
        other => panic!("{other:?}"),
    }
    header.term = term - 2;
    assert_eq!(
        refused(ask(&mut cluster, &header)),
        Error::StaleCommand { region_id }
    );
    // The epoch check compares only `version`, not `conf_ver`.
    header.term = 0;
    header.epoch = Some(RegionEpoch {
        conf_ver: 9,
        version: 1,
    });
    assert!(matches!(
        ask(&mut cluster, &header),
        Ok(RegionResponse::Value(None))
    ));
}

#[test]
fn key_outside_the_region_is_refused_with_the_region_bounds() {
    let mut cluster = elected(1);
    let region_id = cluster.region_of(b"a");
    let other = cluster.region_of(b"z");
    assert_ne!(region_id, other);
    for body in [
        get("z"),
        write(&[("z", Some("1"), 0)]),
        RequestBody::Write(vec![cas("z", None, None)]),
    ] {
        match refused(cluster.call(region_id, body)) {
            Error::KeyNotInRegion { key, end_key, .. } => {
                assert_eq!(text(&key), "z");
                assert!(end_key[..] <= b"z"[..]);
            }
            other => panic!("{other:?}"),
        }
    }
}

/// If a region served a scan that starts in another region, the scan would skip the keys between
/// its start and the region's boundary. The client would silently get the wrong pairs.
#[test]
fn scan_that_starts_in_another_region_is_refused() {
    let mut cluster = elected(1);
    let (low, last) = (
        cluster.region_of(b"a"),
        cluster.region_of(b"\xff\xff\xff\xff\xff"),
    );
    assert_ne!(low, last);
    let region = cluster.nodes[&1]
        .core
        .local_regions()
        .entry(low)
        .unwrap()
        .region
        .clone();
    let (space, limit, key_only) = (RawSpace::RawV1, 9, false);
    let mut scan = |region_id, start: &[u8], reverse| {
        let start = Bytes::copy_from_slice(start);
        let one = ReadCommand::Scan {
            space,
            start: start.clone(),
            end: Bytes::new(),
            limit,
            key_only,
            reverse,
            bytes_max: None,
            with_ttls: false,
            within: None,
        };
        let many = ReadCommand::BatchScan {
            space,
            ranges: vec![(start, Bytes::new())],
            each_limit: limit,
            key_only,
            reverse,
            within: None,
        };
        let of_one = cluster.call(region_id, RequestBody::Read(one));
        let of_many = cluster.call(region_id, RequestBody::Read(many));
        assert_eq!(of_one.is_ok(), of_many.is_ok());
        match of_one {
            Ok(RegionResponse::Pairs(_)) => true,
            Err(Error::KeyNotInRegion {
                region_id: reported,
                ..
            }) if reported == region_id => false,
            other => panic!("{other:?}"),
        }
    };
    for reverse in [false, true] {
        assert!(scan(low, b"a", reverse));
        assert!(
            scan(low, &region.end_key, reverse),
            "the end key counts as inside"
        );
        assert!(!scan(low, b"\xff\xff", reverse));
        assert!(!scan(last, b"a", reverse));
    }
    assert_eq!(region.start_key, b""[..]);
    assert!(scan(low, b"", false), "no bound, from the first region");
    assert!(!scan(last, b"", false), "no bound, not from the first one");
    assert!(scan(last, b"", true), "without bound, from the last region");
    assert!(
        !scan(low, b"", true),
        "without bound, not from the last region"
    );
}

#[test]
fn malformed_requests_are_refused_as_invalid() {
    let mut cluster = elected(1);
    let region_id = cluster.region_of(b"a");
    let mut refuse = |body: RequestBody| match refused(cluster.call(region_id, body)) {
        Error::Invalid(reason) => reason,
        other => panic!("{other:?}"),
    };
    let long = "k".repeat(8193);
    let too_large = InvalidRequest::KeyTooLarge {
        bytes: 8193,
        limit_bytes: 8192,
    };
    assert_eq!(refuse(get(&long)), too_large);
    assert_eq!(refuse(write(&[(&long, None, 0)])), too_large);
    assert_eq!(
        refuse(RequestBody::Write(vec![])),
        InvalidRequest::NoCommand
    );
    assert_eq!(
        refuse(RequestBody::Write(vec![DataCommand::default()])),
        InvalidRequest::NoCommand
    );
    let inverted = RequestBody::Write(vec![delete_range("b", "a")]);
    assert_eq!(refuse(inverted), InvalidRequest::RangeInverted);
    let scan = |start: &str, end: &str, reverse| {
        RequestBody::Read(ReadCommand::Scan {
            space: RawSpace::RawV1,
            start: bytes(start),
            end: bytes(end),
            limit: 1,
            key_only: false,
            reverse,
            bytes_max: None,
            with_ttls: false,
            within: None,
        })
    };
    assert_eq!(refuse(scan("b", "a", false)), InvalidRequest::RangeInverted);
    assert_eq!(refuse(scan("a", "b", true)), InvalidRequest::RangeInverted);
    let plain_v2 = ReadCommand::Get {
        space: RawSpace::RawV2,
        key: bytes("x\0\0\0a"),
    };
    assert_eq!(
        refuse(RequestBody::Read(plain_v2)),
        InvalidRequest::NotAVersion2Key
    );
    let mut session = write_command(&[("a", Some("1"), 0)]);
    session.session = Some(SessionOperation::default());
    assert_eq!(
        refuse(RequestBody::Write(vec![session.clone()])),
        InvalidRequest::MalformedSession { bytes: 0 }
    );
    session.session = Some(SessionOperation {
        session_id: vec![0; 20].into(),
        sequence: 0,
        ..SessionOperation::default()
    });
    assert_eq!(
        refuse(RequestBody::Write(vec![session.clone()])),
        InvalidRequest::SequenceZero
    );
    session.session.as_mut().unwrap().sequence = 1;
    session.body = Some(Body::OpenSession(OpenSessionCommand::default()));
    assert_eq!(
        refuse(RequestBody::Write(vec![session])),
        InvalidRequest::NotForSessions
    );
}

#[test]
fn write_over_the_entry_size_limit_is_refused() {
    let options = StoreOptions {
        max_entry_bytes: 1000,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(1, options);
    let fits = "v".repeat(800);
    written(cluster.put("a", &fits));
    let error = refused(cluster.put("a", &"v".repeat(1000)));
    assert!(
        matches!(
            error,
            Error::RaftEntryTooLarge {
                limit_bytes: 1000,
                ..
            }
        ),
        "{error:?}"
    );
    let region_id = cluster.region_of(b"a");
    let batch = write(&[("a", Some(&fits), 0), ("b", Some(&fits), 0)]);
    assert!(matches!(
        refused(cluster.call(region_id, batch)),
        Error::RaftEntryTooLarge { .. }
    ));
    assert_eq!(cluster.get("a"), Some(fits));
}

/// With a response limit of 22 bytes, two 11-byte pairs fit but three do not. Scans, batch scans
/// and batch gets are either complete or refused, whether they are served inline or by a read
/// thread.
#[test]
fn oversized_response_is_refused_instead_of_truncated() {
    let options = StoreOptions {
        max_response_bytes: 22,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(1, options);
    cluster.elect_all();
    for key in ["a", "b", "c"] {
        written(cluster.put(key, "0123456789"));
    }
    let region_id = cluster.region_of(b"a");
    let scan = |limit, reverse| {
        let (start, end) = if reverse { ("c0", "a") } else { ("a", "c0") };
        ReadCommand::Scan {
            space: RawSpace::RawV1,
            start: bytes(start),
            end: bytes(end),
            limit,
            key_only: false,
            reverse,
            bytes_max: None,
            with_ttls: false,
            within: None,
        }
    };
    let batch_scan = |each_limit, key_only| ReadCommand::BatchScan {
        space: RawSpace::RawV1,
        ranges: vec![(bytes("a"), bytes("b")), (bytes("b"), bytes("d"))],
        each_limit,
        key_only,
        reverse: false,
        within: None,
    };
    let batch_get = |keys: &[&str]| ReadCommand::BatchGet {
        space: RawSpace::RawV1,
        keys: keys.iter().map(|key| bytes(key)).collect(),
    };
    let many = ["ax"; 100].into_iter().chain(["a", "b", "c"]);
    let many: Vec<&str> = many.collect();
    let limited = |limit, requested| {
        let mut command = scan(limit, false);
        if let ReadCommand::Scan { bytes_max, .. } = &mut command {
            *bytes_max = std::num::NonZeroU32::new(requested);
        }
        command
    };
    let rows = [
        (scan(2, false), Some(2)),
        (limited(1, 1), Some(1)),
        (limited(2, 21), None),
        (limited(3, 1000), None),
        (scan(3, false), None),
        (scan(3, true), None),
        (batch_scan(1, false), Some(2)),
        (batch_scan(2, false), None),
        (batch_scan(2, true), Some(3)),
        (batch_get(&["a", "ax", "c"]), Some(2)),
        (batch_get(&["a", "b", "c"]), None),
        (batch_get(&many), None),
    ];
    for (read, expected) in rows {
        let shown = format!("{read:?}");
        match (cluster.call(region_id, RequestBody::Read(read)), expected) {
            (Ok(RegionResponse::Pairs(pairs)), Some(count)) => {
                assert_eq!(pairs.len(), count, "{shown}")
            }
            (Err(error), None) => assert_eq!(
                error,
                Error::ResponseTooLarge {
                    region_id,
                    limit_bytes: 22
                },
                "{shown}"
            ),
            (response, _) => panic!("{shown}: {response:?}"),
        }
    }
    // A response with a single pair is exempt from the limit, so that every stored value can be
    // read.
    let long = "v".repeat(100);
    written(cluster.put("b", &long));
    let one = cluster.call(region_id, RequestBody::Read(batch_get(&["b"])));
    let Ok(RegionResponse::Pairs(pairs)) = one else {
        panic!("{one:?}");
    };
    assert_eq!(pairs, [(bytes("b"), bytes(&long))]);
}

/// The sum of the region clock and the TTL must not overflow.
#[test]
fn bad_input_ttl_that_would_overflow_is_refused() {
    let mut cluster = elected(1);
    let region_id = cluster.region_of(b"a");
    let longest = i64::MAX as u64 / 1000;
    for seconds in [u64::MAX, u64::MAX / 1000, longest + 1] {
        let mut swap = cas("a", None, Some("1"));
        if let Some(Body::CompareAndSwap(cas)) = &mut swap.body {
            cas.ttl_seconds = seconds;
        }
        let put = write(&[("a", Some("1"), seconds)]);
        for body in [put, RequestBody::Write(vec![swap])] {
            match refused(cluster.call(region_id, body)) {
                Error::Invalid(reason) => assert_eq!(
                    reason,
                    InvalidRequest::TtlTooLong {
                        seconds,
                        limit_seconds: longest
                    }
                ),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(cluster.get("a"), None);
    // With the largest allowed TTL, the expiry time does not wrap around, so the key is still
    // readable.
    written(cluster.call(region_id, write(&[("a", Some("1"), longest)])));
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

#[test]
fn empty_key_is_an_ordinary_key() {
    let mut cluster = elected(3);
    cluster.put("", "first").unwrap();
    cluster.put("a", "second").unwrap();
    assert_eq!(cluster.get("").as_deref(), Some("first"));
    let region_id = cluster.region_of(b"");
    let scan = ReadCommand::Scan {
        space: RawSpace::RawV1,
        start: Bytes::new(),
        end: Bytes::new(),
        limit: 9,
        key_only: false,
        reverse: false,
        bytes_max: None,
        with_ttls: false,
        within: None,
    };
    let found = cluster.call(region_id, RequestBody::Read(scan));
    let Ok(RegionResponse::Pairs(pairs)) = found else {
        panic!("{found:?}");
    };
    let keys: Vec<&[u8]> = pairs.iter().map(|(key, _)| &key[..]).collect();
    assert_eq!(keys, [&b""[..], b"a"]);
    cluster.call(region_id, write(&[("", None, 0)])).unwrap();
    assert_eq!(cluster.get(""), None);
}
