//! A scripted server with one store and three regions. It keeps its pairs in a map, and has a queue
//! of faults to inject into the next requests.
//!
//! This module implements the server. The tests are in `calls`, `kv`, `slow_link` and `streams`.

mod calls;
mod kv;
mod slow_link;
mod streams;

use bytes::Bytes;
use futures::{StreamExt, stream};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use strata_client::{Options, RawClient};
use strata_proto::pdpb::pd_server::{Pd, PdServer};
use strata_proto::stratapb::strata_server::{Strata, StrataServer};
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Command;
use strata_proto::tikvpb::batch_commands_response::{self, response::Cmd};
use strata_proto::tikvpb::tikv_server::{Tikv, TikvServer};
use strata_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use strata_proto::{errorpb, kvrpcpb, metapb, pdpb, stratapb};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// A fault to inject into the next raw request.
#[derive(Clone)]
enum Fault {
    /// Return this region error without executing the request.
    Refuse(Box<errorpb::Error>),
    /// Execute the request, but never respond.
    Lose,
    /// Neither execute the request nor respond.
    Hang,
    /// Execute the request after [`DELAY`].
    ExecuteLate,
    /// Execute the request at once, and respond after [`DELAY`].
    RespondLate,
}

/// Half of the clients' attempt timeout.
const DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
struct State {
    pairs: BTreeMap<Bytes, Bytes>,
    faults: VecDeque<Fault>,
    requests: usize,
    /// How many of the requests arrived on a stream.
    batched: usize,
    /// Whether streams end at their next command, without executing it.
    is_stopping: bool,
    /// Maximum bytes of keys and values in a response with more than one pair.
    response_bytes_max: Option<usize>,
    lookups: usize,
    /// Whether the next lookup of a previous region finds none, as in the first region.
    lacks_previous_region: bool,
    version: u64,
}

#[derive(Clone)]
struct Scripted {
    address: Arc<str>,
    state: Arc<Mutex<State>>,
}

const BOUNDS: [&[u8]; 4] = [b"", b"h", b"p", b""];
const STORE: u64 = 7;

type RpcResult<T> = Result<Response<T>, Status>;

fn ok<T>(message: T) -> RpcResult<T> {
    Ok(Response::new(message))
}

fn header() -> Option<pdpb::ResponseHeader> {
    Some(pdpb::ResponseHeader {
        cluster_id: 9,
        error: None,
    })
}

fn peer(id: u64) -> metapb::Peer {
    metapb::Peer {
        id,
        store_id: STORE,
        ..Default::default()
    }
}

