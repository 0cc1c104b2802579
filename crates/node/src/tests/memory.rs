//! Tests in which requests and responses exceed the memory budgets of a node. The node runs with
//! the lowest allowed memory limit.

use std::convert::Infallible;

use futures::future::join_all;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use strata_proto::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use tonic::codegen::http;
use tonic::{Code, Status};

use super::batch::Batch;
use super::*;
use strata_server::internal::forward;
use strata_server::internal::{BACKLOG_AGE_MAX, MEMORY_WAIT_MAX};

const MIB: usize = 1 << 20;
const MEMORY_WAITS: &str = "strata_request_memory_waits_total";
const STALLED: u64 = 13;

type Stalled = Vec<(http::Response<tonic::body::Body>, oneshot::Sender<Bytes>)>;

/// Starts a node with budgets of 16 MiB for requests and 32 MiB for responses.
async fn small_node() -> (TestNode, Context) {
    let mut config = long_timeouts();
    config.set("server.memory-limit", "256MiB").unwrap();
    config.set("store.max-write-wait", "1m").unwrap();
    let served = TestNode::start_with(config).await;
    let mut context = context(&mut PdClient::new(served.channel().await), b"k").await;
    context.max_execution_duration_ms = 60_000;
    (served, context)
}

fn put(context: &Context, number: u64, value: &Bytes) -> RawPutRequest {
    RawPutRequest {
        context: Some(context.clone()),
        key: format!("k{number:03}").into(),
        value: value.clone(),
        ..Default::default()
    }
}

/// Starts a call whose body begins with `pieces`. The body ends when the returned sender is
/// dropped.
fn send_bytes(
    channel: Channel,
    call: &str,
    pieces: &[&[u8]],
) -> (
    impl Future<Output = http::Response<tonic::body::Body>> + use<>,
    oneshot::Sender<Bytes>,
) {
    let (sender, end) = oneshot::channel();
    let pieces: Vec<_> = pieces
        .iter()
        .map(|piece| Bytes::copy_from_slice(piece))
        .collect();
    let pieces = stream::iter(pieces).chain(stream::once(end).filter_map(async |last| last.ok()));
    let body = StreamBody::new(pieces.map(|piece| Ok::<_, Infallible>(Frame::data(piece))));
    let request = http::Request::post(format!("/tikvpb.Tikv/{call}"))
        .header("content-type", "application/grpc");
    (
        forward(channel, request.body(tonic::body::Body::new(body)).unwrap()),
        sender,
    )
}

async fn wait_for_count(served: &TestNode, counter: &str, least: u64) {
    until(async || {
        let page = served.get_page("/metrics").await;
        let count = page
            .lines()
            .find_map(|line| line.strip_prefix(counter)?.trim().parse().ok());
        if count >= Some(least) {
            Ok(())
        } else {
            Err((counter, count))
        }
    })
    .await;
}

/// Starts `STALLED` messages, and sends only the length prefix of each. The messages stay
/// incomplete until the returned value is dropped.
async fn announce_requests(channel: &Channel) -> Stalled {
    // Each length prefix announces 16 MiB, and the node reserves that much memory until the
    // reservation times out. The messages get their reservations one after another, so together
    // they exhaust the request budget for a minute.
    let announce = async || {
        let (response, sender) = send_bytes(channel.clone(), "BatchCommands", &[&[0, 1, 0, 0, 0]]);
        (response.await, sender)
    };
    join_all((0..STALLED).map(|_| announce())).await
}

/// Exhausts the request budget until the returned value is dropped. One stalled message holds the
/// whole budget, and the other stalled messages wait for memory.
async fn stall_requests(served: &TestNode, channel: &Channel) -> Stalled {
    let stalled = announce_requests(channel).await;
    wait_for_count(served, MEMORY_WAITS, STALLED - 1).await;
    stalled
}

async fn code_of(response: http::Response<tonic::body::Body>) -> Code {
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    Status::from_header_map(body.trailers().unwrap_or(&parts.headers))
        .unwrap()
        .code()
}

