//! The cluster ID that clients see.

use std::fmt::Debug;
use std::process::Command;

use serde_json::Value;
use strata_client::TxnClient;
use strata_client::clerk::Clerk;
use strata_client::txn::ApiVersion;
use strata_proto::pdpb::GetMembersRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_storage::bootstrap::ClusterSpec;
use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync};

use super::{one_node, wait_for};

fn page(cluster: &Cluster, id: u64, path: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&cluster.page(id, path)?.body)?)
}

async fn members_id(cluster: &Cluster, id: u64) -> anyhow::Result<u64> {
    let mut pd = PdClient::connect(format!("http://{}", cluster.address(id))).await?;
    let members = pd.get_members(GetMembersRequest::default()).await?;
    Ok(members.into_inner().header.unwrap().cluster_id)
}

/// Waits until a node reports a cluster ID in `GetMembers`, checks that `/status` shows the same
/// ID, and returns it.
async fn shown(cluster: &Cluster, id: u64) -> u64 {
    let shown = eventually("the members", || members_id(cluster, id)).await;
    assert_eq!(page(cluster, id, "/status").unwrap()["cluster_id"], shown);
    shown
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_report_the_same_cluster_id_from_bootstrap() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    cluster.start_node(1);
    let status = eventually_sync("the node to start", || page(&cluster, 1, "/status")).await;
    assert_eq!(status["cluster_id"], Value::Null);
    let refusal = members_id(&cluster, 1).await.unwrap_err().to_string();
    assert!(refusal.contains("choose its ID"), "{refusal}");
    // Restart node 1 before the cluster ID is chosen. The node must remember that the cluster is
    // new, so that the cluster still gets a random ID.
    cluster.kill(1);
    cluster.start_all();
    let drawn = shown(&cluster, 1).await;
    let joined = cluster.join().await;
    for id in 2..=joined {
        assert_eq!(shown(&cluster, id).await, drawn);
    }
    wait_for(&cluster, "status", |status| status["cluster_id"] == drawn).await;
    // Each node must have persisted the ID, and so reports it even when it runs alone, without a
    // quorum.
    cluster.kill_all();
    for id in [2, joined] {
        cluster.start_node(id);
        assert_eq!(shown(&cluster, id).await, drawn);
        cluster.kill(id);
    }
}

/// A cluster created by version 0.2.0 must keep its ID, which is a hash of its bootstrap flags.
/// Like a new cluster, it has no store list yet. If it were mistaken for a new cluster, it would
/// get a random ID when its first store list is written.
#[tokio::test(flavor = "multi_thread")]
async fn upgraded_cluster_keeps_its_original_cluster_id() {
    let mut cluster = Cluster::prepare(one_node());
    let directory = &cluster.spec(1).dir;
    std::fs::create_dir(directory).unwrap();
    let tar = Command::new("tar")
        .args(["-xzf", "fixtures/a383571.tar.gz", "-C"])
        .arg(directory)
        .status();
    assert!(tar.unwrap().success());
    let hashed = ClusterSpec::new(&[1], "strata", 6, 1).unwrap().cluster_id();
    cluster.start_node(1);
    assert_eq!(shown(&cluster, 1).await, hashed);
    cluster.wait_bootstrapped().await;
    cluster.kill(1);
    cluster.start_node(1);
    assert_eq!(shown(&cluster, 1).await, hashed);
    let joined = cluster.join().await;
    assert_eq!(shown(&cluster, joined).await, hashed);
}

/// Retries a call until it fails with a cluster ID mismatch. The call must never succeed.
async fn assert_refused<T: Debug, E: Debug>(mut call: impl AsyncFnMut() -> Result<T, E>) {
    let until = std::time::Instant::now() + strata_tests::DEADLINE;
    loop {
        let error = format!("{:?}", call().await.unwrap_err());
        if error.contains("mismatch cluster id") || error.contains("belongs to cluster") {
            return;
        }
        assert!(std::time::Instant::now() < until, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_cluster_refuses_clients_of_its_predecessor() {
    let mut cluster = Cluster::start_with(one_node().stable()).await;
    // Each of these clients caches its region, so its next call needs no lookup.
    let raw = cluster.client().await;
    raw.put(b"raw", "old").await.unwrap();
    let mut clerk = Clerk::new(cluster.client().await);
    clerk.put(b"clerk", "old").await.unwrap();
    let scheduler = cluster.client().await.scheduler().clone();
    let transactions = TxnClient::new(scheduler).with_api_version(ApiVersion::V2);
    let transaction = transactions.begin().await.unwrap();
    transaction.get(b"first").await.unwrap();

    cluster.kill(1);
    cluster.spec_mut(1).dir.set_extension("recreated");
    cluster.start_node(1);
    cluster.wait_ready().await;
    let new = cluster.client().await;
    assert_ne!(new.scheduler().cluster_id(), raw.scheduler().cluster_id());

    // Either the store or the scheduler may refuse the call. The scheduler is involved if the
    // client looks the region up again after its connection breaks.
    assert_refused(async || raw.put(b"raw", "new").await).await;
    assert_refused(async || clerk.put(b"clerk", "new").await).await;
    assert_refused(async || transaction.get(b"second").await).await;
    let admin = raw.admin();
    assert_refused(async || raw.scheduler().region(b"raw").await).await;
    assert_refused(async || admin.change_cluster(Change::Paused(true)).await).await;
    for key in ["raw", "clerk"] {
        assert_eq!(new.get(key.as_bytes()).await.unwrap(), None);
    }
}
