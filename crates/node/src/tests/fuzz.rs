//! Sends arbitrary bytes to the RPCs and HTTP endpoints of a running node.
//!
//! The node runs in the test process, and the calls use a real socket and a pass-through codec.
//! Each call must succeed or fail in time, no handler may panic, and the node must still serve at
//! the end.
//!
//! The messages here are valid before they are mutated, so they reach deep into their handlers.
//! `fuzz_table` covers every RPC without such samples.

use std::time::Duration;

use bytes::{Buf, BufMut};
use prost::Message;
use strata_mutator::Mutator;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{
    AddUser, ChangeAccessRequest, ChangeGrant, ChangeKeyspaceRequest, ChangesRequest, FeedRange,
    LoadCommand, LoadRequest, RegionReports, SnapshotFrame, SnapshotOffer, StoreHello, StoredPair,
    SurveyRequest, SyncAccessRequest, TransferLeaderRequest, Version1Use, change_grant,
    snapshot_frame::Frame,
};
use strata_proto::tikvpb::BatchCommandsRequest;
use strata_proto::tikvpb::batch_commands_request::{Request as Command, request::Cmd};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use super::*;
use strata_server::internal::PREFACE;

/// Number of calls per run, unless `FUZZ_CASES` overrides it.
const CALLS: u64 = 1600;
/// The gRPC timeout of each call.
const CALL_TIME: Duration = Duration::from_millis(100);
/// Time after which a response counts as missing.
pub(super) const RESPONSE_TIME: Duration = Duration::from_secs(60);

/// A codec that passes message bytes through unchanged.
#[derive(Clone, Copy, Default)]
pub(super) struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// A service's streaming and unary methods, and the valid messages that the fuzzer mutates.
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) streams: &'static [&'static str],
    pub(super) calls: &'static [&'static str],
    pub(super) corpus: Vec<Vec<u8>>,
}

