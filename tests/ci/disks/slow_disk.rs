//! Disks with slow syncs, and a disk whose syncs hang.

use std::time::Duration;
use strata_tests::{Cluster, ClusterOptions, SyncShim, eventually};

/// Delay added to each log sync. An election needs two syncs in sequence, which together exceed the
/// election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn cluster_keeps_working_on_slow_disks_and_warns_about_them() {
    let cluster = Cluster::start_with(ClusterOptions {
        environment: SyncShim::build().slow_environment(SLOW_SYNC),
        ..ClusterOptions::default()
    })
    .await;
    let client = cluster.client().await;
    for number in 0..10 {
        client.put(b"key", number.to_string()).await.unwrap();
    }
    let region = cluster.region_of(&client, b"key").await;
    let leader = region.leader.unwrap().store_id;
    // Keep writing until the slow disk is reported, because the node judges its disk only by recent
    // syncs.
    eventually("a line, a metric and a finding", || async {
        let is_logged = cluster.output(leader).contains("the disk is slow");
        let seconds = cluster.metric(leader, "strata_log_sync_seconds");
        let kinds = cluster.findings(leader).unwrap_or_default();
        if is_logged && seconds > 0.1 && kinds.iter().any(|kind| kind == "disk-slow") {
            return Ok(());
        }
        // Ignore errors: a put may time out on these slow disks, but it still causes syncs.
        let _ = client.put(b"key", "more").await;
        Err((is_logged, seconds, kinds))
    })
    .await;
}

/// A leader keeps sending heartbeats while its disk hangs, so its followers never time out. The
/// cluster must detect the hung disk and move the leaders explicitly.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_move_away_from_a_node_whose_disk_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(ClusterOptions::default().stable());
    for id in cluster.ids() {
        let stall = dir.path().join(id.to_string());
        let environment = SyncShim::build().stalling_environment(&stall);
        cluster.spec_mut(id).environment.extend(environment);
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let client = cluster.client().await;
    client.put(b"key", "before").await.unwrap();
    let leader = || async {
        let region = cluster.region_of(&client, b"key").await;
        region.leader.unwrap().store_id
    };
    let stuck = leader().await;
    let stall = dir.path().join(stuck.to_string());
    std::fs::write(&stall, "").unwrap();
    eventually("a write after the disk hangs", || {
        client.put(b"key", "after")
    })
    .await;
    eventually("the scheduler to learn of the new leader", || async {
        (leader().await != stuck).then_some(()).ok_or(stuck)
    })
    .await;
    cluster.wait_finding(stuck % 3 + 1, "disk-hangs").await;
    let said = cluster.output(stuck);
    assert!(said.contains("the disk is unresponsive"), "{said}");
    std::fs::remove_file(&stall).unwrap();
    client.put(b"key", "later").await.unwrap();
    cluster.wait_no_finding(stuck % 3 + 1, "disk-hangs").await;
    cluster.assert_replicas_equal().await;
}
