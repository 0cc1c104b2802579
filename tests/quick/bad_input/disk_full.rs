//! A node whose disk is full exits with a one-line message, or refuses to start. It loses no
//! acknowledged write, and recovers once there is space.

use bytes::Bytes;
use strata_tests::steps::failed_write::{
    ENLARGED_DISK, VICTIM, assert_names, assert_recovers, fail_a_flush, fatal_log_line,
    large_log_file, move_to_small_disk, small_buffers, value, write_until_end,
};
use strata_tests::steps::snapshot::{MIB, patient_client};
use strata_tests::{Acknowledged, Cluster, ClusterOptions, SmallDisk};

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_full_disk_during_a_raft_write_aborts_the_node_safely() {
    if !SmallDisk::is_available() {
        return;
    }
    let mut cluster = Cluster::start_with(large_log_file()).await;
    let client = patient_client(&cluster).await;
    let raft = cluster.spec(VICTIM).raft_dir();
    let name = raft
        .file_name()
        .expect("a directory")
        .to_str()
        .expect("UTF-8");
    let disk = move_to_small_disk(&mut cluster, name, 8 * MIB).await;
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    let acknowledged = write_until_end(&mut cluster, &client).await;
    let line = fatal_log_line(&mut cluster, VICTIM).await;
    assert_names(&line, &raft, ".log");
    acknowledged.assert_present(&client).await;
    assert_recovers(&mut cluster, &disk, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_full_disk_during_a_kv_flush_aborts_the_node_safely() {
    if !SmallDisk::is_available() {
        return;
    }
    fail_a_flush(128 * MIB, ".sst").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_refuses_to_start_while_its_disk_is_full() {
    if !SmallDisk::is_available() {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..small_buffers()
    });
    // Files left by a failed first start do not prevent a later start.
    let disk = SmallDisk::mount(&cluster.spec(1).dir, 4096);
    cluster.spec_mut(1).enter = disk.enter();
    for kib in [4, 16, 64, 200] {
        disk.resize(kib << 10);
        assert_refused(&mut cluster).await;
    }
    disk.resize(ENLARGED_DISK);
    cluster.start_node(1);
    cluster.wait_ready().await;
    let client = cluster.client().await;
    let mut acknowledged = Acknowledged::default();
    for number in 0..100 {
        let (key, value) = (Bytes::from(format!("start-{number}")), value(number));
        client.put(&key, value.clone()).await.unwrap();
        acknowledged.note(key, value);
    }
    // Repeat the check with a directory that holds data.
    cluster.kill(1);
    disk.fill_leaving(0);
    assert_refused(&mut cluster).await;
    disk.resize(2 * ENLARGED_DISK);
    cluster.start_node(1);
    cluster.wait_ready().await;
    acknowledged.assert_present(&client).await;
}

/// Starts the node, and asserts that it exits with code 3 and one line about the full disk.
async fn assert_refused(cluster: &mut Cluster) {
    let before = cluster.output(1).len();
    cluster.start_node(1);
    let status = cluster.ended(1).await;
    let output = cluster.output(1).split_off(before);
    println!("{status}: {output}");
    assert_eq!(status.code(), Some(3), "{output}");
    assert_eq!(output.trim_end().lines().count(), 1, "{output}");
    let dir = cluster.spec(1).dir.display().to_string();
    for part in ["No space left", "free up space", &dir] {
        assert!(output.contains(part), "{part} is missing in: {output}");
    }
}
