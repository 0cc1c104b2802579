//! Abandons a transaction in the middle of its commit.

use std::time::Duration;

use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{self, CommitRequest, Context, Mutation, PrewriteRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;

use super::*;

pub const HOUR: Duration = Duration::from_secs(3600);

/// How far a client got with its commit.
#[derive(Clone, Copy, PartialEq)]
pub enum Reached {
    Prewrite,
    SecondariesOnly,
    PrimaryCommit,
    AsyncPrewrite,
    AsyncPrimaryOnly,
}

/// Leaves a transaction on `count` keys under `prefix`, and returns its start timestamp.
pub async fn abandon(cluster: &Cluster, prefix: &str, count: usize, reached: Reached) -> String {
    let raw = cluster.client().await;
    let client = transactions(&raw, ApiVersion::V1);
    let keys = Vec::from_iter((0..count).map(|number| Bytes::from(format!("{prefix}{number}"))));
    let info = cluster.region_of(&raw, &encode(&keys[0])).await;
    let mut context = Context {
        region_id: info.region.id,
        region_epoch: info.region.region_epoch,
        ..Context::default()
    };
    if prefix.starts_with("x\0") {
        context.set_api_version(kvrpcpb::ApiVersion::V2);
    }
    let locked = match reached {
        Reached::SecondariesOnly => &keys[1..],
        Reached::AsyncPrimaryOnly => &keys[..1],
        _ => &keys[..],
    };
    let put = |key: &Bytes| Mutation {
        key: key.clone(),
        value: "new".into(),
        ..Mutation::default()
    };
    let start_version = client.timestamp().await.unwrap().version();
    let use_async_commit = matches!(reached, Reached::AsyncPrewrite | Reached::AsyncPrimaryOnly);
    let prewrite = PrewriteRequest {
        context: Some(context.clone()),
        mutations: locked.iter().map(put).collect(),
        primary_lock: keys[0].clone(),
        secondaries: keys[1..].to_vec(),
        start_version,
        lock_ttl: HOUR.as_millis() as u64,
        use_async_commit,
        ..PrewriteRequest::default()
    };
    let mut store = TikvClient::connect(format!("http://{}", cluster.address(1)))
        .await
        .unwrap();
    let response = store.kv_prewrite(prewrite).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.errors), (None, vec![]));
    if reached == Reached::PrimaryCommit {
        let commit = CommitRequest {
            context: Some(context),
            start_version,
            keys: keys[..1].to_vec(),
            commit_version: client.timestamp().await.unwrap().version(),
        };
        let response = store.kv_commit(commit).await.unwrap().into_inner();
        assert_eq!((response.region_error, response.error), (None, None));
    }
    start_version.to_string()
}