impl Scripted {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scripted = Self {
            address: listener.local_addr().unwrap().to_string().into(),
            state: Arc::default(),
        };
        scripted.state.lock().unwrap().version = 1;
        let incoming =
            tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true));
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(PdServer::new(scripted.clone()))
                .add_service(TikvServer::new(scripted.clone()))
                .add_service(StrataServer::new(scripted.clone()))
                .serve_with_incoming(incoming),
        );
        scripted
    }

    async fn client(&self, change: impl FnOnce(&mut Options)) -> RawClient {
        let mut options = Options {
            operation_timeout: Duration::from_secs(3),
            attempt_timeout: Duration::from_millis(200),
            seed: 1,
            ..Options::default()
        };
        change(&mut options);
        RawClient::connect(&[&*self.address], options)
            .await
            .unwrap()
    }

    fn plant(&self, faults: impl IntoIterator<Item = Fault>) {
        self.state.lock().unwrap().faults.extend(faults);
    }

    fn requests(&self) -> usize {
        self.state.lock().unwrap().requests
    }

    fn region(&self, index: usize) -> metapb::Region {
        metapb::Region {
            id: index as u64 + 2,
            start_key: Bytes::from_static(BOUNDS[index]),
            end_key: Bytes::from_static(BOUNDS[index + 1]),
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: 1,
                version: self.state.lock().unwrap().version,
            }),
            peers: vec![peer(index as u64 + 20)],
            ..Default::default()
        }
    }

    fn found(&self, index: usize) -> pdpb::GetRegionResponse {
        self.state.lock().unwrap().lookups += 1;
        pdpb::GetRegionResponse {
            header: header(),
            region: Some(self.region(index)),
            leader: Some(peer(index as u64 + 20)),
            ..Default::default()
        }
    }

    /// Injects the next fault, checks the region epoch, and then executes a request on the stored
    /// key-value pairs.
    async fn execute<T>(
        &self,
        context: Option<kvrpcpb::Context>,
        execute: impl FnOnce(&mut BTreeMap<Bytes, Bytes>) -> T,
        refuse: impl FnOnce(errorpb::Error) -> T,
    ) -> RpcResult<T> {
        let context = context.expect("every request has a context");
        let fault = {
            let mut state = self.state.lock().unwrap();
            state.requests += 1;
            state.faults.pop_front()
        };
        if let Some(Fault::Refuse(error)) = fault {
            return ok(refuse(*error));
        }
        if let Some(Fault::Hang) = fault {
            std::future::pending::<()>().await;
        }
        if let Some(Fault::ExecuteLate) = fault {
            tokio::time::sleep(DELAY).await;
        }
        let current = self.region((context.region_id - 2) as usize);
        if context.region_epoch != current.region_epoch {
            return ok(refuse(errorpb::Error {
                epoch_not_match: Some(errorpb::EpochNotMatch {
                    current_regions: (0..3).map(|index| self.region(index)).collect(),
                }),
                ..Default::default()
            }));
        }
        let response = execute(&mut self.state.lock().unwrap().pairs);
        if let Some(Fault::Lose) = fault {
            std::future::pending::<()>().await;
        }
        if let Some(Fault::RespondLate) = fault {
            tokio::time::sleep(DELAY).await;
        }
        ok(response)
    }

    /// Executes one command of a stream, and returns a message with its response.
    async fn execute_batched(self, id: u64, command: Command) -> BatchCommandsResponse {
        self.state.lock().unwrap().batched += 1;
        let cmd = match command {
            Command::RawGet(get) => {
                Cmd::RawGet(self.raw_get(Request::new(get)).await.unwrap().into_inner())
            }
            Command::RawPut(put) => {
                Cmd::RawPut(self.raw_put(Request::new(put)).await.unwrap().into_inner())
            }
            Command::RawDelete(delete) => {
                let deleted = self.raw_delete(Request::new(delete)).await;
                Cmd::RawDelete(deleted.unwrap().into_inner())
            }
            other => panic!("unexpected command: {other:?}"),
        };
        BatchCommandsResponse {
            request_ids: vec![id],
            responses: vec![batch_commands_response::Response { cmd: Some(cmd) }],
        }
    }
}

/// Returns whether a response is too large. As on a real store, a single pair is always allowed.
fn exceeds(pairs: &[kvrpcpb::KvPair], bytes_max: Option<usize>) -> bool {
    let bytes: usize = pairs.iter().map(|p| p.key.len() + p.value.len()).sum();
    pairs.len() > 1 && bytes_max.is_some_and(|max| bytes > max)
}

fn too_large() -> errorpb::Error {
    errorpb::Error {
        message: "the response is too large".into(),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge {
            region_id: 2,
            entry_size: 100,
        }),
        ..Default::default()
    }
}

fn region_index(key: &[u8]) -> usize {
    (0..3).rev().find(|index| BOUNDS[*index] <= key).unwrap()
}

