//! `BatchCommands` over a real socket: many calls in one stream.

use std::collections::BTreeMap;

use strata_proto::tikvpb::batch_commands_request::{Request as Command, request::Cmd as Asked};
use strata_proto::tikvpb::batch_commands_response::response::Cmd as Told;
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

const PATIENCE: Duration = Duration::from_secs(60);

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

    pub(super) async fn send(&self, commands: impl IntoIterator<Item = (u64, Asked)>) {
        let mut message = BatchCommandsRequest::default();
        for (id, command) in commands {
            message.request_ids.push(id);
            message.requests.push(Command { cmd: Some(command) });
        }
        self.messages.send(message).await.unwrap();
    }

    /// The next so many answers, by their ids.
    pub(super) async fn responses(&mut self, count: usize) -> BTreeMap<u64, Option<Told>> {
        let mut found = BTreeMap::new();
        while found.len() < count {
            let message = timeout(PATIENCE, self.responses.message()).await;
            let message = message.expect("an answer in time").unwrap().unwrap();
            assert_eq!(message.request_ids.len(), message.responses.len());
            for (id, response) in message.request_ids.into_iter().zip(message.responses) {
                let earlier = found.insert(id, response.cmd);
                assert_eq!(earlier, None, "{id} has two answers");
            }
        }
        assert_eq!(found.len(), count, "more answers than commands");
        found
    }

    /// How the node ends the stream.
    pub(super) async fn end(&mut self) -> Status {
        let ended = async {
            loop {
                match self.responses.message().await {
                    Err(status) => return status,
                    Ok(response) => assert!(response.is_some(), "it ended without a reason"),
                }
            }
        };
        timeout(PATIENCE, ended).await.expect("the end in time")
    }
}

fn put(context: &Context, key: &'static str, value: &'static str) -> Asked {
    Asked::RawPut(RawPutRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from_static(value.as_bytes()),
        ..Default::default()
    })
}

fn get(context: &Context, key: &'static str) -> Asked {
    Asked::RawGet(RawGetRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(key.as_bytes()),
        ..Default::default()
    })
}

