//! Starts the killed clusters that `scripts/make-cluster-fixture.sh` has stored for each release.
//!
//! A single node never sends its old entries to another, and needs no agreement on a cluster level.
//! Here, two nodes must replay their logs, and bring the third up to date.

use strata_client::txn::ApiVersion;
use strata_client::{Scan, TxnClient};
use strata_proto::stratapb::StoreReply;
use strata_tests::steps::upgrade::wait_for_highest_level;
use strata_tests::{Cluster, ClusterOptions, eventually};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tonic_prost::prost::Message;

use super::released_data::{run, shown, unpack};

const PREFIXES: [&str; 3] = ["flushed", "logged", "missed"];

async fn assert_raw_data(cluster: &Cluster) {
    let pairs = |prefix| (10..29).map(move |n| format!("{prefix}/{n}=value {n}"));
    let mut expected = Vec::from_iter(PREFIXES.into_iter().flat_map(pairs));
    expected.push("started=value".to_owned());
    let client = cluster.client().await;
    let found = eventually("a scan", || client.scan(Scan::default())).await;
    assert_eq!(shown(found), expected);
}

/// Commits the key `new`, and asserts that the only others are those with these prefixes.
async fn assert_transactions(cluster: &Cluster, api: ApiVersion, value: &str, prefixes: &[&str]) {
    let scheduler = cluster.client().await.scheduler().clone();
    let client = TxnClient::new(scheduler).with_api_version(api);
    eventually("a commit", || {
        client.run(async |txn| txn.put(b"new", "value").await)
    })
    .await;
    let mut expected = Vec::from_iter(prefixes.iter().map(|it| format!("{it}/key={value}")));
    expected.push("new=value".to_owned());
    let found = eventually("a scan", async || {
        client.begin().await?.scan(Scan::default()).await
    });
    assert_eq!(shown(found.await), expected);
}

async fn assert_data(cluster: &Cluster, has_transactions: bool) {
    assert_raw_data(cluster).await;
    if has_transactions {
        assert_transactions(cluster, ApiVersion::V1, "v1", &PREFIXES).await;
        assert_transactions(cluster, ApiVersion::V2, "v2", &PREFIXES).await;
    } else {
        assert_transactions(cluster, ApiVersion::V2, "v2", &[]).await;
    }
}

/// The nodes get new addresses, which their command lines name.
fn prepare(commit: &str) -> Cluster {
    let cluster = Cluster::prepare(ClusterOptions::default());
    let directory = cluster.spec(1).dir.parent().unwrap();
    unpack(&format!("fixtures/{commit}-cluster.tar.gz"), directory);
    cluster
}

async fn assert_recovers_and_grows(commit: &str, has_transactions: bool) {
    let mut cluster = prepare(commit);
    cluster.start_all();
    cluster.wait_ready().await;
    wait_for_highest_level(&cluster).await;
    assert_data(&cluster, has_transactions).await;

    // Replacing node 1 copies every region to the new node, and needs node 3 for its majorities.
    cluster.join().await;
    let drained = run(&cluster, "store drain 1");
    assert!(drained.contains("is removed"), "{drained}");
    cluster.kill(1);
    // The lagging replica and the new one must equal the one that had every entry.
    run(&cluster, "store verify 3");
    cluster.kill(2);
    assert_data(&cluster, has_transactions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_1_0_recovers_and_grows() {
    assert_recovers_and_grows("3ee33d5", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_2_0_recovers_and_grows() {
    assert_recovers_and_grows("a383571", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_3_0_recovers_and_grows() {
    assert_recovers_and_grows("7b38889e", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_4_0_recovers_and_grows() {
    assert_recovers_and_grows("9f56773b", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_5_0_recovers_and_grows() {
    assert_recovers_and_grows("2438fc5b", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_6_0_recovers_and_grows() {
    assert_recovers_and_grows("51f614c1", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_7_0_recovers_and_grows() {
    assert_recovers_and_grows("a11eba61", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_cluster_of_version_0_8_0_recovers_and_grows() {
    assert_recovers_and_grows("0c8ece24", true).await;
}

/// Accepts every handshake as store 2 of version 0.2.0.
async fn respond_as_older_member(listener: TcpListener) {
    let reply = StoreReply {
        store_id: 2,
        level: 2,
        ..StoreReply::default()
    }
    .encode_to_vec();
    while let Ok((mut socket, _)) = listener.accept().await {
        let _ = socket.write_u32_le(reply.len() as u32).await;
        let _ = socket.write_all(&reply).await;
        tokio::spawn(async move { tokio::io::copy(&mut socket, &mut tokio::io::sink()).await });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_keeps_its_format_and_exits_beside_a_member_of_an_older_release() {
    let mut cluster = prepare("a383571");
    let file = cluster.spec(1).dir.join("FORMAT");
    let format = || std::fs::read_to_string(&file).unwrap();
    let before = format();
    let listener = TcpListener::bind(cluster.address(2)).await.unwrap();
    let older = tokio::spawn(respond_as_older_member(listener));
    cluster.start_node(1);
    assert_eq!(cluster.ended(1).await.code(), Some(3));
    let output = cluster.output(1);
    assert!(output.contains("runs a release before 0.8.0"), "{output}");
    assert!(output.contains("which can still open"), "{output}");
    assert_eq!(format(), before);

    // A crash during the upgrade can leave the new format with the old cluster level.
    std::fs::write(&file, before.replace('3', "9").replace('4', "10")).unwrap();
    cluster.start_node(1);
    assert_eq!(cluster.ended(1).await.code(), Some(3));
    let output = cluster.output(1);
    assert!(output.contains("if that is 0.5.0 or later"), "{output}");
    std::fs::write(&file, &before).unwrap();

    // The advice works, even if one node stays down.
    older.abort();
    older.await.unwrap_err();
    [1, 2].into_iter().for_each(|id| cluster.start_node(id));
    cluster.wait_ready().await;
    assert_data(&cluster, false).await;
    assert_ne!(format(), before);
}
