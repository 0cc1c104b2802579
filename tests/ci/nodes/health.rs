//! Tests that `strata status`, `strata why` and the page give the same verdict on a node that runs,
//! but does not do its work.

use nix::sys::signal::Signal;
use serde_json::Value;
use strata_client::RawClient;
use strata_tests::{
    Cluster, ClusterOptions, ReadShim, ReservedPort, eventually, eventually_sync, strata,
};

use strata_tests::steps::log_fetch::with_unread_log;
use strata_tests::steps::snapshot::random_bytes;

fn run(cluster: &Cluster, args: &str) -> Value {
    let line = format!("--endpoints {} --format json {args}", cluster.address(1));
    let finished = strata(&Vec::from_iter(line.split(' ')), b"");
    serde_json::from_str(&finished.stdout).unwrap_or_default()
}

/// Waits until all views report node 3 with this condition and cause.
async fn wait_reported(cluster: &Cluster, condition: &str, cause: &str) {
    eventually_sync(cause, || {
        let (status, why) = (run(cluster, "status"), run(cluster, "why"));
        let store = run(cluster, "store show 3");
        for verdict in [
            &status["stores"][2]["verdict"],
            &why["verdicts"]["3"],
            &store["verdict"],
        ] {
            anyhow::ensure!(
                verdict["condition"] == condition,
                "{status}\n{why}\n{store}"
            );
        }
        assert_eq!(status["healthy"], false, "{status}");
        let page = cluster.page(2, "/")?.body;
        for text in [
            status["findings"].to_string(),
            why["findings"].to_string(),
            page,
        ] {
            anyhow::ensure!(text.contains(cause), "{text}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_is_reported_with_its_refused_connection() {
    let mut cluster = Cluster::start().await;
    cluster.wait_bootstrapped().await;
    cluster.wait_for_pulses(3).await;
    cluster.kill(3);
    wait_reported(&cluster, "silent", "Connection refused").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_accepts_no_connection_at_its_address_is_reported() {
    let mut cluster = Cluster::start().await;
    cluster.wait_bootstrapped().await;
    cluster.wait_for_pulses(3).await;
    cluster.stop(3, Signal::SIGTERM).await;
    let (advertised, actual) = (cluster.address(3), ReservedPort::any().unwrap());
    let spec = cluster.spec_mut(3);
    spec.address = actual.address();
    spec.args
        .extend(["--advertise-addr".to_owned(), advertised.clone()]);
    cluster.start_node(3);
    let cause = format!("node 3 is running, but no node can reach it at {advertised}");
    wait_reported(&cluster, "unreachable", &cause).await;
}

/// Starts a cluster in which node 3 leads `key` and `key0` to `key15`, and cannot read their values.
async fn with_stalled_reads() -> (Cluster, RawClient, ReadShim) {
    let mut cluster = Cluster::start_with(ClusterOptions::default().stable()).await;
    cluster.wait_bootstrapped().await;
    let client = cluster.client().await;
    eventually("a put", || client.put(b"key", random_bytes(1, 64 << 10))).await;
    let small = (0..16).map(|n| (format!("key{n}").into(), random_bytes(n, 4 << 10)));
    eventually("a batch", || client.batch_put(small.clone().collect(), 0)).await;
    cluster.assert_replicas_equal().await;
    // After a restart, the values are only in their file.
    cluster.stop(3, Signal::SIGTERM).await;
    let shim = ReadShim::build();
    let environment = &mut cluster.spec_mut(3).environment;
    environment.extend(shim.environment());
    environment.push(("STRATA_STORE_EXPIRY_INTERVAL".to_owned(), "24h".to_owned()));
    cluster.start_node(3);
    cluster.wait_ready().await;
    let region_id = cluster.region_of(&client, b"key").await.region.id;
    let admin = client.admin();
    eventually("a transfer", || admin.transfer_leader(region_id, 3)).await;
    shim.stall();
    (cluster, client, shim)
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_reads_hang_is_reported_and_gives_up_its_leaders() {
    let (cluster, client, shim) = with_stalled_reads().await;
    // The first get hangs while it opens the file. If a later one waited for it on a thread that runs
    // Raft, the node would fall silent, and get another verdict.
    for _ in 0..10 {
        let client = client.clone();
        tokio::spawn(async move { client.get(b"key").await });
        shim.wait_for_reads("", 1).await;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(
        eventually("another leader to read it", || client.get(b"key"))
            .await
            .is_some()
    );
    wait_reported(
        &cluster,
        "disk hangs",
        "the disk of node 3 has been unresponsive",
    )
    .await;
    recover(&cluster, &shim).await;
}

/// The threads that run Raft try to read small values of an open file themselves.
#[tokio::test(flavor = "multi_thread")]
async fn raft_keeps_running_while_small_reads_of_an_open_file_hang() {
    let (cluster, client, shim) = with_stalled_reads().await;
    shim.release();
    eventually("a get that opens the file", || client.get(b"key0")).await;
    shim.wait_for_reads("read-point", 1).await;
    // The gets must follow the pause after the file is opened.
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    shim.stall();
    for n in 1..=4 {
        let client = client.clone();
        tokio::spawn(async move { client.get(format!("key{n}").as_bytes()).await });
    }
    shim.wait_for_reads("read-point", 4).await;
    // A node whose Raft shard had stopped would get a more severe verdict.
    wait_reported(&cluster, "disk hangs", "the disk of node 3").await;
    recover(&cluster, &shim).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_apply_thread_is_stuck_is_reported_and_gives_up_its_leaders() {
    let (cluster, client, shim) = with_stalled_reads().await;
    eventually("another leader to apply it", || {
        client.compare_and_swap(b"key", None, "new")
    })
    .await;
    wait_reported(
        &cluster,
        "apply stuck",
        "an apply thread of node 3 has made no progress",
    )
    .await;
    recover(&cluster, &shim).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_whose_reads_hang_is_reported_although_no_client_reads() {
    let (cluster, _, shim) = with_stalled_reads().await;
    shim.stall_disk();
    wait_reported(&cluster, "disk hangs", "the disk of node 3").await;
    recover(&cluster, &shim).await;
}

/// A follower that was down needs entries that its leader can read only from disk.
#[tokio::test(flavor = "multi_thread")]
async fn node_whose_log_reads_hang_is_reported_and_its_follower_catches_up() {
    let (mut cluster, shim) = with_unread_log(8).await;
    shim.stall();
    cluster.start_node(2);
    wait_reported(&cluster, "disk hangs", "the disk of node 3").await;
    cluster.assert_replicas_equal().await;
    recover(&cluster, &shim).await;
}

async fn recover(cluster: &Cluster, shim: &ReadShim) {
    shim.release();
    eventually_sync("a healthy cluster", || {
        let status = run(cluster, "status");
        (status["healthy"] == true).then_some(()).ok_or(status)
    })
    .await;
}