#[tonic::async_trait]
impl Pd for Scripted {
    async fn get_members(
        &self,
        _: Request<pdpb::GetMembersRequest>,
    ) -> RpcResult<pdpb::GetMembersResponse> {
        ok(pdpb::GetMembersResponse {
            header: header(),
            ..Default::default()
        })
    }
    async fn get_cluster_info(
        &self,
        _: Request<pdpb::GetClusterInfoRequest>,
    ) -> RpcResult<pdpb::GetClusterInfoResponse> {
        ok(pdpb::GetClusterInfoResponse {
            header: header(),
            ..Default::default()
        })
    }
    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> RpcResult<pdpb::GetStoreResponse> {
        ok(pdpb::GetStoreResponse {
            header: header(),
            store: Some(metapb::Store {
                id: request.get_ref().store_id,
                address: self.address.to_string(),
                ..Default::default()
            }),
            ..Default::default()
        })
    }
    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        ok(self.found(region_index(&request.get_ref().region_key)))
    }
    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        if std::mem::take(&mut self.state.lock().unwrap().lacks_previous_region) {
            return ok(pdpb::GetRegionResponse {
                header: header(),
                ..Default::default()
            });
        }
        ok(self.found(region_index(&request.get_ref().region_key) - 1))
    }
}

/// Refuses every split. A real store also refuses a split if the client retries it after the
/// response to a successful attempt was lost.
#[tonic::async_trait]
impl Strata for Scripted {
    async fn split_region(
        &self,
        _: Request<stratapb::SplitRegionRequest>,
    ) -> RpcResult<stratapb::SplitRegionResponse> {
        let fault = self.state.lock().unwrap().faults.pop_front();
        if let Some(Fault::Lose) = fault {
            std::future::pending::<()>().await;
        }
        Err(Status::invalid_argument("the split key is at the edge"))
    }
}

/// Builds a response that contains only a region error.
macro_rules! refusing {
    ($name:ident) => {
        |error| kvrpcpb::$name {
            region_error: Some(error),
            ..Default::default()
        }
    };
}

#[tonic::async_trait]
impl Tikv for Scripted {
    async fn batch_commands(
        &self,
        request: Request<Streaming<BatchCommandsRequest>>,
    ) -> RpcResult<BoxStream<BatchCommandsResponse>> {
        let server = self.clone();
        let commands = request.into_inner().flat_map(|message| {
            let message = message.unwrap_or_default();
            stream::iter(message.request_ids.into_iter().zip(message.requests))
        });
        let responses = commands.map(move |(id, request)| {
            let server = server.clone();
            async move {
                if server.state.lock().unwrap().is_stopping {
                    let mut status = Status::unavailable("the node is stopping");
                    status
                        .metadata_mut()
                        .insert(strata_proto::REST_UNREAD, 1.into());
                    return Err(status);
                }
                Ok(server.execute_batched(id, request.cmd.unwrap()).await)
            }
        });
        ok(Box::pin(responses.buffer_unordered(usize::MAX)))
    }

    async fn raw_get(
        &self,
        request: Request<kvrpcpb::RawGetRequest>,
    ) -> RpcResult<kvrpcpb::RawGetResponse> {
        let request = request.into_inner();
        self.execute(
            request.context,
            |pairs| kvrpcpb::RawGetResponse {
                not_found: !pairs.contains_key(&request.key),
                value: pairs.get(&request.key).cloned().unwrap_or_default(),
                ..Default::default()
            },
            refusing!(RawGetResponse),
        )
        .await
    }

    async fn raw_put(
        &self,
        request: Request<kvrpcpb::RawPutRequest>,
    ) -> RpcResult<kvrpcpb::RawPutResponse> {
        let request = request.into_inner();
        self.execute(
            request.context,
            |pairs| {
                pairs.insert(request.key, request.value);
                kvrpcpb::RawPutResponse::default()
            },
            refusing!(RawPutResponse),
        )
        .await
    }

    async fn raw_delete(
        &self,
        request: Request<kvrpcpb::RawDeleteRequest>,
    ) -> RpcResult<kvrpcpb::RawDeleteResponse> {
        let request = request.into_inner();
        self.execute(
            request.context,
            |pairs| {
                pairs.remove(&request.key);
                kvrpcpb::RawDeleteResponse::default()
            },
            refusing!(RawDeleteResponse),
        )
        .await
    }

