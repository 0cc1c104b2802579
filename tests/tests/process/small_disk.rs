//! Disks that are smaller than the reserve of large ones, and room that comes back.

use crate::snapshot::{MIB, random_bytes};
use std::time::Duration;
use strata_client::{Options, RawClient};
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

/// As large as the shared memory of a container.
#[tokio::test(flavor = "multi_thread")]
async fn node_takes_writes_on_a_disk_of_64_mib() {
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

/// The disk is filled with values until writes are refused, and these are deleted: room comes back
/// without a restart.
#[tokio::test(flavor = "multi_thread")]
async fn room_of_deleted_values_comes_back() {
    fill_and_delete(&[]).await;
}

/// Deletes lie in a log, then, and in memory, and not in tables.
#[tokio::test(flavor = "multi_thread")]
async fn room_of_deleted_values_comes_back_with_a_data_log() {
    fill_and_delete(&[DATA_LOG]).await;
}

/// Ascending keys, which RocksDB never compacts by itself. A fast machine may fill the disk for a moment.
#[tokio::test(flavor = "multi_thread")]
async fn disk_takes_twice_its_size_in_expiring_values() {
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
    for words in ["nearly full", "MiB free", "store.reserve-space"] {
        assert!(refused.contains(words), "{refused}");
    }
    eventually("the deletion", || client.delete_range(b"key-", b"key.")).await;
    eventually("a write after the deletes", || put(&client, 0)).await;
    // There is room for all of it again.
    for number in 0..count / 2 {
        eventually("a write of many", || put(&client, number)).await;
    }
    assert!(cluster.node(1).ended().is_none(), "the node ended");
}
