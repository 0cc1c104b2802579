//! The steps of tests in which one of three disks fills up. The functions panic if a step fails.

use crate::{Cluster, ClusterOptions, SmallDisk, eventually_sync, strata};

const MIB: u64 = 1 << 20;

/// A cluster of three nodes with stable leaders. One node has a small disk.
pub struct FullDisk {
    /// The cluster.
    pub cluster: Cluster,
    disk: SmallDisk,
}

impl FullDisk {
    /// The node with the small disk.
    pub const NODE: u64 = 3;

    /// Starts the cluster. The disk has enough space at first.
    pub async fn start() -> Self {
        let options = ClusterOptions::default().with("STRATA_STORE_RESERVE_SPACE", "32MiB");
        let mut cluster = Cluster::prepare(options.stable());
        let disk = SmallDisk::mount(&cluster.spec(Self::NODE).dir, 128 * MIB);
        cluster.spec_mut(Self::NODE).enter = disk.enter();
        cluster.start_all();
        cluster.wait_ready().await;
        Self { cluster, disk }
    }

    /// Fills the disk until 12 MiB are free, and waits until the node has paused its replicas.
    pub async fn fill(&self) {
        self.disk.fill_leaving(12 * MIB);
        let line = "pausing this store's replicas";
        eventually_sync(line, || {
            let is_logged = self.cluster.output(Self::NODE).contains(line);
            is_logged.then_some(()).ok_or("no line yet")
        })
        .await;
    }

    /// Waits until `strata why` reports the full disk. Then enlarges the disk, and waits until the
    /// node has caught up. Returns the number of raw key-value pairs in the cluster.
    pub async fn explain_and_enlarge(&mut self) -> u64 {
        let endpoints = self.cluster.endpoints_flag();
        eventually_sync("the finding", || {
            let why = strata(&["--endpoints", &endpoints, "--timeout", "60", "why"], b"");
            let parts = ["the disk of node 3", "replicas pause"];
            let is_named = parts.iter().all(|part| why.stdout.contains(part));
            is_named.then_some(()).ok_or(why)
        })
        .await;
        self.disk.resize(512 * MIB);
        let pairs = self.cluster.assert_replicas_equal().await;
        assert_eq!(self.cluster.node(Self::NODE).ended(), None);
        pairs
    }
}
