//! A client for etcd's Put, Range and Txn, with hand-written messages.
//!
//! The messages have only the fields that are used, with the numbers of etcd's `rpc.proto`; others are
//! skipped when decoding. A get is linearizable, as Range is unless `serializable` is set.
//!
//! Requests go to all endpoints in turn, as with etcd's own client. Connections, pauses and time limits are
//! those of StrataKV's client: a failed attempt is repeated at another endpoint until the operation's time
//! is over, also for puts, which are idempotent, and for conditional ones, whose repetition fails.

use crate::exit::Failure;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strata_client::{Connection, Options};
use tonic::Status;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
/// `Compare.CompareTarget.MOD`.
const COMPARE_MOD_REVISION: i32 = 2;

/// `etcdserverpb.PutRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// `etcdserverpb.PutResponse`, without fields that are used.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// `etcdserverpb.RangeRequest`; without an end it asks for one key.
#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

/// `etcdserverpb.RangeResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

/// `mvccpb.KeyValue`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
}

/// `etcdserverpb.TxnRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// `etcdserverpb.Compare`; without a `result` it tests for equality.
#[derive(Clone, PartialEq, prost::Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    mod_revision: i64,
}

/// `etcdserverpb.RequestOp`; one field is set.
#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

/// `etcdserverpb.TxnResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<ResponseOp>,
}

/// `etcdserverpb.ResponseOp`.
#[derive(Clone, PartialEq, prost::Message)]
struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

/// A client of an etcd cluster; clones share connections.
#[derive(Clone)]
pub struct EtcdClient {
    connections: Arc<[Connection]>,
    turn: Arc<AtomicUsize>,
    options: Options,
}

impl EtcdClient {
    /// A client of these endpoints. Connections are opened at their first use.
    ///
    /// # Errors
    /// A wrong command line for a malformed endpoint.
    pub fn new(endpoints: &[String], options: Options) -> Result<Self, Failure> {
        let mut connections = Vec::new();
        for _ in 0..options.connections_per_store {
            for endpoint in endpoints {
                let connection = Connection::new(endpoint, options.connect_timeout);
                connections.push(connection.map_err(|error| {
                    Failure::CommandLine(format!("endpoint {endpoint:?} is not HOST:PORT: {error}"))
                })?);
            }
        }
        Ok(Self {
            connections: connections.into(),
            turn: Arc::new(AtomicUsize::new(0)),
            options,
        })
    }

    /// Writes a key.
    ///
    /// # Errors
    /// The error of the last attempt as text.
    pub async fn put(&self, key: &Bytes, value: Bytes) -> Result<(), String> {
        let request = PutRequest {
            key: key.clone(),
            value,
        };
        let _: PutResponse = self.call(PUT, request).await?;
        Ok(())
    }

    /// Reads a key, linearizably.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn get(&self, key: &Bytes) -> Result<Option<Bytes>, String> {
        let request = RangeRequest { key: key.clone() };
        let response: RangeResponse = self.call(RANGE, request).await?;
        let found = response.kvs.into_iter().find(|pair| pair.key == *key);
        Ok(found.map(|pair| pair.value))
    }

    /// Reads keys with one linearizable request, and returns those that exist, in the same order.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn get_all(&self, keys: &[Bytes]) -> Result<Vec<KeyValue>, String> {
        let read = |key: &Bytes| RequestOp {
            range: Some(RangeRequest { key: key.clone() }),
            put: None,
        };
        let request = TxnRequest {
            compare: Vec::new(),
            success: keys.iter().map(read).collect(),
        };
        let response: TxnResponse = self.call(TXN, request).await?;
        let ranges = response.responses.into_iter().filter_map(|op| op.range);
        Ok(ranges.flat_map(|range| range.kvs).collect())
    }

    /// Writes all pairs, unless one has been modified since it was read. True if they were written.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub async fn put_if_unchanged(&self, pairs: &[KeyValue]) -> Result<bool, String> {
        let compare = |pair: &KeyValue| Compare {
            target: COMPARE_MOD_REVISION,
            key: pair.key.clone(),
            mod_revision: pair.mod_revision,
        };
        let write = |pair: &KeyValue| RequestOp {
            range: None,
            put: Some(PutRequest {
                key: pair.key.clone(),
                value: pair.value.clone(),
            }),
        };
        let request = TxnRequest {
            compare: pairs.iter().map(compare).collect(),
            success: pairs.iter().map(write).collect(),
        };
        let response: TxnResponse = self.call(TXN, request).await?;
        Ok(response.succeeded)
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, String>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        let until = Instant::now() + self.options.operation_timeout;
        let mut pause = self.options.pause_min;
        loop {
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            let connection = self.connections[turn % self.connections.len()].clone();
            let attempt = once(connection, path, request.clone());
            let last = match tokio::time::timeout(self.options.attempt_timeout, attempt).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status.message().to_string(),
                Err(_) => format!("no response within {:?}", self.options.attempt_timeout),
            };
            if Instant::now() + pause >= until {
                return Err(last);
            }
            tokio::time::sleep(pause).await;
            pause = Duration::min(pause * 2, self.options.pause_max);
        }
    }
}

async fn once<Q, A>(connection: Connection, path: &'static str, request: Q) -> Result<A, Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut client = tonic::client::Grpc::new(connection);
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(path);
    let request = tonic::Request::new(request);
    let codec = ProstCodec::<Q, A>::default();
    Ok(client.unary(request, path, codec).await?.into_inner())
}

#[cfg(test)]
#[path = "etcd_tests.rs"]
mod fake;

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;

    /// Bytes as `protoc --encode` writes them from etcd's own definition.
    #[test]
    fn messages_have_the_numbers_of_etcds() {
        let put = PutRequest {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
        };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x01v");
        let range = RangeRequest {
            key: Bytes::from_static(b"k"),
        };
        assert_eq!(range.encode_to_vec(), b"\x0a\x01k");
        // Header with a revision; one pair with revisions, version and value; count.
        let response =
            b"\x0a\x02\x18\x07\x12\x0c\x0a\x01k\x10\x02\x18\x03\x20\x01\x2a\x01v\x20\x01";
        let response = RangeResponse::decode(&response[..]).unwrap();
        assert_eq!(response.kvs.len(), 1);
        assert_eq!(response.kvs[0].key, "k");
        assert_eq!(response.kvs[0].value, "v");
        assert_eq!(response.kvs[0].mod_revision, 3);
    }
}