    async fn raw_scan(
        &self,
        request: Request<kvrpcpb::RawScanRequest>,
    ) -> RpcResult<kvrpcpb::RawScanResponse> {
        let request = request.into_inner();
        let index = request.context.as_ref().unwrap().region_id as usize - 2;
        let (low, high) = if request.reverse {
            (&request.end_key, &request.start_key)
        } else {
            (&request.start_key, &request.end_key)
        };
        assert!(low >= BOUNDS[index], "below the region");
        let response_bytes_max = self.state.lock().unwrap().response_bytes_max;
        assert!(BOUNDS[index + 1].is_empty() || (!high.is_empty() && high <= BOUNDS[index + 1]));
        self.execute(
            request.context,
            |pairs| {
                let mut rows: Vec<kvrpcpb::KvPair> = pairs
                    .iter()
                    .filter(|(key, _)| *key >= low && (high.is_empty() || *key < high))
                    .map(|(key, value)| kvrpcpb::KvPair {
                        key: key.clone(),
                        value: value.clone(),
                        ..Default::default()
                    })
                    .collect();
                if request.reverse {
                    rows.reverse();
                }
                rows.truncate(request.limit as usize);
                if exceeds(&rows, response_bytes_max) {
                    return kvrpcpb::RawScanResponse {
                        region_error: Some(too_large()),
                        ..Default::default()
                    };
                }
                kvrpcpb::RawScanResponse {
                    kvs: rows,
                    ..Default::default()
                }
            },
            refusing!(RawScanResponse),
        )
        .await
    }

    async fn raw_batch_get(
        &self,
        request: Request<kvrpcpb::RawBatchGetRequest>,
    ) -> RpcResult<kvrpcpb::RawBatchGetResponse> {
        let request = request.into_inner();
        let response_bytes_max = self.state.lock().unwrap().response_bytes_max;
        self.execute(
            request.context,
            |pairs| {
                let found: Vec<kvrpcpb::KvPair> = request
                    .keys
                    .iter()
                    .filter_map(|key| pairs.get_key_value(key))
                    .map(|(key, value)| kvrpcpb::KvPair {
                        key: key.clone(),
                        value: value.clone(),
                        ..Default::default()
                    })
                    .collect();
                if exceeds(&found, response_bytes_max) {
                    return kvrpcpb::RawBatchGetResponse {
                        region_error: Some(too_large()),
                        ..Default::default()
                    };
                }
                kvrpcpb::RawBatchGetResponse {
                    pairs: found,
                    ..Default::default()
                }
            },
            refusing!(RawBatchGetResponse),
        )
        .await
    }

    async fn raw_compare_and_swap(
        &self,
        request: Request<kvrpcpb::RawCompareAndSwapRequest>,
    ) -> RpcResult<kvrpcpb::RawCompareAndSwapResponse> {
        let request = request.into_inner();
        self.execute(
            request.context,
            |pairs| {
                let succeed = request.previous_not_exist && !pairs.contains_key(&request.key);
                pairs.insert(request.key, request.value);
                kvrpcpb::RawCompareAndSwapResponse {
                    succeed,
                    previous_not_exist: succeed,
                    ..Default::default()
                }
            },
            refusing!(RawCompareAndSwapResponse),
        )
        .await
    }

    async fn raw_batch_put(
        &self,
        request: Request<kvrpcpb::RawBatchPutRequest>,
    ) -> RpcResult<kvrpcpb::RawBatchPutResponse> {
        let request = request.into_inner();
        let index = request.context.as_ref().unwrap().region_id as usize - 2;
        assert!(
            request
                .pairs
                .iter()
                .all(|pair| region_index(&pair.key) == index)
        );
        self.execute(
            request.context,
            |pairs| {
                pairs.extend(request.pairs.into_iter().map(|pair| (pair.key, pair.value)));
                kvrpcpb::RawBatchPutResponse::default()
            },
            refusing!(RawBatchPutResponse),
        )
        .await
    }
}

fn not_leader(leader: Option<u64>) -> Fault {
    Fault::Refuse(Box::new(errorpb::Error {
        not_leader: Some(errorpb::NotLeader {
            region_id: 2,
            leader: leader.map(peer),
        }),
        ..Default::default()
    }))
}
