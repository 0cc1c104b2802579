//! Clusters in which some or all disks are small.

use std::time::Duration;

use strata_client::{Options, RawClient};
use strata_tests::steps::full_disk::FullDisk;
use strata_tests::{Cluster, ClusterOptions, SmallDisk, eventually, eventually_sync};

use super::wait_for;
use strata_tests::steps::snapshot::{MIB, patient_client, random_bytes};

const VALUE: usize = 256 << 10;

fn mount(cluster: &mut Cluster, id: u64, bytes: u64) -> SmallDisk {
    let disk = SmallDisk::mount(&cluster.spec(id).dir, bytes);
    cluster.spec_mut(id).enter = disk.enter();
    disk
}

async fn put(client: &RawClient, number: u64) -> strata_client::Result<()> {
    let key = format!("key-{number:06}");
    (client.put(key.as_bytes(), random_bytes(number, VALUE))).await
}

async fn wait_logged(cluster: &Cluster, id: u64, line: &str) {
    eventually_sync(line, || {
        let is_logged = cluster.output(id).contains(line);
        is_logged.then_some(()).ok_or("no line yet")
    })
    .await;
}

/// The new node's disk is sized so that the node's share of the data roughly fills the usable
/// space. The usable space excludes the reserve and the extra space that the scheduler keeps free.
#[tokio::test(flavor = "multi_thread")]
async fn small_node_gets_only_the_replicas_that_fit_and_sheds_them_when_its_disk_fills() {
    const VALUES: u64 = 160;
    let options = ClusterOptions::default()
        .with("STRATA_SCHEDULER_BALANCE_DELAY", "1s")
        .with("STRATA_STORE_REGION_SPLIT_SIZE", "4MiB");
    let mut cluster = Cluster::start_with(options).await;
    let client = patient_client(&cluster).await;
    for number in 0..VALUES {
        put(&client, number).await.unwrap();
    }
    let small = cluster.prepare_join();
    let disk = mount(&mut cluster, small, 96 * MIB);
    let reserve = ("STRATA_STORE_RESERVE_SPACE".into(), "32MiB".into());
    cluster.spec_mut(small).environment.push(reserve);
    cluster.start_node(small);
    wait_for(&cluster, "store show 4", |store| {
        store["regions"].as_u64() >= Some(3)
    })
    .await;
    wait_for(&cluster, "operator list", |list| {
        list["operators"].as_array().is_some_and(Vec::is_empty)
    })
    .await;
    assert!(!cluster.output(small).contains("nearly full"));

    disk.fill_leaving(12 * MIB);
    wait_logged(&cluster, small, "pausing this store's replicas").await;
    for number in (0..VALUES).step_by(8) {
        put(&client, number).await.unwrap();
    }
    wait_for(&cluster, "store show 4", |store| store["regions"] == 0).await;
    assert_eq!(client.checksum(b"", b"").await.unwrap().pairs, VALUES);
    assert!(cluster.node(small).ended().is_none(), "the node ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_full_disk_pauses_and_catches_up_once_it_has_space() {
    let mut scenario = FullDisk::start().await;
    let client = patient_client(&scenario.cluster).await;
    scenario.fill().await;
    // These values would fill the disk twice.
    for number in 0..96 {
        eventually("a write", || put(&client, number)).await;
    }
    assert_eq!(scenario.explain_and_enlarge().await, 96);
}

#[tokio::test(flavor = "multi_thread")]
async fn three_equal_disks_fill_together_and_a_range_deletion_frees_them() {
    let options = ClusterOptions::default().with("STRATA_STORE_RESERVE_SPACE", "96MiB");
    let mut cluster = Cluster::prepare(options.stable());
    let _disks = [1, 2, 3].map(|id| mount(&mut cluster, id, 160 * MIB));
    cluster.start_all();
    cluster.wait_ready().await;
    let options = Options {
        operation_timeout: Duration::from_secs(2),
        ..Options::default()
    };
    let client = cluster.client_with(options).await;
    let mut count = 0;
    loop {
        match put(&client, count).await {
            Ok(()) => count += 1,
            Err(error) if error.to_string().contains("nearly full") => break,
            Err(_) => assert!((1..=3).all(|id| cluster.node(id).ended().is_none())),
        }
        assert!(count < 1_000, "the disks are not full");
    }
    eventually("the deletion", || client.delete_range(b"key-", b"key.")).await;
    for number in 0..count / 4 {
        eventually("a write of the refill", || put(&client, number)).await;
    }
    assert_eq!(cluster.assert_replicas_equal().await, count / 4);
}
