//! Tests how the client handles each response: when it continues, retries or reports an unknown
//! outcome.

use super::*;
use strata_client::{Error, Scan};

#[tokio::test(start_paused = true)]
async fn scans_cross_regions_in_both_directions() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    let names: Vec<Bytes> = (b'a'..=b'z')
        .flat_map(|first| (0..50).map(move |i| format!("{}{i:02}", first as char).into()))
        .collect();
    let pairs = names.iter().map(|name| (name.clone(), name.clone()));
    client.batch_put(pairs.collect(), 0).await.unwrap();
    let scan = async |scan: Scan| -> Vec<Bytes> {
        let rows = client.scan(scan).await.unwrap();
        rows.into_iter().map(|(key, _)| key).collect()
    };
    assert_eq!(scan(Scan::default()).await, names);
    let mut reverse = names.clone();
    reverse.reverse();
    let back = Scan {
        reverse: true,
        ..Scan::default()
    };
    assert_eq!(scan(back.clone()).await, reverse);
    let limited = Scan {
        limit: Some(700),
        ..back
    };
    assert_eq!(scan(limited).await, reverse[..700]);
    let part = Scan {
        start: "g10".into(),
        end: "p".into(),
        reverse: true,
        ..Scan::default()
    };
    let mut expected = names[310..750].to_vec();
    expected.reverse();
    assert_eq!(scan(part).await, expected);
}

#[tokio::test(start_paused = true)]
async fn reverse_scan_looks_up_its_boundary_again_if_no_region_precedes_it() {
    crate::clock::drive();
    let server = Scripted::start().await;
    server.client(|_| {}).await.put(b"a", "1").await.unwrap();
    let client = server.client(|_| {}).await;
    client.put(b"h", "2").await.unwrap();
    server.state.lock().unwrap().lookups = 0;
    server.state.lock().unwrap().lacks_previous_region = true;
    let below = Scan {
        end: "h".into(),
        reverse: true,
        ..Scan::default()
    };
    assert_eq!(
        client.scan(below).await.unwrap(),
        [(Bytes::from("a"), Bytes::from("1"))]
    );
    // The cached region at `h`, and the one before it.
    assert_eq!(server.state.lock().unwrap().lookups, 2);
}

#[tokio::test(start_paused = true)]
async fn refused_request_is_retried_until_the_leader_is_found() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    server.plant([not_leader(None), not_leader(Some(20)), not_leader(Some(21))]);
    client.put(b"a", "1").await.unwrap();
    assert_eq!(client.get(b"a").await.unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(server.requests(), 5);
}

#[tokio::test(start_paused = true)]
async fn circular_leader_hints_do_not_cause_a_busy_loop() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    server.plant((0..10_000).map(|i| not_leader(Some(20 + i % 2))));
    let error = client.put(b"a", "1").await.unwrap_err();
    assert!(error.is_retryable(), "{error:?}");
    assert!(
        server.requests() < 100,
        "{} requests in 3 s",
        server.requests()
    );
    assert!(server.state.lock().unwrap().pairs.is_empty());
}

#[tokio::test(start_paused = true)]
async fn write_with_a_lost_response_is_retried_only_if_allowed() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    server.plant([Fault::Lose]);
    let error = client.compare_and_swap(b"a", None, "1").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    assert_eq!(server.requests(), 1);
    // A put is retried, unless `repeat_unknown_writes` is off.
    server.plant([Fault::Hang]);
    client.put(b"a", "2").await.unwrap();
    assert_eq!(server.requests(), 3);
    let careful = server
        .client(|options| options.repeat_unknown_writes = false)
        .await;
    server.plant([Fault::Lose]);
    let error = careful.put(b"a", "3").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    assert_eq!(server.requests(), 4);
    // After a lost response, the outcome stays unknown even if all retries are refused.
    server.plant([Fault::Hang]);
    server.plant((0..10_000).map(|_| not_leader(None)));
    let error = client.put(b"a", "4").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn undetermined_write_is_not_retried_despite_a_leader_hint() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    server.plant([Fault::Refuse(Box::new(errorpb::Error {
        not_leader: Some(errorpb::NotLeader {
            region_id: 2,
            leader: Some(peer(21)),
        }),
        undetermined_result: Some(Default::default()),
        ..Default::default()
    }))]);
    let error = client.compare_and_swap(b"a", None, "1").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    assert_eq!(server.requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn new_epoch_is_learned_from_the_region_error() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    client.put(b"a", "1").await.unwrap();
    let lookups = server.state.lock().unwrap().lookups;
    server.state.lock().unwrap().version = 2;
    client.put(b"a", "2").await.unwrap();
    client.put(b"z", "2").await.unwrap();
    assert_eq!(
        server.state.lock().unwrap().lookups,
        lookups,
        "the client queried the scheduler"
    );
}

