//! An etcd cluster as the target of a load: a client for Put, Range and Txn, with hand-written
//! messages.
//!
//! The messages contain only the fields that are used, numbered as in etcd's `rpc.proto`. Other
//! fields are skipped when decoding. Gets are linearizable, which is the default for Range.
//!
//! Requests are sent to the endpoints round-robin, as etcd's own client does. Connections, backoff
//! and timeouts are the same as in StrataKV's client. A failed attempt is retried on the next
//! endpoint until the operation times out. Retrying a put is safe because puts are idempotent.
//! Retrying a conditional put is safe because its condition fails once it has been applied.

use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strata::Format;
use strata::bench::{CallResult, Kind, LoadArgs, Plan, Target, after_transfer, run_load, runtime};
use strata::exit::{Failure, Outcome};
use strata_client::{Connection, Options};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
/// `Compare.CompareTarget.MOD`.
const COMPARE_MOD_REVISION: i32 = 2;
/// Maximum number of attempts for a transfer, the same as on StrataKV.
const TRANSFER_ATTEMPTS: u32 = 64;
/// Number of concurrent puts when loading data.
const CONCURRENT_PUTS: usize = 128;

/// `etcdserverpb.PutRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// `etcdserverpb.PutResponse`. None of its fields are used.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// `etcdserverpb.RangeRequest`. Without a range end, it reads a single key.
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

/// `etcdserverpb.Compare`. Without a `result` field, it tests for equality.
#[derive(Clone, PartialEq, prost::Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    mod_revision: i64,
}

/// `etcdserverpb.RequestOp`. Exactly one field is set.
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
    /// Creates a client for these endpoints. Connections are opened on first use.
    ///
    /// # Errors
    /// A usage error if an endpoint is malformed.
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
    /// The error message of the last attempt.
    pub async fn put(&self, key: &Bytes, value: Bytes) -> Result<(), String> {
        let request = PutRequest {
            key: key.clone(),
            value,
        };
        let _: PutResponse = self.send(PUT, request).await?;
        Ok(())
    }

    /// Reads a key, linearizably.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn get(&self, key: &Bytes) -> Result<Option<Bytes>, String> {
        let request = RangeRequest { key: key.clone() };
        let response: RangeResponse = self.send(RANGE, request).await?;
        let found = response.kvs.into_iter().find(|pair| pair.key == *key);
        Ok(found.map(|pair| pair.value))
    }

    /// Reads keys with one linearizable request, and returns those that exist, in the same order.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn get_all(&self, keys: &[Bytes]) -> Result<Vec<KeyValue>, String> {
        let read = |key: &Bytes| RequestOp {
            range: Some(RangeRequest { key: key.clone() }),
            put: None,
        };
        let request = TxnRequest {
            compare: Vec::new(),
            success: keys.iter().map(read).collect(),
        };
        let response: TxnResponse = self.send(TXN, request).await?;
        let ranges = response.responses.into_iter().filter_map(|op| op.range);
        Ok(ranges.flat_map(|range| range.kvs).collect())
    }

    /// Writes all pairs, unless one of their keys has been modified since it was read. Returns
    /// whether the pairs were written.
    ///
    /// # Errors
    /// Same as [`Self::put`].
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
        let response: TxnResponse = self.send(TXN, request).await?;
        Ok(response.succeeded)
    }

    async fn send<Q, A>(&self, path: &'static str, request: Q) -> Result<A, String>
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

impl Target for EtcdClient {
    async fn load(&self, mut pairs: impl Iterator<Item = (Bytes, Bytes)>) -> CallResult<()> {
        let mut running = JoinSet::new();
        loop {
            for (key, value) in pairs.by_ref().take(CONCURRENT_PUTS - running.len()) {
                let client = self.clone();
                running.spawn(async move { client.put(&key, value).await });
            }
            match running.join_next().await {
                None => return Ok(()),
                Some(put) => put??,
            }
        }
    }

    async fn call(&self, kind: Kind, plan: &Plan, chosen: &[u64]) -> CallResult<bool> {
        let (first, key) = (chosen[0], plan.key(chosen[0]));
        Ok(match kind {
            Kind::Put => self.put(&key, plan.value(first)).await.map(|()| true)?,
            Kind::Get => (self.get(&key).await?).is_some_and(|value| plan.is_value(first, &value)),
            Kind::Transfer(_) => Box::pin(transfer(self, [key, plan.key(chosen[1])])).await?,
            _ => return Err("etcd supports only puts, gets and transfers".into()),
        })
    }

    async fn get(&self, key: &Bytes) -> CallResult<Option<Bytes>> {
        Ok(EtcdClient::get(self, key).await?)
    }
}

/// Runs a load of puts, gets or transfers on the etcd cluster at `endpoints`.
pub fn run(format: Format, endpoints: &[String], kind: Kind, args: &LoadArgs) -> Outcome {
    let options = Options {
        connections_per_store: args.connections as usize,
        ..Options::default()
    };
    let plan = Plan::without_regions(kind, args.keys, args.value_size);
    runtime(args)?.block_on(async {
        let client = EtcdClient::new(endpoints, options)?;
        run_load(format, "etcd", client, kind, &plan, args).await
    })
}

/// Reads two accounts in one call and writes both atomically, retrying after a conflict. Returns
/// false if an account has no valid balance.
async fn transfer(client: &EtcdClient, keys: [Bytes; 2]) -> Result<bool, String> {
    for _ in 0..TRANSFER_ATTEMPTS {
        let Ok(mut pairs) = <[_; 2]>::try_from(client.get_all(&keys).await?) else {
            return Ok(false);
        };
        let Some([from, to]) = after_transfer([Some(&pairs[0].value), Some(&pairs[1].value)])
        else {
            return Ok(false);
        };
        (pairs[0].value, pairs[1].value) = (from, to);
        if client.put_if_unchanged(&pairs).await? {
            return Ok(true);
        }
    }
    Err(format!("a transfer conflicted {TRANSFER_ATTEMPTS} times"))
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
mod tests;
