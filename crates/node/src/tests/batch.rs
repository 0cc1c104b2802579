//! Tests of the `BatchCommands` stream over a real socket.

use std::collections::BTreeMap;

use strata_proto::tikvpb::batch_commands_request::{
    Request as Command, request::Cmd as RequestCmd,
};
use strata_proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use strata_proto::tikvpb::{
    BatchCommandsEmptyRequest, BatchCommandsEmptyResponse, BatchCommandsRequest,
    BatchCommandsResponse,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status, Streaming};

use super::fuzz::Raw;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The client's end of a stream.
pub(super) struct Batch {
    messages: mpsc::Sender<BatchCommandsRequest>,
    responses: Streaming<BatchCommandsResponse>,
}

impl Batch {
    pub(super) async fn open(channel: Channel) -> Batch {
        Batch::open_with(TikvClient::new(channel)).await
    }

    async fn open_with(client: TikvClient<Channel>) -> Batch {
        let (messages, receiver) = mpsc::channel(16);
        let stream = ReceiverStream::new(receiver);
        let responses = client
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
            .batch_commands(stream)
            .await
            .unwrap();
        Batch {
            messages,
            responses: responses.into_inner(),
        }
    }

    pub(super) async fn send(&self, commands: impl IntoIterator<Item = (u64, RequestCmd)>) {
        let mut message = BatchCommandsRequest::default();
        for (id, command) in commands {
            message.request_ids.push(id);
            message.requests.push(Command { cmd: Some(command) });
        }
        self.messages.send(message).await.unwrap();
    }

    /// Reads the next `count` responses, and returns them by request ID.
    pub(super) async fn responses(&mut self, count: usize) -> BTreeMap<u64, Option<ResponseCmd>> {
        let mut found = BTreeMap::new();
        while found.len() < count {
            let message = timeout(TIMEOUT, self.responses.message()).await;
            let message = message.expect("a response in time").unwrap().unwrap();
            assert_eq!(message.request_ids.len(), message.responses.len());
            for (id, response) in message.request_ids.into_iter().zip(message.responses) {
                let earlier = found.insert(id, response.cmd);
                assert_eq!(earlier, None, "{id} has two responses");
            }
        }
        assert_eq!(found.len(), count, "more responses than commands");
        found
    }

    /// Returns the status with which the node closes the stream.
    pub(super) async fn end(&mut self) -> Status {
        let ended = async {
            loop {
                match self.responses.message().await {
                    Err(status) => return status,
                    Ok(response) => {
                        assert!(response.is_some(), "the stream ended without an error")
                    }
                }
            }
        };
        timeout(TIMEOUT, ended)
            .await
            .expect("the stream ends in time")
    }
}

fn put(context: &Context, key: &'static str, value: &'static str) -> RequestCmd {
    RequestCmd::RawPut(RawPutRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from_static(value.as_bytes()),
        ..Default::default()
    })
}

fn get(context: &Context, key: &'static str) -> RequestCmd {
    RequestCmd::RawGet(RawGetRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(key.as_bytes()),
        ..Default::default()
    })
}

