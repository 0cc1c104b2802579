//! Files are removed under running nodes, as by a log cleanup job.

use std::process::Command;

use strata_tests::{
    Acknowledged, Cluster, ClusterOptions, RAFT_ENGINE, eventually, eventually_sync, strata,
};

const KEYS: u64 = 50;

async fn cluster_with_data(nodes: u64, raft_engine: &str) -> (Cluster, Acknowledged) {
    let options = ClusterOptions {
        nodes,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.with(RAFT_ENGINE, raft_engine)).await;
    cluster.wait_bootstrapped().await;
    let client = cluster.client().await;
    let mut acknowledged = Acknowledged::default();
    for number in 0..KEYS {
        let key = bytes::Bytes::from(format!("key-{number}"));
        eventually("a put", || client.put(&key, key.clone())).await;
        acknowledged.note(key.clone(), key);
    }
    (cluster, acknowledged)
}

/// Deletes the matching files, and waits until the nodes have noticed and restarted.
async fn delete(cluster: &Cluster, ids: &[u64], pattern: &str) {
    let mut find = Command::new("find");
    find.arg("-H")
        .args(ids.iter().map(|id| &cluster.spec(*id).dir));
    find.args(["-ignore_readdir_race", "-name", pattern, "-delete"]);
    assert!(find.status().unwrap().success());
    for id in ids {
        eventually_sync("the node to restart", || {
            let output = cluster.output(*id);
            let later = output.split_once("was removed, replaced or truncated");
            let has_restarted = later.is_some_and(|(_, later)| {
                later.contains("INFO starting") || later.contains("cannot be opened")
            });
            has_restarted.then_some(()).ok_or(output)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_loses_its_log_is_rebuilt() {
    let (mut cluster, acknowledged) = cluster_with_data(3, "rocksdb").await;
    delete(&cluster, &[3], "*.log").await;
    eventually_sync("the repair", || {
        let output = cluster.output(3);
        output
            .contains("the repair is complete")
            .then_some(())
            .ok_or(output)
    })
    .await;
    cluster.kill(1);
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_returns_all_writes_after_every_node_has_lost_its_log() {
    for raft_engine in ["rocksdb", "log"] {
        let (mut cluster, _) = cluster_with_data(3, raft_engine).await;
        delete(&cluster, &[1, 2, 3], "*.log").await;
        cluster.kill_all();
        let scratch = tempfile::tempdir().unwrap();
        let file = scratch.path().join("rescued.strata");
        let file = file.to_str().unwrap();
        let mut args = vec!["backup", "salvage", file, "--data-dir"];
        args.extend([1, 2, 3].map(|id| cluster.spec(id).dir.to_str().unwrap()));
        let salvaged = strata(&args, b"");
        let summary = strata(&["backup", "verify", file, "--format", "json"], b"");
        let summary: serde_json::Value = serde_json::from_str(&summary.stdout).unwrap();
        assert_eq!(summary["keys"], KEYS, "{raft_engine}: {salvaged:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_keeps_its_data_and_reports_a_lost_log_or_manifest() {
    for pattern in ["*.log", "MANIFEST-*"] {
        let (mut cluster, mut acknowledged) = cluster_with_data(1, "rocksdb").await;
        let client = cluster.client().await;
        let writing = async {
            for number in 0..u64::MAX {
                let key = bytes::Bytes::from(format!("late-{number}"));
                if client.put(&key, key.clone()).await.is_ok() {
                    acknowledged.note(key.clone(), key);
                }
            }
        };
        tokio::select! {
            () = delete(&cluster, &[1], pattern) => {}
            () = writing => {}
        }
        cluster.wait_finding(1, "data-damaged").await;
        // The manual's way to clear the report.
        cluster.kill(1);
        std::fs::remove_file(cluster.spec(1).dir.join("kv/DAMAGED")).unwrap();
        cluster.start_node(1);
        cluster.wait_ready().await;
        acknowledged.assert_present(&cluster.client().await).await;
        strata(
            &[
                "--endpoints",
                &cluster.address(1),
                "--timeout",
                "60",
                "store",
                "verify",
                "1",
            ],
            b"",
        )
        .expect(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_exits_when_its_directory_is_moved_and_loses_nothing() {
    let (mut cluster, acknowledged) = cluster_with_data(1, "rocksdb").await;
    let dir = cluster.spec(1).dir.clone();
    let moved = dir.with_file_name("moved");
    std::fs::rename(&dir, &moved).unwrap();
    assert!(!cluster.ended(1).await.success());
    let output = cluster.output(1);
    assert!(output.contains("fatal store error"), "{output}");
    assert!(!dir.exists());
    std::fs::rename(moved, dir).unwrap();
    cluster.start_node(1);
    cluster.wait_ready().await;
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reports_a_log_that_is_replaced_with_its_copy() {
    let (cluster, acknowledged) = cluster_with_data(1, "rocksdb").await;
    let dir = &cluster.spec(1).dir;
    let files = std::fs::read_dir(dir.join("raftdb")).unwrap();
    let mut paths = files.map(|file| file.unwrap().path());
    let log = paths
        .find(|path| path.extension().is_some_and(|end| end == "log"))
        .unwrap();
    let copy = dir.with_extension("copy");
    std::fs::copy(&log, &copy).unwrap();
    std::fs::rename(copy, log).unwrap();
    cluster.wait_finding(1, "data-damaged").await;
    acknowledged.assert_present(&cluster.client().await).await;
}