/// Without flow control, the region's queue would reject most of these writes as busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_beyond_the_request_budget_wait_and_succeed() {
    let (served, context) = small_node().await;
    let (channel, value) = (served.channel().await, Bytes::from(vec![b'v'; MIB]));
    let mut batch = Batch::open(channel.clone()).await;
    let puts = (0..80).map(|number| {
        (
            number,
            RequestCmd::RawPut(put(&context, number % 8, &value)),
        )
    });
    let sent = std::time::Instant::now();
    batch.send(puts).await;
    let mut written = 0;
    for (id, reply) in batch.responses(80).await {
        let Some(ResponseCmd::RawPut(response)) = reply else {
            panic!("{id}: {reply:?}");
        };
        written += usize::from(response == RawPutResponse::default());
        // On a slow machine, a command may wait so long for memory that the node rejects it with a
        // busy error.
        let busy = response
            .region_error
            .as_ref()
            .and_then(|error| error.server_is_busy.as_ref());
        let is_late = busy.is_some_and(|busy| busy.reason == "deadline is exceeded")
            && sent.elapsed() >= MEMORY_WAIT_MAX;
        assert!(
            response == RawPutResponse::default() || is_late,
            "{id}: {response:?}"
        );
    }
    assert!(written > 0, "every put was refused");

    // These calls share one connection. The calls that wait for memory must not exhaust the
    // connection's HTTP/2 window.
    let calls = (0..100).map(async |number| {
        let mut client = TikvClient::new(channel.clone());
        client.raw_put(put(&context, number % 8, &value)).await
    });
    for response in join_all(calls).await {
        assert_eq!(response.unwrap().into_inner(), RawPutResponse::default());
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_stalled_message_blocks_only_large_requests() {
    let (served, context) = small_node().await;
    let channel = served.channel().await;
    let stalled = stall_requests(&served, &channel).await;

    let mut client = TikvClient::new(channel.clone());
    let small = client.raw_put(put(&context, 0, &"v".into())).await;
    assert_eq!(small.unwrap().into_inner(), RawPutResponse::default());
    timestamp(&served).await;
    // At most 128 calls may wait for memory, so send 129. One call is rejected immediately, and the
    // other calls complete once memory is available.
    let value = Bytes::from(vec![b'v'; MIB / 4]);
    let calls =
        (1..=129).map(async |number| client.clone().raw_put(put(&context, number, &value)).await);
    let mut calls: stream::FuturesUnordered<_> = calls.collect();
    let refused = calls.next().await.unwrap().unwrap().into_inner();
    assert!(refused.region_error.unwrap().server_is_busy.is_some());
    drop(stalled);
    while let Some(response) = calls.next().await {
        assert_eq!(response.unwrap().into_inner(), RawPutResponse::default());
    }
    served.stop().await;
}

/// Sends `waits` large puts, followed by one small put. Each large put is forced to wait for memory
/// for the time given by `wait`, which delays the small put. The node must not execute the small
/// put, because its client may have timed out and written the key again.
async fn check_delayed_put_is_not_executed(waits: u64, wait: Duration) {
    let (served, context) = small_node().await;
    let channel = served.channel().await;
    let mut stalled = stall_requests(&served, &channel).await;
    let mut batch = Batch::open(channel.clone()).await;
    for number in 0..=waits {
        let value = vec![0; if number < waits { 48 << 10 } else { 1 }].into();
        let put = RequestCmd::RawPut(put(&context, number, &value));
        batch.send([(number, put)]).await;
    }
    let mut counted = STALLED - 1;
    let ended = batch.end();
    let holding = async {
        for _ in 0..waits {
            counted += 1;
            wait_for_count(&served, MEMORY_WAITS, counted).await;
            // Queue more stalled messages behind the waiting put, so that the next put has to wait
            // too.
            let next = announce_requests(&channel).await;
            counted += STALLED;
            wait_for_count(&served, MEMORY_WAITS, counted).await;
            tokio::time::sleep(wait).await;
            drop(std::mem::replace(&mut stalled, next));
        }
        std::future::pending().await
    };
    // On a slow machine, the node may end the stream before all large puts have waited.
    let status: Status = tokio::select! {
        biased;
        status = ended => status,
        never = holding => never,
    };
    drop(stalled);
    assert_eq!(status.code(), Code::Unavailable);
    let get = RawGetRequest {
        key: put(&context, waits, &Bytes::new()).key,
        context: Some(context),
        ..Default::default()
    };
    let response = TikvClient::new(channel).raw_get(get).await.unwrap();
    assert!(response.into_inner().not_found);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_delayed_by_one_long_memory_wait_is_not_executed() {
    check_delayed_put_is_not_executed(1, MEMORY_WAIT_MAX).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_delayed_by_several_short_memory_waits_is_not_executed() {
    check_delayed_put_is_not_executed(3, BACKLOG_AGE_MAX / 3 + Duration::from_millis(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_beyond_the_response_budget_return_all_pairs() {
    let (served, context) = small_node().await;
    let (channel, value) = (served.channel().await, Bytes::from(vec![b'v'; MIB]));
    let mut client = TikvClient::new(channel.clone());
    for number in 0..40 {
        client.raw_put(put(&context, number, &value)).await.unwrap();
    }
    let limits = [12, 12, 12, 40, 12, 12];
    let scan = |limit| RawScanRequest {
        context: Some(context.clone()),
        start_key: "k".into(),
        limit,
        ..Default::default()
    };
    let mut batch = Batch::open(channel).await;
    batch
        .send((0..).zip(limits.map(|limit| RequestCmd::RawScan(scan(limit)))))
        .await;
    // The client has not read any response yet.
    wait_for_count(&served, "strata_response_memory_waits_total", 4).await;
    for (response, limit) in batch
        .responses(limits.len())
        .await
        .into_values()
        .zip(limits)
    {
        let Some(ResponseCmd::RawScan(response)) = response else {
            panic!("not the response to a scan");
        };
        assert_eq!(
            (response.region_error, response.kvs.len()),
            (None, limit as usize)
        );
        assert!(response.kvs.iter().all(|pair| pair.value == value));
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_broken_message_framing_ends_the_call() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let cases: [(&[&[u8]], Code); 6] = [
        // A valid message with an unknown field, whose length prefix arrives in pieces.
        (&[&[0, 0], &[], &[0, 0, 2, 0x78], &[1]], Code::Ok),
        (&[&[0, 0]], Code::Internal),
        (&[&[0, 0, 0, 0, 9, 0x78]], Code::Internal),
        (&[&[0, 0, 0, 0, 2, 0x0a], &[9]], Code::Internal),
        (&[&[1, 0, 0, 0, 0]], Code::Internal),
        (&[&[0, 0xff, 0xff, 0xff, 0xff]], Code::OutOfRange),
    ];
    for call in ["BatchCommands", "RawGet"] {
        for (pieces, code) in cases {
            let response = send_bytes(channel.clone(), call, pieces).0;
            let response = response.await;
            assert_eq!(code_of(response).await, code, "{call}: {pieces:?}");
        }
    }
    served.stop().await;
}