fn value(response: &Option<ResponseCmd>) -> &[u8] {
    match response {
        Some(ResponseCmd::RawGet(response)) => &response.value,
        other => panic!("{other:?} is not a response to a get"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_responds_to_each_command_with_the_matching_type() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel.clone()).await;
    batch
        .send([(7, put(&context, "k1", "1")), (3, put(&context, "k2", "2"))])
        .await;
    let done = Some(ResponseCmd::RawPut(RawPutResponse::default()));
    let responses = batch.responses(2).await;
    assert_eq!(responses, BTreeMap::from([(3, done.clone()), (7, done)]));

    let scan = RequestCmd::RawScan(RawScanRequest {
        context: Some(context.clone()),
        start_key: Bytes::from_static(b"k"),
        end_key: Bytes::from_static(b"l"),
        limit: 10,
        ..Default::default()
    });
    let mut foreign_family = RawPutRequest {
        context: Some(context.clone()),
        ..Default::default()
    };
    foreign_family.cf = "lock".to_owned();
    let commands = [
        (1, get(&context, "k1")),
        (2, get(&context, "absent")),
        (3, scan),
        (4, RequestCmd::RawPut(foreign_family)),
        // An empty batch put succeeds without reaching a region.
        (5, RequestCmd::RawBatchPut(RawBatchPutRequest::default())),
        (6, RequestCmd::Gc(Default::default())),
        (8, RequestCmd::Flush(Default::default())),
        (
            9,
            RequestCmd::Empty(BatchCommandsEmptyRequest { test_id: 5 }),
        ),
        (10, RequestCmd::GetHealthFeedback(Default::default())),
    ];
    batch.send(commands).await;
    let mut responses = batch.responses(9).await;
    assert_eq!(value(&responses[&1]), b"1");
    let absent = responses.remove(&2).unwrap();
    assert!(matches!(absent, Some(ResponseCmd::RawGet(response)) if response.not_found));
    let scanned = responses.remove(&3).unwrap();
    assert!(matches!(scanned, Some(ResponseCmd::RawScan(response)) if response.kvs.len() == 2));
    let refused = responses.remove(&4).unwrap();
    assert!(
        matches!(refused, Some(ResponseCmd::RawPut(response)) if response.error.contains("lock"))
    );
    let nothing = Some(ResponseCmd::RawBatchPut(RawBatchPutResponse::default()));
    assert_eq!(responses[&5], nothing);
    // Unsupported commands report an error in their response type's error field.
    let unserved = responses.remove(&6).unwrap();
    assert!(matches!(unserved, Some(ResponseCmd::Gc(response)) if response.error.is_some()));
    let unserved = responses.remove(&8).unwrap();
    assert!(matches!(unserved, Some(ResponseCmd::Flush(response)) if response.errors.len() == 1));
    let empty = BatchCommandsEmptyResponse { test_id: 5 };
    assert_eq!(responses[&9], Some(ResponseCmd::Empty(empty)));
    assert!(matches!(
        responses[&10],
        Some(ResponseCmd::GetHealthFeedback(_))
    ));

    // After the client closes its side of the stream, pending commands still get responses.
    batch.send([(1, put(&context, "k1", "last"))]).await;
    drop(batch.messages);
    let last = timeout(TIMEOUT, batch.responses.message()).await.unwrap();
    assert_eq!(last.unwrap().unwrap().request_ids, [1]);
    let end = timeout(TIMEOUT, batch.responses.message()).await.unwrap();
    assert_eq!(end.unwrap(), None);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_on_a_batch_stream_is_counted_in_metrics() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel).await;
    let mut execute = async |command: RequestCmd| {
        batch.send([(1, command)]).await;
        batch.responses(1).await.remove(&1).flatten().unwrap()
    };
    let (loser, start) = (timestamp(&served).await, timestamp(&served).await);
    // The first write waits until the API v1 mode is decided. Retry the write if the decision takes
    // too long.
    let prewritten = until(async || {
        match execute(RequestCmd::Prewrite(transactions::prewrite(
            &context, start,
        )))
        .await
        {
            ResponseCmd::Prewrite(response) if response.region_error.is_none() => Ok(response),
            other => Err(other),
        }
    });
    assert_eq!(prewritten.await.errors, []);
    let read = execute(RequestCmd::Get(transactions::get(
        &context,
        timestamp(&served).await,
    )))
    .await;
    let ResponseCmd::Get(GetResponse {
        error: Some(error), ..
    }) = read
    else {
        panic!("{read:?}")
    };
    assert_eq!(error.locked.unwrap().lock_version, start);
    let commit_version = timestamp(&served).await;
    let commit = CommitRequest {
        context: Some(context.clone()),
        start_version: start,
        keys: vec!["k".into()],
        commit_version,
    };
    let committed = execute(RequestCmd::Commit(commit)).await;
    assert!(
        matches!(
            &committed,
            ResponseCmd::Commit(CommitResponse {
                region_error: None,
                error: None,
                ..
            })
        ),
        "{committed:?}"
    );
    let read = execute(RequestCmd::Get(transactions::get(&context, commit_version))).await;
    assert!(
        matches!(&read, ResponseCmd::Get(response) if response.value == "v"),
        "{read:?}"
    );
    let late = execute(RequestCmd::Prewrite(transactions::prewrite(
        &context, loser,
    )))
    .await;
    assert!(
        matches!(&late, ResponseCmd::Prewrite(response) if response.errors[0].conflict.is_some()),
        "{late:?}"
    );
    let metrics = served.get_page("/metrics").await;
    for line in [
        "strata_txn_prewrites_total{mode=\"two_phase\"} 1",
        "strata_txn_write_conflicts_total 1",
        "strata_txn_locked_total 1",
    ] {
        assert!(
            metrics.lines().any(|found| found == line),
            "{line}: {metrics}"
        );
    }
    wait_for_page(&served, "/", "Conflicts/s").await;
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_batch_with_ambiguous_ids_ends_the_stream() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let command = || Command {
        cmd: Some(put(&context, "k", "bad")),
    };
    let unequal = BatchCommandsRequest {
        requests: vec![command(), command()],
        request_ids: vec![1],
    };
    let repeated = BatchCommandsRequest {
        requests: vec![command(), command()],
        request_ids: vec![1, 1],
    };
    for (message, expected) in [(unequal, "2 commands with 1"), (repeated, "command ID 1")] {
        let mut batch = Batch::open(channel.clone()).await;
        batch.messages.send(message).await.unwrap();
        let status = batch.end().await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(expected), "{status}");
    }
    // Neither message was executed, and the connection is still usable.
    let mut batch = Batch::open(channel).await;
    batch.send([(1, get(&context, "k"))]).await;
    assert_eq!(value(&batch.responses(1).await[&1]), b"");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_batch_with_too_many_commands_ends_the_stream() {
    let served = TestNode::start().await;
    let mut batch = Batch::open(served.channel().await).await;
    let empty = || RequestCmd::Empty(BatchCommandsEmptyRequest::default());
    batch.send((0..65_536).map(|id| (id, empty()))).await;
    assert_eq!(batch.responses(65_536).await.len(), 65_536);
    batch.send((0..65_537).map(|id| (id, empty()))).await;
    let status = batch.end().await;
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_batch_stream_survives_invalid_commands() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let mut own = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel.clone()).await;
    // A message without commands gets no response.
    batch.send([]).await;
    let nothing = BatchCommandsRequest {
        requests: vec![Command { cmd: None }],
        request_ids: vec![1],
    };
    batch.messages.send(nothing).await.unwrap();
    assert_eq!(batch.responses(1).await, BTreeMap::from([(1, None)]));

    // A command for another cluster must fail, even if the command's response type has no field for
    // an error string.
    own.cluster_id = served.cluster_id;
    let mut foreign = own.clone();
    foreign.cluster_id = served.cluster_id ^ 1;
    let keys = RawBatchGetRequest {
        context: Some(foreign.clone()),
        ..Default::default()
    };
    let commands = [
        (1, put(&foreign, "k", "foreign")),
        (2, RequestCmd::RawBatchGet(keys)),
        (3, put(&own, "k", "own")),
    ];
    batch.send(commands).await;
    let mut responses = batch.responses(3).await;
    let text = "is for cluster";
    let put = responses.remove(&1).unwrap();
    assert!(matches!(put, Some(ResponseCmd::RawPut(response)) if response.error.contains(text)));
    let keys = responses.remove(&2).unwrap();
    assert!(matches!(keys, Some(ResponseCmd::RawBatchGet(response))
        if response.region_error.clone().unwrap().message.contains(text)));
    batch.send([(1, get(&own, "k"))]).await;
    assert_eq!(value(&batch.responses(1).await[&1]), b"own");

    // A command from a later protocol version, encoded as field 99 of a request.
    let bytes = [&[0x0a, 0x03, 0x9a, 0x06, 0x00][..], &[0x12, 0x01, 0x05]].concat();
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/tikvpb.Tikv/BatchCommands");
    let request = Request::new(tokio_stream::iter([Bytes::from(bytes)]));
    let responses = grpc.streaming(request, path, Raw).await.unwrap();
    let response = timeout(TIMEOUT, responses.into_inner().message()).await;
    let response = response.unwrap().unwrap().expect("a response");
    // An empty response, followed by the request ID.
    assert_eq!(response[..], [0x0a, 0x00, 0x12, 0x01, 0x05]);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_batch_stream_works_and_enforces_the_command_limit() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let client = TikvClient::new(channel).send_compressed(Gzip);
    let mut batch = Batch::open_with(client.accept_compressed(Gzip)).await;
    let stored: Bytes = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
    let large = RawPutRequest {
        context: Some(context.clone()),
        key: "k".into(),
        value: stored.clone(),
        ..Default::default()
    };
    batch.send([(1, RequestCmd::RawPut(large))]).await;
    batch.responses(1).await;
    batch.send([(2, get(&context, "k"))]).await;
    assert_eq!(value(&batch.responses(1).await[&2]), stored);

    let empty = || RequestCmd::Empty(BatchCommandsEmptyRequest::default());
    batch.send((0..65_537).map(|id| (id, empty()))).await;
    assert_eq!(batch.end().await.code(), Code::ResourceExhausted);
    served.stop().await;
}

