//! Nodes with full disks hand their data over to added nodes.

use nix::sys::signal::Signal;
use strata_tests::steps::membership::{run, wait_for};
use strata_tests::steps::snapshot::{MIB, patient_client, random_bytes};
use strata_tests::{Cluster, ClusterOptions, SmallDisk, eventually, eventually_sync};

const VALUE_BYTES: usize = 2 << 10;
/// The test writes this many batches of values, which together form one region of 40 MiB.
const BATCHES: u64 = 40;
const BATCH_VALUES: u64 = 512;
const FREE: u64 = 20 * MIB;

/// Returns the size of a node's two engines.
fn engine_bytes(disk: &SmallDisk) -> u64 {
    let dirs = ["kv", "raft", "raftdb"].map(|name| disk.path().join(name).read_dir());
    let files = dirs.into_iter().flatten().flatten().flatten();
    files
        .flat_map(|file| file.metadata())
        .map(|file| file.len())
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn full_node_sends_a_region_that_is_larger_than_its_free_space() {
    if !SmallDisk::is_available() {
        return;
    }
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let options = (options.with("STRATA_STORE_RESERVE_SPACE", "24MiB"))
        .with("STRATA_STORE_REGION_SPLIT_SIZE", "256MiB")
        .with("STRATA_SCHEDULER_BALANCE_DELAY", "1s");
    let mut cluster = Cluster::prepare(options);
    let disk = SmallDisk::mount(&cluster.spec(1).dir, 200 * MIB);
    cluster.spec_mut(1).enter = disk.enter();
    // With the smallest memory limit, the snapshot does not fit into the node's memory either.
    let small = ("STRATA_SERVER_MEMORY_LIMIT".into(), "256MiB".into());
    cluster.spec_mut(1).environment.push(small);
    cluster.start_all();
    cluster.wait_ready().await;
    let client = patient_client(&cluster).await;
    for batch in 0..BATCHES {
        let numbers = batch * BATCH_VALUES..(batch + 1) * BATCH_VALUES;
        let pair = |n| (format!("key-{n:06}").into(), random_bytes(n, VALUE_BYTES));
        client
            .batch_put(numbers.map(pair).collect(), 0)
            .await
            .unwrap();
    }
    // A node with a full disk reclaims the space of its old Raft log. Keep filling the disk until
    // it has done that, or the snapshot would fit into the freed space.
    eventually_sync("a full disk without garbage", || {
        let bytes = engine_bytes(&disk);
        disk.fill_leaving(FREE);
        (bytes < (BATCHES + 12) * MIB).then_some(()).ok_or(bytes)
    })
    .await;
    let added = cluster.prepare_join();
    cluster.start_node(added);
    wait_for(&cluster, "operator list", |list| {
        let shortage = &list["snapshot_shortages"][0];
        shortage["store_id"] == 1 && shortage["needed_bytes"].as_u64() > Some(0)
    })
    .await;
    let listed = run(&cluster, "operator list").stdout;
    assert!(
        listed.contains("does not fit on store 1: free up "),
        "{listed}"
    );
    assert!(!cluster.output(1).contains("No space left"));

    cluster.stop(1, Signal::SIGTERM).await;
    cluster.spec_mut(1).environment.pop();
    cluster.start_node(1);
    eventually("a put", || client.put(b"key-after", b"value".to_vec())).await;
    let pairs = client.checksum(b"", b"").await.unwrap().pairs;
    assert_eq!(pairs, BATCHES * BATCH_VALUES + 1);
    eventually_sync("the reclaimed space", || {
        let bytes = engine_bytes(&disk);
        (bytes < BATCHES * MIB / 2).then_some(()).ok_or(bytes)
    })
    .await;
    assert!(!cluster.output(1).contains("No space left"));
    assert_eq!(cluster.node(1).ended(), None);
}