fn services(context: &Context, cluster_id: u64) -> Vec<Service> {
    let (context, key) = (Some(context.clone()), Bytes::from_static(b"k"));
    let pd_header = Some(RequestHeader {
        cluster_id,
        ..RequestHeader::default()
    });
    let command = DataCommand {
        session: Some(SessionOperation {
            session_id: vec![0; 20].into(),
            sequence: 1,
            ..SessionOperation::default()
        }),
        body: Some(Body::Append(AppendCommand {
            key: key.clone(),
            value: key.clone(),
            ..AppendCommand::default()
        })),
    };
    let hello = StoreHello {
        cluster_id,
        store_id: 1,
        incarnation: 7,
        to_store_id: 1,
        address: "127.0.0.1:1".to_owned(),
        keepalive_ms: 0,
        election_timeout_us: 400_000,
        level: KNOWN_LEVEL,
        ..StoreHello::default()
    };
    let frames = [
        Frame::Hello(hello),
        Frame::Offer(SnapshotOffer {
            message: Some(RaftMessage::default()),
        }),
    ];
    let frames = frames.map(|frame| SnapshotFrame { frame: Some(frame) }.encode_to_vec());
    let get = RawGetRequest {
        context: context.clone(),
        key: key.clone(),
        ..RawGetRequest::default()
    };
    let put = RawPutRequest {
        context: context.clone(),
        key: key.clone(),
        value: key.clone(),
        ..RawPutRequest::default()
    };
    let scan = RawScanRequest {
        context: context.clone(),
        limit: 10,
        ..RawScanRequest::default()
    };
    let commands = [
        Cmd::RawGet(get.clone()),
        Cmd::RawPut(put.clone()),
        Cmd::RawScan(scan.clone()),
        Cmd::Gc(GcRequest::default()),
    ];
    let batch = BatchCommandsRequest {
        request_ids: (1..=commands.len() as u64).collect(),
        requests: commands.map(|cmd| Command { cmd: Some(cmd) }).into(),
    };
    let get_region = GetRegionRequest {
        header: pd_header.clone(),
        region_key: key,
        ..GetRegionRequest::default()
    };
    let tso = TsoRequest {
        header: pd_header,
        count: 1,
        ..TsoRequest::default()
    };
    let open = OpenSessionRequest {
        context: context.clone(),
        ..Default::default()
    };
    let execute = ExecuteRequest {
        context,
        command: Some(command),
    };
    let reports = RegionReports {
        cluster_id,
        store_id: 1,
        ..RegionReports::default()
    };
    let transfer = TransferLeaderRequest {
        region_id: 2,
        to_store_id: 1,
    };
    let sync = SyncAccessRequest {
        cluster_id: 0,
        store_id: 1,
        decisions: Some(Default::default()),
        boot: 0,
    };
    let changes = ChangesRequest {
        context: open.context.clone(),
        ranges: Vec::from_iter((0..4).map(|space| FeedRange {
            space,
            ..FeedRange::default()
        })),
        after_index: 6,
        journal_ms: 1000,
        ..ChangesRequest::default()
    };
    let survey = SurveyRequest {
        context: open.context.clone(),
        ranges: changes.ranges.clone(),
        start: "k".into(),
        ..SurveyRequest::default()
    };
    let load = LoadRequest {
        context: open.context.clone(),
        command: Some(LoadCommand {
            space: 0,
            pairs: vec![StoredPair {
                key: "k".into(),
                value: "v".into(),
                expires_at_ms: 1,
            }],
        }),
    };
    vec![
        Service {
            name: "tikvpb.Tikv",
            streams: &["BatchCommands"],
            calls: &[
                "RawGet",
                "RawBatchGet",
                "RawGetKeyTTL",
                "RawPut",
                "RawBatchPut",
                "RawDelete",
                "RawBatchDelete",
                "RawDeleteRange",
                "RawScan",
                "RawBatchScan",
                "RawCompareAndSwap",
                "RawChecksum",
            ],
            corpus: vec![
                get.encode_to_vec(),
                put.encode_to_vec(),
                scan.encode_to_vec(),
                batch.encode_to_vec(),
            ],
        },
        Service {
            name: "pdpb.PD",
            streams: &["Tso"],
            calls: &[
                "GetMembers",
                "AllocID",
                "GetStore",
                "GetAllStores",
                "GetRegion",
                "GetPrevRegion",
                "GetRegionByID",
                "ScanRegions",
                "GetClusterInfo",
            ],
            corpus: vec![get_region.encode_to_vec(), tso.encode_to_vec()],
        },
        Service {
            name: "stratapb.Clerk",
            streams: &[],
            calls: &["OpenSession", "Execute"],
            corpus: vec![open.encode_to_vec(), execute.encode_to_vec()],
        },
        Service {
            name: "stratapb.Feed",
            streams: &[],
            calls: &["Changes", "Survey"],
            corpus: vec![changes.encode_to_vec(), survey.encode_to_vec()],
        },
        Service {
            name: "stratapb.Bulk",
            streams: &[],
            calls: &["Dump", "Load"],
            // Both messages start with a valid context, so they pass the region checks.
            corpus: vec![open.encode_to_vec(), load.encode_to_vec()],
        },
        Service {
            name: "stratapb.StoreTransport",
            streams: &["SendSnapshot"],
            calls: &[
                "ReportRegions",
                "ReplaceStore",
                "ChecksumReplica",
                "MeasureUsage",
            ],
            corpus: [vec![reports.encode_to_vec()], frames.to_vec()].concat(),
        },
        Service {
            name: "stratapb.Strata",
            streams: &["VerifyStore"],
            calls: &[
                "TransferLeader",
                "Status",
                "MergeRegion",
                "Restore",
                "ReportBackup",
                "Erasures",
                "VerifyStore",
                "VerifyRegion",
                "Usage",
            ],
            corpus: vec![transfer.encode_to_vec()],
        },
        Service {
            name: "stratapb.Strata",
            streams: &[],
            calls: &["ChangeAccess", "GetAccess", "ChangeKeyspace"],
            corpus: access_changes(),
        },
        Service {
            name: "stratapb.StoreTransport",
            streams: &[],
            calls: &["SyncAccess"],
            // Omit the cluster ID. With a valid ID, the node could adopt an access policy that
            // denies the test's later calls.
            corpus: vec![sync.encode_to_vec()],
        },
    ]
}

/// Returns encoded requests that change users and keyspaces. These requests cannot revoke the
/// test's own access, because a node without TLS refuses to enable access control.
fn access_changes() -> Vec<Vec<u8>> {
    let add = Change::AddUser(AddUser {
        name: "app".to_owned(),
        role: 0,
    });
    let grant = Change::Grant(ChangeGrant {
        user: "app".to_owned(),
        keys: Some(change_grant::Keys::Prefix("k".into())),
        read_only: true,
    });
    let of_user = |change| ChangeAccessRequest {
        caller: String::new(),
        caller_names: None,
        change: Some(change),
    };
    let of_keyspace = |action| ChangeKeyspaceRequest {
        action,
        name: "app".to_owned(),
        id: None,
    };
    let users = [add, grant, Change::Enable(true)].map(|change| of_user(change).encode_to_vec());
    let keyspaces = (0..4).map(|action| of_keyspace(action).encode_to_vec());
    users.into_iter().chain(keyspaces).collect()
}

/// Makes one call with corrupted messages. For a stream, returns whether it was opened.
pub(super) async fn call(
    channel: Channel,
    path: String,
    messages: Vec<Bytes>,
    streams: bool,
) -> Result<(), Status> {
    let path = PathAndQuery::try_from(path).expect("a valid path");
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.expect("the node keeps running");
    if streams {
        let mut request = Request::new(tokio_stream::iter(messages));
        request.set_timeout(CALL_TIME);
        let mut responses = grpc.streaming(request, path, Raw).await?.into_inner();
        let drained = async { while let Ok(Some(_)) = responses.message().await {} };
        // Do not wait for the stream to end, because the node may keep it open for as long as
        // the client does.
        let _ = tokio::time::timeout(CALL_TIME / 2, drained).await;
        Ok(())
    } else {
        let mut request = Request::new(messages.into_iter().next().unwrap_or_default());
        request.set_timeout(CALL_TIME);
        grpc.unary(request, path, Raw).await.map(drop)
    }
}