/// Raft's tasks run on the same thread as the batch stream. They would stall if a single poll of
/// the stream spawned a task for every command.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn large_batch_yields_to_other_tasks() {
    const COMMANDS: usize = 10_000;
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel).await;
    let (stop, mut stopped) = oneshot::channel();
    let bystander = tokio::spawn(async move {
        let (metrics, mut spawned_max) = (Handle::current().metrics(), 0);
        while stopped.try_recv().is_err() {
            let before = metrics.num_alive_tasks();
            tokio::task::yield_now().await;
            spawned_max = spawned_max.max(metrics.num_alive_tasks().saturating_sub(before));
        }
        spawned_max
    });
    let gets = (0..COMMANDS as u64).map(|id| (id, get(&context, "k")));
    batch.send(gets).await;
    batch.responses(COMMANDS).await;
    stop.send(()).unwrap();
    let spawned_max = bystander.await.unwrap();
    assert!(spawned_max < COMMANDS / 10, "{spawned_max} tasks in a turn");
    served.stop().await;
}

/// The Go client puts up to 128 commands into a message, regardless of their size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_accepts_messages_above_the_unary_size_limit() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let puts = (0..70).map(|number| RawPutRequest {
        context: Some(context.clone()),
        key: format!("k{number}").into(),
        value: value.clone(),
        ..Default::default()
    });
    let puts: Vec<RawPutRequest> = puts.collect();
    let pairs = puts.iter().map(|put| KvPair {
        key: put.key.clone(),
        value: put.value.clone(),
        ..Default::default()
    });
    let unary = RawBatchPutRequest {
        context: Some(context.clone()),
        pairs: pairs.collect(),
        ..Default::default()
    };
    let refused = TikvClient::new(channel.clone()).raw_batch_put(unary).await;
    assert_eq!(refused.unwrap_err().code(), Code::OutOfRange);

    let mut batch = Batch::open(channel).await;
    batch
        .send((0..).zip(puts.into_iter().map(RequestCmd::RawPut)))
        .await;
    for (id, response) in batch.responses(70).await {
        // Some puts may have to wait for capacity, but all get a response.
        let Some(ResponseCmd::RawPut(response)) = response else {
            panic!("{id}: {response:?}");
        };
        assert_eq!(response.error, "");
    }
    served.stop().await;
}

