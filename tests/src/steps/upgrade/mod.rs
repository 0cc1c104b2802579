//! Rolling upgrades from the binary of the latest release.

mod bank;
mod bulk;
mod rolling;

pub use rolling::upgrade_and_roll_back;

use std::path::PathBuf;

use crate::{Cluster, eventually, eventually_sync};
use strata_client::RawClient;

/// Returns the binary of the release with this commit, which `scripts/build-old-release.sh` has built.
pub fn released(commit: &str) -> PathBuf {
    let directory = std::env::var_os("RELEASED_BINARIES").expect("run by make");
    let binary = PathBuf::from(directory).join(format!("strata-{commit}"));
    assert!(
        binary.exists(),
        "run `scripts/build-old-release.sh {commit}`"
    );
    binary
}

/// Waits until the scheduler has recorded that the downgraded store `id` supports at most cluster
/// level `level`. Until then, the scheduler believes that this store is still upgraded, and would
/// raise the cluster level as soon as the other nodes were upgraded.
pub async fn wait_for_lowered_record(client: &RawClient, id: u64, level: u64) {
    eventually("the rollback to be recorded", || async {
        let store = eventually("a store", || client.scheduler().store(id)).await;
        let is_new = store.labels.iter().any(|label| {
            label.key == "strata-level" && label.value.parse::<u64>().unwrap() > level
        });
        if is_new { Err(store.labels) } else { Ok(()) }
    })
    .await;
}

/// Returns the cluster level that a node uses, and the highest level that it supports.
pub fn levels(cluster: &Cluster, id: u64) -> anyhow::Result<(u64, u64)> {
    let status: serde_json::Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
    let levels = status["level"]
        .as_u64()
        .zip(status["supported_level"].as_u64());
    levels.ok_or_else(|| anyhow::anyhow!("{status}"))
}

pub async fn wait_for_highest_level(cluster: &Cluster) {
    for id in cluster.running() {
        eventually_sync("the cluster to be at the highest level", || {
            let (level, supported) = levels(cluster, id)?;
            anyhow::ensure!(level == supported, "node {id} is at level {level}");
            Ok(())
        })
        .await;
    }
}
