//! Tests that slow calls are listed with their keys, users and stages.

use serde_json::Value;
use strata_proto::tikvpb::batch_commands_request::request::Cmd;

use super::*;
use crate::tests::transactions::prewrite;

async fn fetch(cluster: &Secured, path: &str) -> String {
    let (address, security) = (&cluster.nodes[0].address, cluster.security("admin"));
    let page = strata_net::http_get(address, path, TIMEOUT, Some(&security));
    page.await.unwrap().1
}

/// Waits until the node lists a call of `key` with this outcome and stage.
async fn listed(cluster: &Secured, key: &str, outcome: &str, stage: &str) {
    until(async || {
        let page = fetch(cluster, "/slow").await;
        let list: Value = serde_json::from_str(&page).unwrap();
        let is_wanted = |request: &Value| {
            let mut stages = request["stages"].as_array().unwrap().iter();
            request["key"] == hex::encode(key)
                && request["user"] == "app"
                && request["outcome"] == outcome
                && stages.any(|one| one["name"] == stage)
        };
        let is_listed = list["requests"].as_array().unwrap().iter().any(is_wanted);
        is_listed.then_some(()).ok_or(format!("{key}: {page}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waits_are_listed() {
    let cluster = Secured::start(1).await;
    let channel = cluster.channel("app", 1).await;
    let context = cluster.context(b"k", ApiVersion::V1).await;
    let mut tikv = TikvClient::new(channel.clone());
    let mutation = |key: &'static str| Mutation {
        key: key.into(),
        ..Default::default()
    };
    let mut holder = prewrite(&context, cluster.timestamp().await);
    holder.mutations.push(mutation("k2"));
    until(async || {
        let response = tikv.kv_prewrite(holder.clone()).await.unwrap().into_inner();
        response.region_error.map_or(Ok(()), Err)
    })
    .await;
    let start_version = cluster.timestamp().await;
    let lock = |key: &'static str| PessimisticLockRequest {
        context: Some(context.clone()),
        mutations: vec![Mutation {
            op: Op::PessimisticLock.into(),
            ..mutation(key)
        }],
        primary_lock: key.into(),
        start_version,
        for_update_ts: start_version,
        ..Default::default()
    };
    let batch = Batch::open(channel).await;
    batch.send([(1, Cmd::PessimisticLock(lock("k2")))]).await;
    tikv.kv_pessimistic_lock(lock("k")).await.unwrap();
    listed(&cluster, "k", "served", "lock_wait").await;
    listed(&cluster, "k2", "served", "lock_wait").await;
    until(async || {
        let page = fetch(&cluster, "/").await;
        page.contains("kv_pessimistic_lock")
            .then_some(())
            .ok_or(page)
    })
    .await;
    drop(batch);
    cluster.stop().await;
}
