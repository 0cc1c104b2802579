//! Regression tests for specific incorrect responses.

use super::*;

/// The scheduler returns the first region for every key.
#[tokio::test(start_paused = true)]
async fn region_that_does_not_contain_the_key_is_rejected() {
    crate::clock::drive();
    let server = server(|path, _| {
        let first = || Reply::Respond(found(0).encode_to_vec());
        (path == GET_REGION || path == GET_PREVIOUS).then(first)
    })
    .await;
    let client = client(&server).await;
    for scan in [everything(), backwards()] {
        let error = finishes(client.scan(scan)).await.unwrap_err();
        assert!(
            error.to_string().contains("covers another range"),
            "{error}"
        );
    }
    let error = finishes(client.delete_range(b"b", b"")).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    let error = finishes(client.checksum(b"b", b"")).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    assert!(server.requests() < 400, "{} requests", server.requests());
}

/// The scheduler lags behind the stores: it still returns the region from before a split that the
/// client already knows about.
#[tokio::test(start_paused = true)]
async fn stale_range_from_the_scheduler_does_not_rewind_a_scan() {
    crate::clock::drive();
    let lagging = |version, end: &'static [u8]| {
        let mut found = found(0);
        let region = found.region.as_mut().unwrap();
        region.end_key = Bytes::from_static(end);
        region.region_epoch.as_mut().unwrap().version = version;
        found
    };
    let server = server(move |path, request| {
        if path != GET_REGION {
            return None;
        }
        let key = pdpb::GetRegionRequest::decode(request).unwrap().region_key;
        let found = match &key[..] {
            b"" => lagging(6, b"h"),
            _ => lagging(5, b""),
        };
        Some(Reply::Respond(found.encode_to_vec()))
    })
    .await;
    let client = client(&server).await;
    let mut seen = Vec::new();
    let walk = client.scan_each(everything(), |key, _| seen.push(key));
    let error = finishes(walk).await.unwrap_err();
    assert!(error.to_string().contains("stale range"), "{error}");
    assert!(seen.windows(2).all(|two| two[0] < two[1]), "{seen:?}");
    assert_eq!(seen.len(), 7, "the first region's keys, once");
}

/// After a full page, the scan continues from that page's last key. If the client accepted a key
/// that is out of range or out of order, the scan could skip keys or loop forever.
#[tokio::test(start_paused = true)]
async fn scan_rejects_pairs_that_are_out_of_range_or_out_of_order() {
    crate::clock::drive();
    for out_of_place in [&b"b"[..], b"z", b"f"] {
        let server = server(move |path, request| {
            (path == RAW_SCAN).then(|| {
                let request = kvrpcpb::RawScanRequest::decode(request).unwrap();
                let pair = |key: &[u8]| kvrpcpb::KvPair {
                    key: Bytes::copy_from_slice(key),
                    ..Default::default()
                };
                let response = kvrpcpb::RawScanResponse {
                    kvs: vec![pair(out_of_place); request.limit as usize],
                    ..Default::default()
                };
                Reply::Respond(response.encode_to_vec())
            })
        })
        .await;
        let client = client(&server).await;
        for reverse in [false, true] {
            let scan = Scan {
                start: Bytes::from_static(b"c"),
                end: Bytes::from_static(b"g"),
                reverse,
                ..Scan::default()
            };
            let error = finishes(client.scan(scan)).await.unwrap_err();
            assert!(matches!(error, Error::Malformed(_)), "{error:?}");
        }
    }
}

/// The client follows the hint once and then looks up the region again, so a wrong hint does not
/// fail the operation.
#[tokio::test(start_paused = true)]
async fn client_recovers_from_a_hint_to_a_nonexistent_leader() {
    crate::clock::drive();
    let hints = Arc::new(Mutex::new(0));
    let count = hints.clone();
    let server = server(move |path, request| match path {
        "/tikvpb.Tikv/RawGet" if *count.lock() < 3 => {
            *count.lock() += 1;
            let nobody = metapb::Peer {
                id: 999,
                store_id: 999,
                ..Default::default()
            };
            let error = errorpb::Error {
                not_leader: Some(errorpb::NotLeader {
                    region_id: 2,
                    leader: Some(nobody),
                }),
                ..Default::default()
            };
            let response = kvrpcpb::RawGetResponse {
                region_error: Some(error),
                ..Default::default()
            };
            Some(Reply::Respond(response.encode_to_vec()))
        }
        "/pdpb.PD/GetStore" => {
            let request = pdpb::GetStoreRequest::decode(request).unwrap();
            (request.store_id == 999).then(|| {
                let mut header = header().unwrap();
                header.error = Some(pdpb::Error {
                    r#type: pdpb::ErrorType::EntryNotFound.into(),
                    message: "there is no store 999".into(),
                });
                let response = pdpb::GetStoreResponse {
                    header: Some(header),
                    ..Default::default()
                };
                Reply::Respond(response.encode_to_vec())
            })
        }
        _ => None,
    })
    .await;
    let client = client(&server).await;
    let value = finishes(client.get(b"a")).await.unwrap();
    assert_eq!(value.as_deref(), Some(&b"v"[..]));
    assert_eq!(*hints.lock(), 3);
}

