//! Commands for tests that add and remove nodes.

use crate::{Cluster, ClusterOptions, Finished, eventually_sync, strata};
use serde_json::Value;

pub fn run(cluster: &Cluster, command: &str) -> Finished {
    let endpoints =
        Vec::from_iter(cluster.running().into_iter().map(|id| cluster.address(id))).join(",");
    let command = format!("{command} --endpoints {endpoints} --timeout 60");
    strata(&Vec::from_iter(command.split(' ')), b"")
}

pub async fn wait_for(cluster: &Cluster, command: &str, holds: impl Fn(&Value) -> bool) {
    eventually_sync(command, || {
        let finished = run(cluster, &format!("{command} --format json"));
        holds(&serde_json::from_str(&finished.stdout).unwrap_or_default())
            .then_some(())
            .ok_or(finished)
    })
    .await;
}

pub async fn wait_repaired(cluster: &Cluster) {
    wait_for(cluster, "operator list", |list| {
        list["regions_left"] == 0 && list["replicas"].is_u64()
    })
    .await;
}

pub fn one_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
}
