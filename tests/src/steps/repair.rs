//! Damages a file of a node, and waits for the node to rebuild its data.

use crate::{
    Acknowledged, Cluster, ClusterOptions, DEADLINE, Finished, eventually, eventually_sync,
    replicas_equal, strata,
};
use nix::sys::signal::Signal;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The ID of the first store that replaces a damaged one.
pub const NEW_ID: u64 = 101;

pub const KEYS: u64 = 100;

/// Starts a cluster and writes values, which node `id` then holds in SST files and a blob file.
pub async fn cluster_with_data(nodes: u64, id: u64) -> (Cluster, Acknowledged) {
    let options = ClusterOptions {
        nodes,
        ..ClusterOptions::default()
    };
    // The cluster removes a store that cannot open its data only after the store has sent no
    // reports for `scheduler.store-down-time`. Shorten that time.
    let options = (options.with("STRATA_SCHEDULER_REPORT_INTERVAL", "1s"))
        .with("STRATA_SCHEDULER_STORE_DOWN_TIME", "5s");
    let mut cluster = Cluster::start_with(options).await;
    cluster.wait_bootstrapped().await;
    let (client, mut acknowledged) = (cluster.client().await, Acknowledged::default());
    for number in 0..KEYS {
        // Use values that do not compress, so that their file is the largest.
        let word = |n: u64| (2 * (number << 16 | n) + 3).wrapping_pow(99).to_le_bytes();
        let words = if number % 10 == 0 { 2048 } else { 500 };
        let value = bytes::Bytes::from_iter((0..words).flat_map(word));
        let key = bytes::Bytes::from(format!("key-{number}"));
        eventually("a put", || client.put(&key, value.clone())).await;
        acknowledged.note(key, value);
    }
    if nodes > 1 {
        cluster.assert_replicas_equal().await;
    }

    cluster.stop(id, Signal::SIGTERM).await;
    cluster.start_node(id);
    cluster.wait_ready().await;
    (cluster, acknowledged)
}

pub fn run(cluster: &Cluster, args: &[&str]) -> Finished {
    let global = ["--endpoints", &cluster.endpoints_flag(), "--timeout", "60"];
    strata(&[&global, args].concat(), b"")
}

pub fn verify(cluster: &Cluster, id: u64) -> Finished {
    run(cluster, &["store", "verify", &id.to_string()])
}

/// Returns the largest file whose name contains `part`.
pub fn largest(dir: &Path, part: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(dir).ok()?.flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().contains(part));
    let sized = named.filter_map(|entry| Some((entry.metadata().ok()?.len(), entry.path())));
    sized.max().map(|(_, path)| path)
}

/// Flips a bit in the middle of a file, not counting preallocated space.
pub fn flip(path: &Path) -> std::io::Result<()> {
    let bytes = fs::read(path)?;
    let at = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
    let file = fs::OpenOptions::new().write(true).open(path)?;
    file.write_all_at(&[bytes.get(at).unwrap_or(&0) ^ 1], at as u64)
}

pub async fn wait_for_line(cluster: &Cluster, id: u64, text: &str) {
    let has_line = || cluster.output(id).contains(text).then_some(()).ok_or("");
    eventually_sync(text, has_line).await;
}

/// Waits until each of the three nodes has an intact replica of every region, with all values.
/// Returns the ID of the store on node `id`.
pub async fn assert_three_good_replicas(
    cluster: &Cluster,
    id: u64,
    acknowledged: &Acknowledged,
) -> u64 {
    let client = cluster.client().await;
    let store_id = eventually("three intact replicas", || async {
        let status: serde_json::Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
        let store_id = status["store_id"].as_u64().expect("a store ID");
        let verified = verify(cluster, store_id);
        anyhow::ensure!(verified.code == 0, "{verified:?}");
        for info in client.scheduler().all_regions().await? {
            let peers = &info.region.peers;
            let is_here = peers.iter().any(|peer| peer.store_id == store_id);
            anyhow::ensure!(peers.len() == 3 && is_here, "{info:?}");
        }
        let copy = cluster.spec(id).dir.join(format!("damaged-{id}"));
        anyhow::ensure!(!copy.exists(), "the damaged copy is still there");
        Ok(store_id)
    })
    .await;
    let store = |node| {
        (
            if node == id { store_id } else { node },
            cluster.address(node),
        )
    };
    let stores = Vec::from_iter(cluster.ids().into_iter().map(store));
    assert_eq!(replicas_equal(&stores, DEADLINE).await, Ok(KEYS));
    acknowledged.assert_present(&client).await;
    store_id
}