fn value(told: &Option<Told>) -> &[u8] {
    match told {
        Some(Told::RawGet(response)) => &response.value,
        other => panic!("{other:?} is no answer to a get"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_answers_each_command_in_its_own_type() {
    let served = Served::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel.clone()).await;
    batch
        .send([(7, put(&context, "k1", "1")), (3, put(&context, "k2", "2"))])
        .await;
    let done = Some(Told::RawPut(RawPutResponse::default()));
    let responses = batch.responses(2).await;
    assert_eq!(responses, BTreeMap::from([(3, done.clone()), (7, done)]));

    let scan = Asked::RawScan(RawScanRequest {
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
    let asked = [
        (1, get(&context, "k1")),
        (2, get(&context, "absent")),
        (3, scan),
        (4, Asked::RawPut(foreign_family)),
        // Nothing to write: no region has to be asked.
        (5, Asked::RawBatchPut(RawBatchPutRequest::default())),
        (6, Asked::Gc(Default::default())),
        (8, Asked::Flush(Default::default())),
        (9, Asked::Empty(BatchCommandsEmptyRequest { test_id: 5 })),
        (10, Asked::GetHealthFeedback(Default::default())),
    ];
    batch.send(asked).await;
    let mut responses = batch.responses(9).await;
    assert_eq!(value(&responses[&1]), b"1");
    let absent = responses.remove(&2).unwrap();
    assert!(matches!(absent, Some(Told::RawGet(response)) if response.not_found));
    let scanned = responses.remove(&3).unwrap();
    assert!(matches!(scanned, Some(Told::RawScan(response)) if response.kvs.len() == 2));
    let refused = responses.remove(&4).unwrap();
    assert!(matches!(refused, Some(Told::RawPut(response)) if response.error.contains("lock")));
    let nothing = Some(Told::RawBatchPut(RawBatchPutResponse::default()));
    assert_eq!(responses[&5], nothing);
    // What is not served says so where the type has its errors.
    let unserved = responses.remove(&6).unwrap();
    assert!(matches!(unserved, Some(Told::Gc(response)) if response.error.is_some()));
    let unserved = responses.remove(&8).unwrap();
    assert!(matches!(unserved, Some(Told::Flush(response)) if response.errors.len() == 1));
    let empty = BatchCommandsEmptyResponse { test_id: 5 };
    assert_eq!(responses[&9], Some(Told::Empty(empty)));
    assert!(matches!(responses[&10], Some(Told::GetHealthFeedback(_))));

    // The client has said all, and is answered to the end.
    batch.send([(1, put(&context, "k1", "last"))]).await;
    drop(batch.messages);
    let last = timeout(PATIENCE, batch.responses.message()).await.unwrap();
    assert_eq!(last.unwrap().unwrap().request_ids, [1]);
    let end = timeout(PATIENCE, batch.responses.message()).await.unwrap();
    assert_eq!(end.unwrap(), None);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_runs_a_transaction_and_metrics_count_it() {
    let served = Served::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel).await;
    let mut ask = async |command: Asked| {
        batch.send([(1, command)]).await;
        batch.responses(1).await.remove(&1).flatten().unwrap()
    };
    let (loser, start) = (timestamp(&served).await, timestamp(&served).await);
    // The first write waits for the decision about API v1, and is retried if that is slow.
    let prewritten =
        until(
            async || match ask(Asked::Prewrite(transactions::prewrite(&context, start))).await {
                Told::Prewrite(response) if response.region_error.is_none() => Ok(response),
                other => Err(other),
            },
        );
    assert_eq!(prewritten.await.errors, []);
    let read = ask(Asked::Get(transactions::get(
        &context,
        timestamp(&served).await,
    )))
    .await;
    let Told::Get(GetResponse {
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
    let committed = ask(Asked::Commit(commit)).await;
    assert!(
        matches!(
            &committed,
            Told::Commit(CommitResponse {
                region_error: None,
                error: None,
                ..
            })
        ),
        "{committed:?}"
    );
    let read = ask(Asked::Get(transactions::get(&context, commit_version))).await;
    assert!(
        matches!(&read, Told::Get(response) if response.value == "v"),
        "{read:?}"
    );
    let late = ask(Asked::Prewrite(transactions::prewrite(&context, loser))).await;
    assert!(
        matches!(&late, Told::Prewrite(response) if response.errors[0].conflict.is_some()),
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
    page_holds(&served, "/", "Conflicts/s").await;
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_batch_whose_answers_could_not_be_told_apart_ends_the_stream() {
    let served = Served::start().await;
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
    for (message, words) in [(unequal, "2 commands with 1"), (repeated, "command ID 1")] {
        let mut batch = Batch::open(channel.clone()).await;
        batch.messages.send(message).await.unwrap();
        let status = batch.end().await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert!(status.message().contains(words), "{status}");
    }
    // Neither message was begun, and the connection goes on.
    let mut batch = Batch::open(channel).await;
    batch.send([(1, get(&context, "k"))]).await;
    assert_eq!(value(&batch.responses(1).await[&1]), b"");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_batch_beyond_its_budget_ends_the_stream() {
    let served = Served::start().await;
    let mut batch = Batch::open(served.channel().await).await;
    let empty = || Asked::Empty(BatchCommandsEmptyRequest::default());
    batch.send((0..65_536).map(|id| (id, empty()))).await;
    assert_eq!(batch.responses(65_536).await.len(), 65_536);
    batch.send((0..65_537).map(|id| (id, empty()))).await;
    let status = batch.end().await;
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_batch_with_commands_that_cannot_be_served_goes_on() {
    let served = Served::start().await;
    let channel = served.channel().await;
    let mut own = context(&mut PdClient::new(channel.clone()), b"k").await;
    let mut batch = Batch::open(channel.clone()).await;
    // A message without commands has no answer.
    batch.send([]).await;
    let nothing = BatchCommandsRequest {
        requests: vec![Command { cmd: None }],
        request_ids: vec![1],
    };
    batch.messages.send(nothing).await.unwrap();
    assert_eq!(batch.responses(1).await, BTreeMap::from([(1, None)]));

    // For another cluster: an error, also where the type has no text for it.
    own.cluster_id = served.cluster_id;
    let mut foreign = own.clone();
    foreign.cluster_id = served.cluster_id ^ 1;
    let keys = RawBatchGetRequest {
        context: Some(foreign.clone()),
        ..Default::default()
    };
    let commands = [
        (1, put(&foreign, "k", "foreign")),
        (2, Asked::RawBatchGet(keys)),
        (3, put(&own, "k", "own")),
    ];
    batch.send(commands).await;
    let mut responses = batch.responses(3).await;
    let text = "is for cluster";
    let put = responses.remove(&1).unwrap();
    assert!(matches!(put, Some(Told::RawPut(response)) if response.error.contains(text)));
    let keys = responses.remove(&2).unwrap();
    assert!(matches!(keys, Some(Told::RawBatchGet(response))
        if response.region_error.clone().unwrap().message.contains(text)));
    batch.send([(1, get(&own, "k"))]).await;
    assert_eq!(value(&batch.responses(1).await[&1]), b"own");

    // A command of a later version: field 99 of a request.
    let bytes = [&[0x0a, 0x03, 0x9a, 0x06, 0x00][..], &[0x12, 0x01, 0x05]].concat();
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/tikvpb.Tikv/BatchCommands");
    let request = Request::new(tokio_stream::iter([Bytes::from(bytes)]));
    let responses = grpc.streaming(request, path, Raw).await.unwrap();
    let response = timeout(PATIENCE, responses.into_inner().message()).await;
    let response = response.unwrap().unwrap().expect("an answer");
    // A response without a field, and the id.
    assert_eq!(response[..], [0x0a, 0x00, 0x12, 0x01, 0x05]);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_is_compressed_in_both_directions_and_limited_after_decompression() {
    let served = Served::start().await;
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
    batch.send([(1, Asked::RawPut(large))]).await;
    batch.responses(1).await;
    batch.send([(2, get(&context, "k"))]).await;
    assert_eq!(value(&batch.responses(1).await[&2]), stored);

    let empty = || Asked::Empty(BatchCommandsEmptyRequest::default());
    batch.send((0..65_537).map(|id| (id, empty()))).await;
    assert_eq!(batch.end().await.code(), Code::ResourceExhausted);
    served.stop().await;
}

/// Raft shares the thread, so it would wait for all the tasks that one poll spawns.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn batch_of_many_commands_leaves_turns_to_other_tasks() {
    const COMMANDS: usize = 10_000;
    let served = Served::start().await;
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

/// Go puts up to 128 commands into a message, however large they are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_takes_messages_that_are_too_large_for_a_call_of_its_own() {
    let served = Served::start().await;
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
        .send((0..).zip(puts.into_iter().map(Asked::RawPut)))
        .await;
    for (id, response) in batch.responses(70).await {
        // Some may have to wait for room; all are answered.
        let Some(Told::RawPut(response)) = response else {
            panic!("{id}: {response:?}");
        };
        assert_eq!(response.error, "");
    }
    served.stop().await;
}

/// Go sends its puts again after a broken stream: those that only wait must not be executed then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_gives_up_what_waits_when_its_stream_ends() {
    // The other two stores refuse connections, so requests stay parked without a leader.
    let (listener, address) = port().await;
    let mut addresses = BTreeMap::from([(1, address)]);
    let _others = [2, 3].map(|id| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        addresses.insert(id, socket.local_addr().unwrap().to_string());
        socket
    });
    let dir = new_dir(&[1, 2, 3], 1, 7);
    // Within the time that the test waits, only a cancellation can drop a request.
    let mut config = stable_connections();
    config.server.park_time = PATIENCE;
    let served = Served::start_configured(1, listener, addresses, dir, config).await;
    let wait_for = async |counter: &str, count: u64| {
        let line = format!("\nstrata_store_requests_{counter} {count}\n");
        page_holds(&served, "/metrics", &line).await;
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
    kept.send([(1, put_within(PATIENCE))]).await;
    broken.send([(1, put_within(PATIENCE))]).await;
    wait_for("parked", 2).await;
    drop(broken);
    wait_for("dropped", 1).await;
    // The other stream still gets answers, and its first put is still parked.
    kept.send([(2, put_within(Duration::from_millis(1)))]).await;
    assert!(kept.responses(1).await.contains_key(&2));
    drop(kept);
    served.stop().await;
}
