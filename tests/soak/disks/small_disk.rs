//! Tests that a node works on a small disk, even if the whole disk is smaller than the space that a
//! node normally reserves. Also tests that the node reclaims the space of deleted and expired
//! values.

use std::time::Duration;
use strata_client::{Options, RawClient};
use strata_tests::steps::snapshot::{MIB, random_bytes};
use strata_tests::{Cluster, ClusterOptions, RAFT_ENGINE, SmallDisk, eventually};

const VALUE: usize = 64 << 10;
const DATA_LOG: (&str, &str) = ("STRATA_STORAGE_DATA_LOG", "on");

async fn on_small_disk(bytes: u64, settings: &[(&str, &str)]) -> (Cluster, SmallDisk) {
    let own = |(key, value): &(&str, &str)| (key.to_string(), value.to_string());
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        environment: settings.iter().map(own).collect(),
        ..ClusterOptions::default()
    });
    let disk = SmallDisk::mount(&cluster.spec(1).dir, bytes);
    cluster.spec_mut(1).enter = disk.enter();
    cluster.start_node(1);
    cluster.wait_ready().await;
    (cluster, disk)
}

async fn put(client: &RawClient, number: u64) -> strata_client::Result<()> {
    let key = format!("key-{number:06}");
    client
        .put(key.as_bytes(), random_bytes(number, VALUE))
        .await
}

/// 64 MiB is the default size of a container's shared memory.
#[tokio::test(flavor = "multi_thread")]
async fn node_accepts_writes_on_a_64_mib_disk() {
    for raft_engine in ["rocksdb", "log"] {
        let (mut cluster, _disk) = on_small_disk(64 * MIB, &[(RAFT_ENGINE, raft_engine)]).await;
        let client = cluster.client().await;
        for number in 0..100 {
            put(&client, number).await.unwrap();
        }
        assert_eq!(client.checksum(b"", b"").await.unwrap().pairs, 100);
        assert!(cluster.node(1).ended().is_none(), "the node ended");
    }
}

/// Fills the disk until writes are refused, and then deletes the values. The space is reclaimed
/// without a restart.
#[tokio::test(flavor = "multi_thread")]
async fn space_of_deleted_values_is_reclaimed() {
    fill_and_delete(&[]).await;
}

/// With the data engine's WAL enabled, the deletions are only in the WAL and the memtables at
/// first, not in SST files.
#[tokio::test(flavor = "multi_thread")]
async fn space_of_deleted_values_is_reclaimed_with_the_data_wal_enabled() {
    fill_and_delete(&[DATA_LOG]).await;
}

/// The keys are written in ascending order, so RocksDB has no reason to compact them. The node
/// itself must therefore reclaim the space of the expired values. Writes are retried, because a
/// fast machine may fill the disk briefly.
#[tokio::test(flavor = "multi_thread")]
async fn node_reuses_the_disk_space_of_expired_values() {
    let (mut cluster, _disk) = on_small_disk(128 * MIB, &[]).await;
    let client = cluster.client().await;
    let value = random_bytes(0, VALUE);
    for number in 0..256 * MIB / VALUE as u64 {
        let key = format!("key-{number:06}");
        eventually("a write", || {
            client.put_with_ttl(key.as_bytes(), value.clone(), 1)
        })
        .await;
    }
    assert!(cluster.node(1).ended().is_none(), "the node ended");
}

async fn fill_and_delete(settings: &[(&str, &str)]) {
    let (mut cluster, _disk) = on_small_disk(256 * MIB, settings).await;
    let options = Options {
        operation_timeout: Duration::from_secs(2),
        ..Options::default()
    };
    let client = cluster.client_with(options).await;
    let mut count = 0;
    let refused = loop {
        match put(&client, count).await {
            Ok(()) => count += 1,
            Err(error) if error.to_string().contains("full") => break error.to_string(),
            Err(error) => assert!(cluster.node(1).ended().is_none(), "{error}"),
        }
        assert!(count < 4_000, "the disk is not full");
    };
    for expected in ["nearly full", "MiB free", "store.reserve-space"] {
        assert!(refused.contains(expected), "{refused}");
    }
    eventually("the deletion", || client.delete_range(b"key-", b"key.")).await;
    eventually("a write after the deletes", || put(&client, 0)).await;
    // The space has been reclaimed, so half of the values can be written again.
    for number in 0..count / 2 {
        eventually("a write of the refill", || put(&client, number)).await;
    }
    assert!(cluster.node(1).ended().is_none(), "the node ended");
}