/// Members with invalid addresses are ignored, and the number of endpoints is capped.
#[tokio::test(start_paused = true)]
async fn members_with_invalid_addresses_are_ignored() {
    crate::clock::drive();
    let server = server(|path, _| {
        (path == GET_MEMBERS).then(|| {
            let wrong = ["http://a b:1", "http://a/b:1", "nonsense", "http://a\n:1"];
            let urls = wrong.map(str::to_owned).into_iter();
            let member = pdpb::Member {
                client_urls: urls
                    .chain((0..100_000).map(|n| format!("http://h{n}:1")))
                    .collect(),
                ..Default::default()
            };
            let response = pdpb::GetMembersResponse {
                header: header(),
                members: vec![member],
                ..Default::default()
            };
            Reply::Respond(response.encode_to_vec())
        })
    })
    .await;
    let client = client(&server).await;
    let known = client.scheduler().endpoints();
    assert_eq!(known.len(), 1024);
    assert!(
        known[1..].iter().all(|one| one.starts_with('h')),
        "{:?}",
        &known[..9]
    );
}

/// Another cluster has taken over the address of a known node.
#[tokio::test(start_paused = true)]
async fn members_of_another_cluster_are_refused() {
    crate::clock::drive();
    let responses = Arc::new(Mutex::new([CLUSTER, CLUSTER, 8, 0].into_iter()));
    let server = server(move |path, _| {
        (path == GET_MEMBERS).then(|| {
            let response = pdpb::GetMembersResponse {
                header: Some(pdpb::ResponseHeader {
                    cluster_id: responses.lock().next().unwrap(),
                    error: None,
                }),
                ..Default::default()
            };
            Reply::Respond(response.encode_to_vec())
        })
    })
    .await;
    let client = client(&server).await;
    client.scheduler().members().await.unwrap();
    for _ in 0..2 {
        let error = client.scheduler().members().await.unwrap_err();
        assert!(matches!(error, Error::Malformed(_)), "{error:?}");
        assert_eq!(client.scheduler().cluster_id(), CLUSTER);
    }
}

#[tokio::test(start_paused = true)]
async fn call_times_out_if_the_response_body_never_arrives() {
    crate::clock::drive();
    let server = server(|path, _| match path {
        "/pdpb.PD/GetRegionByID" => {
            let mut found = found(0);
            let other = metapb::Peer {
                id: 99,
                store_id: honest::STORE + 1,
                ..Default::default()
            };
            found.region.as_mut().unwrap().peers.push(other);
            Some(Reply::Respond(found.encode_to_vec()))
        }
        _ => path.starts_with("/stratapb.").then_some(Reply::Hang),
    })
    .await;
    let client = client(&server).await;
    let admin = client.admin();
    let error = finishes(admin.status()).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    let moving = admin.transfer_leader(2, honest::STORE + 1);
    let error = finishes(moving).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    let mut clerk = Clerk::new(client);
    let error = finishes(clerk.append(b"a", "v")).await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn missing_or_non_increasing_timestamps_are_rejected() {
    crate::clock::drive();
    let given = Arc::new(Mutex::new(
        [Some(5), None, Some(5), Some(4), Some(6)].into_iter(),
    ));
    let server = server(move |path, _| {
        (path == "/pdpb.PD/Tso").then(|| {
            let physical = given.lock().next().unwrap();
            let response = pdpb::TsoResponse {
                header: header(),
                count: 1,
                timestamp: physical.map(|physical| pdpb::Timestamp {
                    physical,
                    ..Default::default()
                }),
            };
            Reply::Respond(response.encode_to_vec())
        })
    })
    .await;
    let client = client(&server).await;
    let mut timestamps = Timestamps::new(client.scheduler());
    assert_eq!(finishes(timestamps.take(1)).await.unwrap().physical, 5);
    for _ in 0..3 {
        let error = finishes(timestamps.take(1)).await.unwrap_err();
        assert!(matches!(error, Error::Malformed(_)), "{error:?}");
    }
    assert_eq!(finishes(timestamps.take(1)).await.unwrap().physical, 6);
}

/// The client sanitizes a server's message, because the command line prints it on the user's
/// terminal.
#[tokio::test(start_paused = true)]
async fn server_message_is_cut_to_one_line_without_control_characters() {
    crate::clock::drive();
    let message = format!("\u{1b}[2J\r{}\nmore", "x".repeat(100_000));
    let server = server(move |path, _| {
        let response = kvrpcpb::RawGetResponse {
            error: message.clone(),
            ..Default::default()
        };
        (path == "/tikvpb.Tikv/RawGet").then(|| Reply::Respond(response.encode_to_vec()))
    })
    .await;
    let error = client(&server).await.get(b"a").await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }), "{error:?}");
    check_line(&error);
}