#[tokio::test(start_paused = true)]
async fn read_from_an_unresponsive_server_times_out() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server
        .client(|options| options.operation_timeout = Duration::from_secs(1))
        .await;
    server.plant((0..100).map(|_| Fault::Hang));
    let begun = tokio::time::Instant::now();
    let error = client.get(b"a").await.unwrap_err();
    assert!(matches!(error, Error::Exhausted { .. }), "{error:?}");
    assert!(
        begun.elapsed() < Duration::from_secs(3),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn oversized_read_is_retried_in_halves() {
    crate::clock::drive();
    let store = Scripted::start().await;
    let client = store.client(|_| {}).await;
    let keys: Vec<Bytes> = (b'a'..=b'z').map(|c| Bytes::from(vec![c])).collect();
    for (at, key) in keys.iter().enumerate() {
        let value = vec![b'v'; if at % 5 == 0 { 90 } else { 9 }];
        client.put(&key[..], value).await.unwrap();
    }
    let everything = client.scan(Scan::default()).await.unwrap();
    assert_eq!(everything.len(), 26);
    store.state.lock().unwrap().response_bytes_max = Some(100);
    let reverse = Scan {
        reverse: true,
        ..Scan::default()
    };
    assert_eq!(client.scan(Scan::default()).await.unwrap(), everything);
    let mut backwards = client.scan(reverse).await.unwrap();
    backwards.reverse();
    assert_eq!(backwards, everything);
    assert_eq!(client.batch_get(keys).await.unwrap(), everything);
}

#[tokio::test(start_paused = true)]
async fn split_with_a_lost_response_is_confirmed_by_region_lookup() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    let split = async |keys: &[&'static str]| {
        let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::from(*key)).collect();
        client.admin().split_region(4, &keys).await
    };
    let refused = split(&["p", "h"]).await;
    assert!(matches!(refused, Err(Error::Refused { .. })), "{refused:?}");
    server.plant([Fault::Lose]);
    let parts = split(&["p", "h"]).await.unwrap();
    let ids: Vec<u64> = parts.iter().map(|part| part.id).collect();
    assert_eq!(ids, [2, 3, 4]);
    // The response to this split is lost. The client's lookup then finds no region that starts at
    // `q`, so the split did not happen.
    server.plant([Fault::Lose]);
    let refused = split(&["h", "q"]).await;
    assert!(matches!(refused, Err(Error::Refused { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn call_is_not_retried_or_split_after_permission_is_denied() {
    const DENIED: &str = "permission denied: no grant";
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = server.client(|_| {}).await;
    let denied = Fault::Refuse(Box::new(errorpb::Error {
        message: DENIED.into(),
        ..too_large()
    }));
    server.plant(vec![denied; 3]);
    let errors = [
        client.put(b"a", "1").await.unwrap_err(),
        client
            .batch_get(vec!["a".into(), "b".into()])
            .await
            .unwrap_err(),
        client.scan(Scan::default()).await.unwrap_err(),
    ];
    for error in errors {
        let message = DENIED.to_owned();
        assert_eq!(error, Error::Refused { message });
    }
    assert_eq!(server.requests(), 3);
}
