//! While a node is down, the other nodes compact the log past its last index. The node then catches
//! up through a snapshot.

use std::path::Path;
use strata_tests::steps::snapshot::{
    KEY, MIB, assert_written, held, leader, leave_behind, number, patient_client, reached,
    received_names, short_logs, start_stalled, write_mib,
};
use strata_tests::{Cluster, Load, LoadOptions, eventually, eventually_sync};

/// How many MiB are written while the node is down. The resulting snapshot is larger than 128 MiB.
const WRITTEN_MIB: u64 = 136;
/// Maximum size of a Raft engine's directory when logs are compacted early. The limit allows for
/// four files of 8 MiB, plus twice the size of the live entries, plus eight files that are kept for
/// reuse.
const LOG_FILES_MAX_MIB: u64 = 128;
/// Maximum resident memory of a node with default caches and buffers.
const MEMORY_MAX_MIB: u64 = 640;

fn dir_size(dir: &Path) -> u64 {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    // Ignore errors, because a file may be removed concurrently.
    entries
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn node_catches_up_by_snapshot_after_log_compaction() {
    let mut cluster = Cluster::start_with(short_logs(&[]).stable()).await;
    let client = patient_client(&cluster).await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    load.wait_for(100).await;
    let (sender, region) = leader(&cluster, &client).await;
    let victim = cluster.ids().into_iter().find(|id| *id != sender).unwrap();
    cluster.kill(victim);
    write_mib(&client, WRITTEN_MIB).await;
    leave_behind(&cluster, &client, victim, KEY).await;
    let (sender, _) = leader(&cluster, &client).await;
    assert_eq!(number(&cluster, sender, region, "snapshots_sent"), 0);

    let stall = start_stalled(&mut cluster, victim);
    let (_, total) = held(&cluster, victim, region, 1).await;
    assert!(total >= 128 * MIB, "the snapshot has {total} bytes");
    // The other nodes keep serving during the transfer.
    load.wait_for(20).await;
    assert_eq!(number(&cluster, victim, region, "snapshots_received"), 0);
    drop(stall);
    reached(&cluster, victim, region, "snapshots_received", 1).await;
    load.wait_for(100).await;
    let recorded = load.stop().await;

    reached(&cluster, sender, region, "snapshots_sent", 1).await;
    let chunks = number(&cluster, sender, region, "snapshot_chunks_sent");
    assert!(chunks >= total / MIB, "{chunks} chunks for {total} bytes");
    assert_eq!(number(&cluster, victim, region, "snapshots_received"), 1);
    // Check acknowledged writes, linearizability, and the checksums of all replicas.
    recorded.assert_all(&cluster).await;
    assert_written(&client, WRITTEN_MIB).await;
    for id in cluster.ids() {
        let logs = cluster.spec(id).raft_dir();
        eventually("old logs to be deleted", || async {
            let size = dir_size(&logs) / MIB;
            if size <= LOG_FILES_MAX_MIB {
                return Ok(());
            }
            // RocksDB frees the space of deleted entries only during compactions. Write more data
            // to trigger a compaction.
            write_mib(&client, 8).await;
            Err(format!("node {id}: {size} MiB"))
        })
        .await;
        eventually_sync("the log to be compacted", || {
            let truncated = number(&cluster, id, region, "truncated_index");
            let held = number(&cluster, id, region, "last_index") - truncated;
            (held < 1000).then_some(()).ok_or((id, held))
        })
        .await;
        let memory = cluster.node(id).peak_memory() / MIB;
        println!(
            "node {id}: {} MiB of logs, {memory} MiB of memory",
            dir_size(&logs) / MIB
        );
        assert!(memory <= MEMORY_MAX_MIB, "node {id} took {memory} MiB");
    }
    eventually_sync("the received files to be deleted", || match received_names(
        &cluster, victim, region,
    ) {
        names if names.is_empty() => Ok(()),
        names => Err(names),
    })
    .await;
}
