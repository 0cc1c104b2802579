//! A node that is started on an older copy of its data directory loses no acknowledged write.

use bytes::Bytes;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;
use strata_tests::{
    Acknowledged, Cluster, ClusterOptions, DEADLINE, Finished, eventually, eventually_sync,
    replicas_equal, strata,
};

const KEYS: u64 = 20;

async fn start() -> Cluster {
    // A reverted store is replaced once it has sent no reports for this time.
    let options = (ClusterOptions::default().with("STRATA_SCHEDULER_STORE_DOWN_TIME", "3s"))
        .with("STRATA_SCHEDULER_REPORT_INTERVAL", "1s");
    let cluster = Cluster::start_with(options).await;
    for id in cluster.ids() {
        wait_status(&cluster, id, |page| {
            page["level"] == page["supported_level"]
        })
        .await;
    }
    cluster
}

async fn wait_status(cluster: &Cluster, id: u64, condition: impl Fn(&Value) -> bool) {
    eventually_sync("the node's status", || {
        let page: Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
        anyhow::ensure!(condition(&page), "{page}");
        Ok(())
    })
    .await;
}

fn run(cluster: &Cluster, args: &[&str]) -> Finished {
    strata(
        &[&["--endpoints", &cluster.endpoints_flag()], args].concat(),
        b"",
    )
}

async fn write(cluster: &Cluster) -> Acknowledged {
    let (client, mut acknowledged) = (cluster.client().await, Acknowledged::default());
    for number in 0..KEYS {
        let key = Bytes::from(format!("key-{number}"));
        eventually("a put", || client.put(&key, key.clone())).await;
        acknowledged.note(key.clone(), key);
    }
    acknowledged
}

fn path(cluster: &Cluster, id: u64, suffix: &str) -> PathBuf {
    cluster.spec(id).dir.with_extension(suffix)
}

fn copy(cluster: &Cluster, id: u64) {
    let dirs = [path(cluster, id, ""), path(cluster, id, "older")];
    let copied = Command::new("cp").arg("-a").args(dirs).status();
    assert!(copied.unwrap().success());
}

/// Stops a node and copies its directory. Then restarts it, and waits until the others have met it.
async fn take_copy(cluster: &mut Cluster, id: u64) {
    cluster.stop(id, Signal::SIGTERM).await;
    copy(cluster, id);
    cluster.start_node(id);
    let is_connected = |page: &Value| {
        let is_empty = |key| {
            page["connectivity"][key]
                .as_array()
                .is_some_and(Vec::is_empty)
        };
        is_empty("silent") && is_empty("cut_links")
    };
    wait_status(cluster, id, is_connected).await;
}

/// Exchanges a stopped node's directory with the copy, and starts the node.
fn swap_and_start(cluster: &mut Cluster, id: u64) {
    for (from, to) in [("", "moving"), ("older", ""), ("moving", "older")] {
        std::fs::rename(path(cluster, id, from), path(cluster, id, to)).unwrap();
    }
    cluster.start_node(id);
}

/// Waits until `status`, `why` and the probe all report that a node is reverted, with this advice.
async fn wait_reported(cluster: &Cluster, id: u64, advice: &str) {
    let cause = format!("node {id} runs on an older copy");
    for command in ["why", "status"] {
        eventually_sync(command, || {
            let text = run(cluster, &[command]).stdout;
            let is_wrong = ["healthy", "cut off", "node 3 at"]
                .iter()
                .any(|word| text.contains(word));
            anyhow::ensure!(
                text.contains(&cause) && text.contains(advice) && !is_wrong,
                "{text}"
            );
            Ok(())
        })
        .await;
    }
    assert!(
        cluster
            .page(id, "/readyz")
            .unwrap()
            .body
            .contains("older copy")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reverted_node_is_reported_and_its_newest_directory_is_still_admitted() {
    let mut cluster = start().await;
    run(&cluster, &["--timeout=60", "operator", "pause"]).expect(0);
    take_copy(&mut cluster, 2).await;
    let acknowledged = write(&cluster).await;
    cluster.kill(2);
    swap_and_start(&mut cluster, 2);
    wait_reported(&cluster, 2, "scheduling is paused").await;
    cluster.kill(2);
    // A conversion of the Raft engine must preserve the runs.
    let newest = path(&cluster, 2, "older");
    let convert = ["debug", "convert", "--raft-engine", "rocksdb", "--data-dir"];
    let converted = strata(&[&convert[..], &[newest.to_str().unwrap()]].concat(), b"");
    assert_eq!(converted.stdout, "the raft engine is now rocksdb\n");
    swap_and_start(&mut cluster, 2);
    cluster.kill(1);
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reverted_node_does_not_outvote_acknowledged_writes_and_is_rebuilt() {
    let mut cluster = start().await;
    take_copy(&mut cluster, 2).await;
    cluster.stop(3, Signal::SIGTERM).await;
    let acknowledged = write(&cluster).await;
    cluster.kill(1);
    cluster.kill(2);
    swap_and_start(&mut cluster, 2);
    cluster.start_node(3);
    wait_reported(&cluster, 2, "start any stopped nodes").await;
    cluster.start_node(1);
    wait_status(&cluster, 2, |page| page["store_id"] == 101).await;
    let set_aside = cluster.spec(2).dir.join("damaged-2");
    eventually_sync("the repair", || {
        (!set_aside.exists()).then_some(()).ok_or("")
    })
    .await;
    let stores = [(1, 1), (101, 2), (3, 3)].map(|(store, node)| (store, cluster.address(node)));
    assert_eq!(replicas_equal(&stores, DEADLINE).await, Ok(KEYS));
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_from_different_moments_keep_their_data_for_salvage() {
    let mut cluster = start().await;
    take_copy(&mut cluster, 1).await;
    take_copy(&mut cluster, 2).await;
    cluster.kill(1);
    let acknowledged = write(&cluster).await;
    cluster.kill(2);
    cluster.stop(3, Signal::SIGTERM).await;
    cluster.start_node(3);
    swap_and_start(&mut cluster, 1);
    swap_and_start(&mut cluster, 2);
    for id in [1, 2] {
        wait_reported(&cluster, id, "strata backup salvage").await;
    }
    cluster.kill_all();
    let text = |id, suffix| path(&cluster, id, suffix).display().to_string();
    let (archive, [one, two, three]) = (text(1, "strata"), [1, 2, 3].map(|id| text(id, "")));
    strata(
        &[
            "backup",
            "salvage",
            &archive,
            "--data-dir",
            &one,
            &two,
            &three,
        ],
        b"",
    )
    .expect(0);
    let new = start().await;
    let restore = [
        "--timeout=60",
        "backup",
        "restore",
        &archive,
        "--allow-salvaged",
    ];
    run(&new, &restore).expect(0);
    acknowledged.assert_present(&new.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_on_a_snapshot_of_its_running_self_is_rebuilt() {
    let mut cluster = start().await;
    // Freeze the node, so that the copy is of one moment, like a disk snapshot.
    let pid = Pid::from_raw(cluster.node(3).pid() as i32);
    kill(pid, Signal::SIGSTOP).unwrap();
    copy(&cluster, 3);
    kill(pid, Signal::SIGCONT).unwrap();
    // The others learn a node's progress within a few seconds.
    let mut acknowledged = Acknowledged::default();
    for _ in 0..4 {
        acknowledged = write(&cluster).await;
        cluster.assert_replicas_equal().await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    cluster.kill(3);
    swap_and_start(&mut cluster, 3);
    wait_status(&cluster, 3, |page| page["store_id"] == 101).await;
    acknowledged.assert_present(&cluster.client().await).await;
}
