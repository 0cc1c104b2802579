//! A cluster whose leader must read old entries of its Raft log from disk.

use nix::sys::signal::Signal;

use super::snapshot::random_bytes;
use crate::{Cluster, ClusterOptions, RAFT_ENGINE, ReadShim, eventually};

/// Returns a cluster in which node 2 is stopped, and has missed `entries` large entries of a region
/// that node 3 leads. Each takes a read of its own, which the shim can stall or slow down.
pub async fn with_unread_log(entries: u64) -> (Cluster, ReadShim) {
    // RocksDB would find the entries in its block cache.
    let options = ClusterOptions::default().stable().with(RAFT_ENGINE, "log");
    let mut cluster = Cluster::start_with(options).await;
    cluster.wait_bootstrapped().await;
    let client = cluster.client().await;
    eventually("a put", || client.put(b"key", "old")).await;
    cluster.assert_replicas_equal().await;
    // A hand-over tries node 1 first. If that one lagged, the attempt would last for this cluster's
    // long election timeout.
    cluster.stop(2, Signal::SIGTERM).await;
    for n in 0..entries {
        eventually("a put", || client.put(b"key", random_bytes(n, 160 << 10))).await;
    }
    // After a restart, the entries are only in their file.
    cluster.stop(3, Signal::SIGTERM).await;
    let shim = ReadShim::build();
    (cluster.spec_mut(3).environment).extend(shim.fetch_environment());
    cluster.start_node(3);
    eventually("a put with node 3", || client.put(b"key", "new")).await;
    let region_id = cluster.region_of(&client, b"key").await.region.id;
    let admin = client.admin();
    eventually("a transfer", || admin.transfer_leader(region_id, 3)).await;
    (cluster, shim)
}
