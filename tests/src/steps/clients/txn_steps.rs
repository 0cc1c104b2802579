//! Runs the steps of a transaction one at a time, as direct API v1 gRPC calls. Tests use this to
//! create states that a real client reaches only by accident.

use crate::{Cluster, eventually};
use bytes::Bytes;
use strata_client::{RawClient, Timestamps};
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::{self, Mutation, Op};
use strata_proto::tikvpb::tikv_client::TikvClient;

/// The default TTL of prewritten locks in milliseconds, long enough to outlast the test.
const LONG_TTL: u64 = 3_600_000;
/// How many times a test may try to make a client encounter a leftover pessimistic lock. Retries
/// are needed because the cluster may clear the lock before the client reaches it.
pub const LEFTOVERS_MAX: usize = 10;

/// A transaction that the test drives one request at a time.
pub struct Steps<'a> {
    cluster: &'a Cluster,
    client: RawClient,
    /// The transaction's start timestamp.
    pub start: u64,
    /// The TTL of its prewritten locks.
    pub ttl_ms: u64,
}

/// Sends a request to the leader of a key's region, and returns the response. Retries on region
/// errors.
macro_rules! call {
    ($steps:expr, $key:expr, $method:ident, $request:expr) => {
        eventually(stringify!($method), || async {
            let boundary = memcomparable::encode($key.as_bytes());
            let info = $steps.cluster.region_of(&$steps.client, &boundary).await;
            let address = $steps.cluster.address(info.leader.unwrap().store_id);
            let mut request = $request;
            request.context = Some(kvrpcpb::Context {
                region_id: info.region.id,
                region_epoch: info.region.region_epoch,
                peer: info.leader,
                ..Default::default()
            });
            let mut store = TikvClient::connect(format!("http://{address}")).await?;
            let response = store.$method(request).await?.into_inner();
            anyhow::ensure!(response.region_error.is_none(), "{response:?}");
            anyhow::Ok(response)
        })
        .await
    };
}

fn bytes(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

fn mutation(op: Op, key: &str, value: &str) -> Vec<Mutation> {
    vec![Mutation {
        op: op.into(),
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    }]
}

impl<'a> Steps<'a> {
    /// Begins a new transaction.
    pub async fn begin(cluster: &'a Cluster) -> Self {
        let mut steps = Self::resume(cluster, 0).await;
        steps.start = steps.now().await;
        steps
    }

    /// Continues a transaction that a client has begun.
    pub async fn resume(cluster: &'a Cluster, start: u64) -> Self {
        let client = cluster.client().await;
        Self {
            cluster,
            client,
            start,
            ttl_ms: LONG_TTL,
        }
    }

    async fn now(&self) -> u64 {
        let now = Timestamps::new(self.client.scheduler()).take(1).await;
        now.unwrap().version()
    }

    /// Prewrites the value `new`, without checking for conflicts. The first key is the primary.
    pub async fn prewrite(&self, keys: &[&str]) {
        for key in keys {
            let request = || kvrpcpb::PrewriteRequest {
                mutations: mutation(Op::Put, key, "new"),
                primary_lock: bytes(keys[0]),
                start_version: self.start,
                lock_ttl: self.ttl_ms,
                skip_constraint_check: true,
                ..Default::default()
            };
            assert_eq!(call!(self, key, kv_prewrite, request()).errors, []);
        }
    }

    /// Prewrites all keys and commits only the primary.
    pub async fn commit_primary(&self, keys: &[&str]) {
        self.prewrite(keys).await;
        let commit_version = self.now().await;
        let request = || kvrpcpb::CommitRequest {
            context: None,
            start_version: self.start,
            keys: vec![bytes(keys[0])],
            commit_version,
        };
        assert_eq!(call!(self, keys[0], kv_commit, request()).error, None);
    }

    /// Prewrites only the primary key of an async commit, and then expires it with
    /// `force_sync_commit`. Returns the action that the store reports.
    pub async fn expire_async_commit(&self, [primary, secondary]: [&str; 2]) -> kvrpcpb::Action {
        let request = || kvrpcpb::PrewriteRequest {
            mutations: mutation(Op::Put, primary, "new"),
            primary_lock: bytes(primary),
            start_version: self.start,
            lock_ttl: 0,
            use_async_commit: true,
            secondaries: vec![bytes(secondary)],
            ..Default::default()
        };
        assert_ne!(
            call!(self, primary, kv_prewrite, request()).min_commit_ts,
            0
        );
        let request = || kvrpcpb::CheckTxnStatusRequest {
            primary_key: bytes(primary),
            lock_ts: self.start,
            current_ts: u64::MAX,
            force_sync_commit: true,
            ..Default::default()
        };
        call!(self, primary, kv_check_txn_status, request()).action()
    }

    /// Leaves behind a pessimistic lock that expires immediately and names its own key as the
    /// primary key. A client leaves such a lock if it abandons its transaction's first lock
    /// request.
    pub async fn leave_pessimistic_lock(&self, key: &str) {
        let for_update_ts = self.now().await;
        let request = || kvrpcpb::PessimisticLockRequest {
            mutations: mutation(Op::PessimisticLock, key, ""),
            primary_lock: bytes(key),
            start_version: self.start,
            lock_ttl: 1,
            for_update_ts,
            ..Default::default()
        };
        assert_eq!(call!(self, key, kv_pessimistic_lock, request()).errors, []);
    }

    /// Returns whether this transaction has a lock on the key. Unlike a read, this resolves no
    /// locks.
    pub async fn locks(&self, key: &str) -> bool {
        let request = || kvrpcpb::MvccGetByKeyRequest {
            context: None,
            key: bytes(key),
        };
        let info = call!(self, key, mvcc_get_by_key, request()).info.unwrap();
        info.lock.is_some_and(|lock| lock.start_ts == self.start)
    }
}
