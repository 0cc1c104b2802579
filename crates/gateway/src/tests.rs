//! Requests that end before they reach a cluster.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{StreamExt, stream};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use super::*;
use crate::document::Document;
use crate::json::{Data, Integer};
use crate::problem::Problem;
use crate::query::Query;
use crate::state::REQUESTS_MAX;

/// The node's address is invalid, so a valid request fails at once with `unavailable`.
fn gateway(memory_bytes: usize) -> Arc<Gateway> {
    Gateway::new(Settings {
        node: crate::OwnNode {
            address: String::new(),
            pipes: tokio::sync::mpsc::channel(1).0,
        },
        security: None,
        memory_bytes,
        wait_bytes: memory_bytes,
        hosts: vec!["kv.example".into(), "node1".into(), "pod.example.".into()],
        is_enabled: Arc::new(|| true),
        is_cut_off: Arc::new(|| false),
        keyspaces: Arc::new(|_| vec!["shop".into()]),
        default_keyspace: Arc::new(|_| None),
        stopping: tokio::sync::watch::channel(false).1,
    })
}

fn request(method: &str, target: &str, body: impl Into<Body>) -> Option<Request<Body>> {
    Request::builder()
        .method(method)
        .uri(format!("/api/{target}"))
        .header("host", "localhost")
        .body(body.into())
        .ok()
}

async fn problem(gateway: Arc<Gateway>, request: Request<Body>) -> Problem {
    gateway.execute(None, request).await.unwrap_err()
}

/// A put whose body stops after `bytes`.
fn stalled_put(bytes: usize) -> Request<Body> {
    let first = stream::iter([Ok::<_, Infallible>(vec![0; bytes])]);
    request(
        "PUT",
        "kv/a",
        Body::from_stream(first.chain(stream::pending())),
    )
    .unwrap()
}