/// After a stream breaks, the Go client resends its puts. The original puts may still be waiting
/// for a leader, and must not be executed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_cancels_parked_commands_when_its_stream_ends() {
    // The other two stores refuse connections, so no leader is elected and requests stay parked.
    let (listener, address) = port().await;
    let mut addresses = BTreeMap::from([(1, address)]);
    let _others = [2, 3].map(|id| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        addresses.insert(id, socket.local_addr().unwrap().to_string());
        socket
    });
    let dir = new_dir(&[1, 2, 3], 1, 7);
    // Set the park time to the test's timeout, so that a parked request cannot expire during the
    // test. Only a cancellation can then remove it.
    let mut config = stable_connections();
    config.server.park_time = TIMEOUT;
    let served = TestNode::start_configured(1, listener, addresses, dir, config).await;
    let wait_for = async |counter: &str, count: u64| {
        let line = format!("\nstrata_store_requests_{counter}_total {count}\n");
        wait_for_page(&served, "/metrics", &line).await;
    };
    let put_within = |time: Duration| {
        let region = Context {
            region_id: 2,
            max_execution_duration_ms: time.as_millis() as u64,
            ..Default::default()
        };
        put(&region, "\u{1}", "v")
    };
    let mut kept = Batch::open(served.channel().await).await;
    let broken = Batch::open(served.channel().await).await;
    kept.send([(1, put_within(TIMEOUT))]).await;
    broken.send([(1, put_within(TIMEOUT))]).await;
    wait_for("parked", 2).await;
    drop(broken);
    wait_for("dropped", 1).await;
    // The other stream still gets responses, and its first put is still parked.
    kept.send([(2, put_within(Duration::from_millis(1)))]).await;
    assert!(kept.responses(1).await.contains_key(&2));
    drop(kept);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_node_says_that_it_has_not_read_the_rest_of_a_stream() {
    let served = TestNode::start().await;
    let mut batch = Batch::open(served.channel().await).await;
    let ended = async move { batch.end().await };
    let (status, ()) = tokio::join!(ended, served.stop());
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.metadata().contains_key(strata_proto::REST_UNREAD));
}
