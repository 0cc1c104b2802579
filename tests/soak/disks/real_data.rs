//! Tests behaviour that a small, fully cached data set does not exercise: reads from disk, queue
//! workloads, and expiring values.

use std::ops::Range;

use nix::sys::signal::Signal;
use strata_client::{Options, RawClient, Scan, TxnClient};
use strata_tests::steps::data_dir::table_bytes;
use strata_tests::{Cluster, ClusterOptions, ReadShim, eventually, eventually_sync};
use tokio::task::JoinSet;

use strata_tests::steps::snapshot::{MIB, patient_client, random_bytes};

const VALUE_BYTES: usize = 32 << 10;

fn key(number: u64) -> Vec<u8> {
    format!("job/{number:08}").into_bytes()
}

async fn start(options: ClusterOptions, settings: &[(&str, &str)]) -> Cluster {
    let owned = |(name, value): &(&str, &str)| (format!("STRATA_{name}"), value.to_string());
    let environment = settings.iter().map(owned).collect();
    Cluster::start_with(ClusterOptions {
        environment,
        ..options
    })
    .await
}

async fn load(client: &RawClient, keys: Range<u64>, ttl: u64) {
    for n in keys {
        let put = async || {
            client
                .put_with_ttl(&key(n), random_bytes(n, VALUE_BYTES), ttl)
                .await
        };
        eventually("a put", put).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_disk_reads_block_neither_writes_nor_other_reads() {
    let one_node = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let settings = [
        ("SERVER_THREADS", "1"),
        ("STORE_EXPIRY_INTERVAL", "24h"),
        ("STORAGE_FLUSH_INTERVAL", "1h"),
        // All reads would wait for the one that opens the blob file.
        ("STORAGE_MIN_BLOB_SIZE", "0B"),
    ];
    let mut cluster = start(one_node, &settings).await;
    load(&cluster.client().await, 0..100, 0).await;
    // Restart the node, so that the values are in an SST file and not in the block cache.
    cluster.stop(1, Signal::SIGTERM).await;
    let shim = ReadShim::build();
    cluster.spec_mut(1).environment.extend(shim.environment());
    cluster.start_node(1);
    cluster.wait_ready().await;
    let client = patient_client(&cluster).await;
    shim.stall();

    let mut calls = JoinSet::new();
    for (n, client) in (0..8).map(|n| (n, client.clone())) {
        let scan = Scan {
            start: key(n).into(),
            limit: Some(2),
            ..Scan::default()
        };
        calls.spawn(async move { client.scan(scan).await.unwrap().len() == 2 });
    }
    shim.wait_for_reads("read", 1).await;
    for (n, client) in (20..28).map(|n| (n, client.clone())) {
        calls.spawn(async move {
            client.get(&key(n)).await.unwrap().unwrap() == random_bytes(n, VALUE_BYTES)
        });
    }
    shim.wait_for_reads("read-point", 8).await;
    client.put(&key(30), "new").await.unwrap();
    assert_eq!(client.get(&key(30)).await.unwrap().unwrap(), "new");

    // Compare-and-swap commands queue up during the stall. When they are applied, their keys must
    // be read from disk in parallel.
    let swaps = (40..100).map(|n| (n, client.clone()));
    let proposed = || cluster.metric(1, "strata_store_proposed_commands_total");
    let before = proposed();
    for (n, client) in swaps {
        // Ignore the swap's outcome, which may be unknown after the stall. Only its disk read
        // matters.
        tokio::spawn(async move { client.compare_and_swap(&key(n), None, "new").await });
    }
    eventually_sync("the swaps to be proposed", || {
        (proposed() >= before + 60.0).then_some(()).ok_or(())
    })
    .await;
    shim.release();
    shim.wait_for_reads("read-apply", 2).await;
    assert_eq!(calls.join_all().await, [true; 16]);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_range_deletions_on_a_queue_use_little_memory() {
    let cluster = Cluster::start().await;
    let client = patient_client(&cluster).await;
    for first in (0..8000).step_by(100) {
        let jobs = (first + 1..=first + 100).map(|n| (key(n).into(), "job".into()));
        eventually("a batch", || client.batch_put(jobs.clone().collect(), 0)).await;
        let mut trims = JoinSet::new();
        for (end, client) in (first + 1..=first + 100).map(|n| (key(n), client.clone())) {
            trims.spawn(async move {
                eventually("a trim", || client.delete_range(b"job/", &end)).await
            });
        }
        trims.join_all().await;
    }
    assert_eq!(client.checksum(b"job/", b"job0").await.unwrap().pairs, 1);
    cluster.assert_replicas_equal().await;
    for id in cluster.ids() {
        let bytes = cluster.metric(id, "process_resident_memory_bytes") as u64;
        assert!(bytes < 200 * MIB, "node {id} takes {} MiB", bytes / MIB);
    }
}

/// Values expire according to the region's clock, which advances only with new Raft entries. This
/// test sends no requests after its writes, so the region's leader must advance the clock itself.
#[tokio::test(flavor = "multi_thread")]
async fn idle_region_reclaims_the_space_of_expired_values() {
    let settings = [
        ("STORAGE_WRITE_BUFFER_SIZE", "1MiB"),
        ("STORE_EXPIRY_INTERVAL", "1s"),
    ];
    let cluster = start(ClusterOptions::default(), &settings).await;
    let client = cluster.client().await;
    load(&client, 0..10, 0).await;
    load(&client, 10..400, 3).await;
    for id in cluster.ids() {
        eventually_sync("12 MiB of expired values to leave the disk", || {
            let bytes = table_bytes(&cluster.spec(id).dir);
            let is_reclaimed =
                bytes < MIB && cluster.metric(id, "strata_store_reclaim_compactions_total") > 0.0;
            is_reclaimed.then_some(()).ok_or(bytes)
        })
        .await;
    }
    assert_eq!(client.checksum(&key(0), &key(10)).await.unwrap().pairs, 10);
    cluster.assert_replicas_equal().await;
}

/// The number of regions in a new cluster.
const INITIAL_REGIONS: usize = 6;

/// Starts a cluster with a split size so small that 6 MiB of data fill several regions. The cluster
/// also merges small regions after a short delay.
async fn start_merging() -> Cluster {
    let settings = [
        ("STORAGE_WRITE_BUFFER_SIZE", "256KiB"),
        ("STORE_REGION_SPLIT_SIZE", "1MiB"),
        ("STORE_REGION_SPLIT_LOAD", "0"),
        ("STORE_EXPIRY_INTERVAL", "1s"),
        ("SCHEDULER_MERGE_DELAY", "1s"),
        ("GC_LIFE_TIME", "2s"),
    ];
    let cluster = start(ClusterOptions::default(), &settings).await;
    cluster.wait_bootstrapped().await;
    cluster
}

async fn wait_for_regions(client: &RawClient, is_expected: impl Fn(usize) -> bool) {
    eventually("the expected number of regions", async || {
        let count = client.scheduler().all_regions().await?.len();
        anyhow::ensure!(is_expected(count), "{count} regions");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_merge_after_expiry_or_range_deletion_empties_them() {
    let cluster = start_merging().await;
    let client = cluster.client().await;
    for expires in [true, false] {
        load(&client, 0..200, 0).await;
        wait_for_regions(&client, |count| count >= INITIAL_REGIONS + 3).await;
        match expires {
            true => load(&client, 0..200, 3).await,
            false => eventually("a deletion", async || client.delete_range(b"j", b"k").await).await,
        }
        wait_for_regions(&client, |count| count == INITIAL_REGIONS).await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_merge_after_garbage_collection_empties_them() {
    let cluster = start_merging().await;
    let raw = cluster.client().await;
    let client = TxnClient::connect(&cluster.endpoints(), Options::default()).await;
    let client = client.unwrap();
    for deletes in [false, true] {
        for n in 0..200 {
            eventually("a commit", async || {
                let mut txn = client.begin().await?;
                match deletes {
                    true => txn.delete(&key(n)).await?,
                    false => txn.put(&key(n), random_bytes(n, VALUE_BYTES)).await?,
                }
                txn.commit().await
            })
            .await;
        }
        wait_for_regions(&raw, |count| match deletes {
            true => count == INITIAL_REGIONS,
            false => count >= INITIAL_REGIONS + 3,
        })
        .await;
    }
}