#[tokio::test]
async fn plaintext_request_needs_a_host_that_cannot_be_rebound() {
    for (host, code) in [
        ("127.0.0.1:2379", Code::NoRoute),
        ("[::1]:2379", Code::NoRoute),
        ("KV.example", Code::NoRoute),
        ("kv.example.:2379", Code::NoRoute),
        ("pod.example", Code::NoRoute),
        ("node1", Code::NoRoute),
        ("node1.", Code::Host),
        ("kv.example..", Code::Host),
        ("localhost.other.example", Code::Host),
        ("127.0.0.1.other.example", Code::Host),
        ("", Code::Host),
    ] {
        let mut request = request("GET", "", ()).unwrap();
        request
            .headers_mut()
            .insert("host", HeaderValue::from_static(host));
        assert_eq!(problem(gateway(0), request).await.code, code, "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_callers_are_limited_in_number_memory_and_time() {
    for (callers, bytes, limit) in [
        (REQUESTS_MAX, 1, "1024 requests"),
        (3, 256 << 10, "server.memory-limit"),
    ] {
        let gateway = gateway(1 << 20);
        let slow = Vec::from_iter(
            (0..callers).map(|_| tokio::spawn(problem(gateway.clone(), stalled_put(bytes)))),
        );
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let refusal = problem(gateway.clone(), stalled_put(bytes)).await;
        assert!(
            refusal.code == Code::Unavailable && refusal.detail.contains(limit),
            "{refusal:?}"
        );
        for caller in slow {
            assert_eq!(
                caller.await.unwrap().detail,
                "the body did not arrive within 10 s"
            );
        }
        assert_eq!(gateway.memory_used(), 0);
    }
}

#[tokio::test]
async fn bad_input_duration_at_the_limit_of_its_type_is_invalid() {
    let request = request("GET", "txn/a?at=-18446744073709551615s1000ms", ()).unwrap();
    assert_eq!(problem(gateway(0), request).await.code, Code::Invalid);
}

#[test]
fn integer_may_have_any_form_that_is_exact() {
    for (text, expected) in [
        ("60.0", Some(60)),
        ("-6e1", Some(-60)),
        ("9007199254740991.0", Some((1 << 53) - 1)),
        ("9223372036854775807", Some(i64::MAX)),
        ("9007199254740993.0", None),
        ("9223372036854775808", None),
        ("1.5", None),
        ("1e999", None),
        (r#""1""#, None),
    ] {
        assert_eq!(
            serde_json::from_str(text).ok(),
            expected.map(Integer),
            "{text}"
        );
    }
    assert!("-1.0".parse::<Integer<u64>>().is_err());
}

const REQUESTS: &[&str] = &[
    "GET txn?prefix=a%ff&start=b+&end=c&limit=10&reverse=true&at=-1h10m ",
    "GET txn/a%2Fb?keyspace=k&at=2026-05-04T12:30:00Z ",
    "GET txn?prefix=a&after=12-0123456789abcdef&wait=30 ",
    "GET txn/a?after=%2212-0123456789abcdef%22 ",
    "GET history/a%ff?at=-10m&limit=10 ",
    "GET history?prefix=a&keyspace=k ",
    "GET watch?key=a&snapshot=true ",
    "PUT kv/a?ttl=5 value",
    "PUT txn/?key=.. value",
    r#"POST kv {"key":{"hex":"ff"},"old":null,"new":"é","ttl":1}"#,
    r#"POST kv {"key":"a","add":1.0,"ttl":6e1}"#,
    r#"POST lock/a {"owner":"o","ttl":60.0,"wait":1.0}"#,
    "PUT kv/a?ttl=60.0 value",
    r#"POST txn {"check":[{"key":"a","version":null},{"lock":"l","token":"1"}],"delete":["a"]}"#,
    r#"POST lock/a {"owner":"o","ttl":3,"token":"7"}"#,
];

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_bytes_survive_json_and_queries(bytes: Vec<u8>) {
        let data = Data(Bytes::from(bytes));
        let mut document = Document::new(&MemoryBudget::new(usize::MAX));
        document.push_json(&data).unwrap();
        // The body yields a chunk only once the previous one is dropped, so each chunk is copied
        // instead of kept.
        let chunks = document.into_response("").into_body().into_data_stream();
        let sent = futures::executor::block_on(chunks.map(|chunk| chunk.unwrap().to_vec()).concat());
        prop_assert_eq!(&serde_json::from_slice::<Data>(&sent)?, &data);
        let mut query = Query::default();
        query.set("start", data.0.clone());
        query.set("end", data.0);
        prop_assert_eq!(Query::parse(&query.to_string()[1..], "start end").unwrap(), query);
    }

    #[test]
    fn bad_input_never_panics(
        valid in select(REQUESTS),
        edits in prop::collection::vec((any::<Index>(), 0..3_usize, r#"[ -~é]{0,2}|9{19}|%"#), 0..3),
    ) {
        let mut text = Vec::from_iter(valid.chars());
        for (place, removed, inserted) in &edits {
            let start = place.index(text.len());
            text.splice(start..text.len().min(start + removed), inserted.chars());
        }
        let text = String::from_iter(text);
        if let [method, target, body] = Vec::from_iter(text.splitn(3, ' '))[..]
            && let Some(request) = request(method, target, body.to_owned())
        {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
            let problem = runtime.block_on(problem(gateway(1 << 20), request));
            // A panic in the request's task would be reported as `unknown`.
            prop_assert_ne!(problem.code, Code::Unknown);
            prop_assert!(!edits.is_empty() || problem.code == Code::Unavailable, "{:?}", problem);
        }
    }
}

/// Returns the status and the HTML of a page of the key browser.
async fn browse(gateway: Arc<Gateway>, target: &str, host: &'static str) -> (u16, String) {
    let mut request = request("GET", target, ()).unwrap();
    (request.headers_mut()).insert("host", HeaderValue::from_static(host));
    let (head, body) = gateway.serve(None, request).await.into_parts();
    assert_eq!(head.headers["content-type"], "text/html; charset=utf-8");
    let body = axum::body::to_bytes(body, 1 << 20).await.unwrap();
    (
        head.status.as_u16(),
        String::from_utf8(body.into()).unwrap(),
    )
}

#[tokio::test]
async fn head_of_a_page_is_that_of_its_get() {
    let head = request("HEAD", "browse?at=soon", ()).unwrap();
    let response = gateway(1 << 20).serve(None, head).await;
    let (status, page) = browse(gateway(1 << 20), "browse?at=soon", "localhost").await;
    assert_eq!(response.status(), status);
    assert_eq!(response.headers()[CONTENT_LENGTH], page.len().to_string());
}

#[tokio::test]
async fn every_page_obeys_the_host_check_and_the_limits_of_the_api() {
    for target in [
        "browse",
        "browse?key=a",
        "browse?key=a&kind=raw",
        "browse?history=true",
    ] {
        let gateway = gateway(1 << 20);
        let (status, page) = browse(gateway.clone(), target, "other.example").await;
        assert!(status == 403 && page.contains("unknown host"), "{page}");
        assert!(!page.contains("shop"), "{page}");

        let unsent = gateway
            .clone()
            .serve(None, request("GET", target, ()).unwrap())
            .await;
        assert!(gateway.memory_used() > 0);
        drop(unsent);

        let mut held = gateway.budget.reservation();
        held.resize(1 << 20).unwrap();
        let (status, page) = browse(gateway.clone(), target, "localhost").await;
        assert!(
            status == 503 && page.contains("memory of the HTTP API"),
            "{page}"
        );
        drop(held);

        let _requests = gateway
            .requests
            .try_acquire_many(REQUESTS_MAX as u32)
            .unwrap();
        let (status, page) = browse(gateway.clone(), target, "localhost").await;
        assert!(status == 503 && page.contains("1024 requests"), "{page}");
        assert_eq!(gateway.memory_used(), 0);
    }
}
