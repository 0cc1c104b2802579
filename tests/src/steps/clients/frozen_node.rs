//! Freezes a node while the Rust or Python `tikv-client` is in use. Whenever these clients connect,
//! they go through the member list and pick the first member other than the scheduler's leader.
//! They call that member, and wait for its response without a timeout.

use crate::{Cluster, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_keys::memcomparable;

/// The node with the lowest ID.
const FROZEN: u64 = 1;

async fn transfer(cluster: &Cluster, region_id: u64, to: u64) {
    let admin = cluster.client().await.admin();
    eventually("a transfer", || admin.transfer_leader(region_id, to)).await;
}

/// Starts a cluster. Node 2 leads the scheduler, and node `FROZEN` leads the region that holds the
/// keys `key-*`.
pub async fn prepare() -> Cluster {
    let cluster = Cluster::start().await;
    for id in cluster.ids() {
        cluster.wait_for_pulses(id).await;
    }
    let key = memcomparable::encode(b"key-0000");
    let region = cluster.region_of(&cluster.client().await, &key).await;
    transfer(&cluster, 1, 2).await;
    transfer(&cluster, region.region.id, FROZEN).await;
    cluster
}

/// Freezes node `FROZEN`, and waits until the other nodes report it as silent. Returns the
/// addresses of the other nodes.
pub async fn freeze(cluster: &mut Cluster) -> Vec<String> {
    let pid = Pid::from_raw(cluster.node(FROZEN).pid() as i32);
    kill(pid, Signal::SIGSTOP).unwrap();
    for id in [2, 3] {
        eventually("the others to notice", || async {
            let status: serde_json::Value =
                serde_json::from_str(&cluster.page(id, "/status")?.body)?;
            anyhow::ensure!(status["connectivity"]["silent"][0] == FROZEN, "{status}");
            Ok(())
        })
        .await;
    }
    vec![cluster.address(2), cluster.address(3)]
}

/// Moves the scheduler's leader from node 2 to node 3, which makes clients reconnect. If a client
/// connected before node `FROZEN` was frozen, its member list is outdated, and it would hang while
/// reconnecting.
pub async fn move_scheduler(cluster: &Cluster) {
    transfer(cluster, 1, 3).await;
}