impl TestNode {
    /// Opens a Raft message stream with a corrupted handshake, and reads until the node closes it.
    async fn send_handshake(&self, mutator: &mut Mutator, hello: &StoreHello) {
        let mut sent = PREFACE.to_vec();
        let hello = hello.encode_to_vec();
        sent.extend((hello.len() as u32).to_le_bytes());
        sent.extend(hello);
        sent.extend(mutator.noise(60));
        if mutator.one_in(4) {
            sent = mutator.bytes(&sent);
            // Keep the preface's first byte, or the node would treat the connection as HTTP.
            sent.insert(0, PREFACE[0]);
        } else {
            let end = mutator.number() as usize % sent.len();
            let damaged = mutator.bytes(&sent[end..]);
            sent.truncate(end.max(1));
            sent.extend(damaged);
        }
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        // The node may close the stream before all bytes are written.
        let _ = stream.write_all(&sent).await;
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
}

pub(super) fn damaged(mutator: &mut Mutator, corpus: &[Vec<u8>]) -> Bytes {
    let real = mutator.pick(corpus).clone();
    match mutator.number() % 8 {
        0 => real.into(),
        1 => mutator.bytes(&real).into(),
        2 => mutator.noise(60).into(),
        _ => mutator.message(&real).into(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzz_every_call_and_page_of_a_node() {
    let before = panics();
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let services = services(&context, served.cluster_id);
    // Make API v1 transactional first. Otherwise a corrupted request could make it raw, and
    // transactional calls would be rejected before reaching their handlers.
    let refusal = transactions::set_api_v1(&served, Version1Use::Transactional).await;
    assert_eq!(refusal, None);
    let of_transactions = fuzz_txn::services(&context, served.cluster_id, timestamp(&served).await);
    for seed in strata_mutator::seeds("calls of a node", CALLS) {
        let mutator = &mut Mutator::new(seed);
        let group = if mutator.one_in(2) {
            &services
        } else {
            &of_transactions
        };
        let service = mutator.pick(group);
        let streams = !service.streams.is_empty() && mutator.one_in(3);
        let names = if streams {
            service.streams
        } else {
            service.calls
        };
        let path = format!("/{}/{}", service.name, mutator.pick(names));
        let messages = (0..1 + mutator.number() % 3).map(|_| damaged(mutator, &service.corpus));
        let messages: Vec<Bytes> = messages.collect();
        let one = call(channel.clone(), path.clone(), messages, streams);
        let completed = tokio::time::timeout(RESPONSE_TIME, one).await;
        assert!(completed.is_ok(), "seed {seed}: {path} got no response");
        assert_eq!(panics(), before, "seed {seed}: {path}");
    }
    let hello = StoreHello {
        cluster_id: served.cluster_id,
        store_id: 2,
        to_store_id: 1,
        election_timeout_us: 400_000,
        level: KNOWN_LEVEL,
        ..StoreHello::default()
    };
    for seed in strata_mutator::seeds("greetings to a node", 200) {
        let mutator = &mut Mutator::new(seed);
        let completed =
            tokio::time::timeout(RESPONSE_TIME, served.send_handshake(mutator, &hello)).await;
        assert!(completed.is_ok(), "seed {seed}: a stream was not ended");
        assert_eq!(panics(), before, "seed {seed}: a stream");
    }
    for seed in strata_mutator::seeds("pages of a node", 200) {
        let mutator = &mut Mutator::new(seed);
        let pages = [
            "/debug/regions/2",
            "/status",
            "/pd/api/v1/regions?a=1",
            "/pd/api/v2/keyspaces?limit=1&page_token=1",
            "/metrics",
            "/x",
        ];
        let page = mutator.pick(&pages).as_bytes().to_vec();
        let mut page = mutator.bytes(&page);
        page.retain(|byte| byte.is_ascii_graphic());
        let page = format!("/{}", String::from_utf8_lossy(&page));
        let response = tokio::time::timeout(RESPONSE_TIME, served.get_page(&page)).await;
        assert!(response.is_ok(), "seed {seed}: {page} got no response");
    }
    assert_eq!(panics(), before);
    let health = served.get_page("/healthz").await;
    assert!(health.starts_with("HTTP/1.1 200"), "{health}");
    let put = RawPutRequest {
        context: Some(context),
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"after all"),
        ..RawPutRequest::default()
    };
    let response = TikvClient::new(channel)
        .raw_put(put)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response, RawPutResponse::default());
    served.stop().await;
}
