//! Starts a node on an older copy of its data directory.

use crate::{Acknowledged, Cluster, ClusterOptions, Finished, eventually, eventually_sync, strata};
use bytes::Bytes;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

pub const KEYS: u64 = 20;

pub async fn start() -> Cluster {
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

pub async fn wait_status(cluster: &Cluster, id: u64, condition: impl Fn(&Value) -> bool) {
    eventually_sync("the node's status", || {
        let page: Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
        anyhow::ensure!(condition(&page), "{page}");
        Ok(())
    })
    .await;
}

pub fn run(cluster: &Cluster, args: &[&str]) -> Finished {
    strata(
        &[&["--endpoints", &cluster.endpoints_flag()], args].concat(),
        b"",
    )
}

pub async fn write(cluster: &Cluster) -> Acknowledged {
    let (client, mut acknowledged) = (cluster.client().await, Acknowledged::default());
    for number in 0..KEYS {
        let key = Bytes::from(format!("key-{number}"));
        eventually("a put", || client.put(&key, key.clone())).await;
        acknowledged.note(key.clone(), key);
    }
    acknowledged
}

pub fn path(cluster: &Cluster, id: u64, suffix: &str) -> PathBuf {
    cluster.spec(id).dir.with_extension(suffix)
}

pub fn copy(cluster: &Cluster, id: u64) {
    let dirs = [path(cluster, id, ""), path(cluster, id, "older")];
    let copied = Command::new("cp").arg("-a").args(dirs).status();
    assert!(copied.unwrap().success());
}

/// Stops a node and copies its directory. Then restarts it, and waits until the others have met it.
pub async fn take_copy(cluster: &mut Cluster, id: u64) {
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
pub fn swap_and_start(cluster: &mut Cluster, id: u64) {
    for (from, to) in [("", "moving"), ("older", ""), ("moving", "older")] {
        std::fs::rename(path(cluster, id, from), path(cluster, id, to)).unwrap();
    }
    cluster.start_node(id);
}

/// Waits until `status`, `why` and the probe all report that a node is reverted, with this advice.
pub async fn wait_reported(cluster: &Cluster, id: u64, advice: &str) {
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
