//! Fills a small disk of one node. Where possible, the node refuses writes before the disk is full.
//! A failed disk write makes the node exit with a one-line message, because the file's state is
//! then unknown. No acknowledged write is lost, the other nodes keep serving, and the node restarts
//! once there is space.

use bytes::Bytes;
use nix::sys::signal::Signal;
use std::time::Duration;
use strata_tests::steps::data_dir::table_bytes;
use strata_tests::steps::failed_write::{
    ENLARGED_DISK, NO_RESERVE, VICTIM, assert_names, fail_a_flush, fatal_log_line, large_log_file,
    move_to_small_disk, value, with_environment,
};
use strata_tests::steps::snapshot::{
    KEY, MIB, assert_written, leader, leave_behind, number, patient_client, reached, short_logs,
    write_mib,
};
use strata_tests::{
    Acknowledged, Cluster, ClusterOptions, DEADLINE, RAFT_ENGINE, SmallDisk, eventually,
    eventually_sync, strata,
};

/// With a single node, this disk holds the only copy of the acknowledged writes.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_single_node_loses_no_writes_when_its_disk_fills_up() {
    if !SmallDisk::is_available() {
        return;
    }
    for raft_engine in ["rocksdb", "log"] {
        fill_the_only_node(raft_engine).await;
    }
}

async fn fill_the_only_node(raft_engine: &str) {
    let mut options = large_log_file();
    options
        .environment
        .push((RAFT_ENGINE.into(), raft_engine.into()));
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..options
    });
    let disk = SmallDisk::mount(&cluster.spec(1).dir, 16 * MIB);
    cluster.spec_mut(1).enter = disk.enter();
    cluster.start_node(1);
    cluster.wait_ready().await;
    let options = strata_client::Options {
        operation_timeout: Duration::from_secs(2),
        ..strata_client::Options::default()
    };
    let client = cluster.client_with(options).await;
    let mut acknowledged = Acknowledged::default();
    for number in 0.. {
        let (key, value) = (Bytes::from(format!("only-{number}")), value(number));
        if client.put(&key, value.clone()).await.is_ok() {
            acknowledged.note(key, value);
        } else if cluster.node(1).ended().is_some() {
            break;
        }
    }
    assert!(acknowledged.len() > 10, "{} puts", acknowledged.len());
    let line = fatal_log_line(&mut cluster, 1).await;
    assert_names(&line, &cluster.spec(1).dir, "");
    disk.resize(ENLARGED_DISK);
    cluster.start_node(1);
    cluster.wait_ready().await;
    let client = cluster.client().await;
    acknowledged.assert_present(&client).await;
    client.put(b"room", "again").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_full_disk_during_a_blob_write_aborts_the_node_safely() {
    if !SmallDisk::is_available() {
        return;
    }
    // A node that starts on a small disk writes no blobs.
    fail_a_flush(8192 * MIB, ".blob").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_snapshot_receiver_recovers_from_a_full_disk_without_restart() {
    if !SmallDisk::is_available() {
        return;
    }
    const WRITTEN_MIB: u64 = 32;
    let mut cluster = Cluster::start_with(short_logs(&[NO_RESERVE]).stable()).await;
    let client = patient_client(&cluster).await;
    client.put(KEY, "0").await.unwrap();
    let (_, region) = leader(&cluster, &client).await;
    let disk = move_to_small_disk(&mut cluster, "snapshots", 16 * MIB).await;
    write_mib(&client, WRITTEN_MIB).await;
    leave_behind(&cluster, &client, VICTIM, KEY).await;
    cluster.start_node(VICTIM);
    let line = eventually_sync("a refusal", || {
        let output = cluster.output(VICTIM);
        let line = output
            .lines()
            .find(|line| line.contains("rejected a snapshot"));
        line.map(str::to_string).ok_or("no line yet")
    })
    .await;
    println!("{line}");
    let dir = cluster.spec(VICTIM).dir.join("snapshots");
    for part in ["disk full", "free up space", dir.to_str().unwrap()] {
        assert!(line.contains(part), "{part} is missing in: {line}");
    }
    eventually_sync("the sender to know why", || {
        let mut outputs = cluster.ids().into_iter().filter(|id| *id != VICTIM);
        let is_logged = outputs.any(|id| cluster.output(id).contains("disk full"));
        is_logged.then_some(()).ok_or("no line yet")
    })
    .await;
    // The victim keeps running and serves its other regions. The other nodes keep serving the
    // region whose snapshot does not fit on the victim's disk.
    client.put(b"meanwhile", "1").await.unwrap();
    assert!(cluster.node(VICTIM).ended().is_none(), "the node ended");
    assert_eq!(number(&cluster, VICTIM, region, "snapshots_received"), 0);
    // With more space, the node recovers without a restart.
    disk.resize(ENLARGED_DISK);
    reached(&cluster, VICTIM, region, "snapshots_received", 1).await;
    cluster.assert_replicas_equal().await;
    assert_written(&client, WRITTEN_MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_snapshot_install_is_redone_after_a_full_disk() {
    if !SmallDisk::is_available() {
        return;
    }
    const WRITTEN_MIB: u64 = 32;
    let mut cluster = Cluster::start_with(short_logs(&[NO_RESERVE]).stable()).await;
    let client = patient_client(&cluster).await;
    client.put(KEY, "0").await.unwrap();
    let (_, region) = leader(&cluster, &client).await;
    let disk = move_to_small_disk(&mut cluster, "kv", 24 * MIB).await;
    write_mib(&client, WRITTEN_MIB).await;
    leave_behind(&cluster, &client, VICTIM, KEY).await;
    cluster.start_node(VICTIM);
    let line = fatal_log_line(&mut cluster, VICTIM).await;
    assert_names(&line, &cluster.spec(VICTIM).dir.join("kv"), ".sst");
    assert!(line.contains(&format!("region {region}: installing")));
    client.put(b"meanwhile", "1").await.unwrap();
    // The region's stored state says that it is applying a snapshot. After the restart, the node
    // therefore installs the snapshot again from the files that it has already received.
    disk.resize(ENLARGED_DISK);
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    cluster.assert_replicas_equal().await;
    assert_written(&client, WRITTEN_MIB).await;
    // The snapshot was not transferred a second time.
    assert_eq!(
        number(&cluster, VICTIM, region, "snapshots_received"),
        0,
        "it was sent again after the restart"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_refuses_writes_while_its_disk_is_nearly_full() {
    if !SmallDisk::is_available() {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..with_environment(&[
            ("STRATA_STORE_RESERVE_SPACE", "16MiB"),
            ("STRATA_STORE_SPACE_CHECK_INTERVAL", "50ms"),
        ])
    });
    let disk = SmallDisk::mount(&cluster.spec(1).dir, ENLARGED_DISK);
    cluster.spec_mut(1).enter = disk.enter();
    cluster.start_node(1);
    cluster.wait_ready().await;
    let client = cluster.client().await;
    client.put(b"kept", "1").await.unwrap();
    client.put(b"gone", "1").await.unwrap();
    let (endpoints, timeout) = (cluster.endpoints_flag(), DEADLINE.as_secs());
    let txn = |args: &str| {
        let line = format!("--endpoints {endpoints} --timeout {timeout} txn {args}");
        strata(&Vec::from_iter(line.split(' ')), b"")
    };
    txn("put gone 1").expect(0);
    disk.fill_leaving(8 * MIB);
    eventually_sync("the node to see it", || {
        let output = cluster.output(1);
        let is_logged = output.contains("the disk is nearly full");
        is_logged.then_some(()).ok_or("no line yet")
    })
    .await;
    let refused = eventually("a refusal", || async {
        let put = client.put(b"late", "1").await;
        put.err().map(|error| error.to_string()).ok_or("taken")
    })
    .await;
    println!("{refused}");
    assert!(refused.contains("nearly full"), "{refused}");
    assert_eq!(
        client.get(b"kept").await.unwrap().as_deref(),
        Some(&b"1"[..])
    );
    client.delete(b"gone").await.expect("deletes are accepted");
    assert_eq!(client.get(b"gone").await.unwrap(), None);
    // A transactional delete is refused, because it needs space for a new version, unlike a raw
    // delete. The error suggests `strata txn delete-range` instead.
    let refused = txn("delete gone").expect(3).stderr;
    assert!(refused.contains("`strata txn delete-range`"), "{refused}");
    txn("delete-range g h").expect(0);
    txn("get gone").expect(1);
    cluster.wait_finding(1, "disk-full").await;
    // With more space, the node recovers without a restart.
    disk.resize(2 * ENLARGED_DISK);
    eventually("a write to be accepted again", || async {
        client
            .put(b"late", "2")
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    cluster.wait_no_finding(1, "disk-full").await;
    assert_eq!(
        client.get(b"late").await.unwrap().as_deref(),
        Some(&b"2"[..])
    );
    assert!(cluster.node(1).ended().is_none(), "the node ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_on_a_full_disk_after_alternate_blobs_are_deleted() {
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..with_environment(&[
            ("STRATA_STORE_RESERVE_SPACE", "16MiB"),
            ("STRATA_STORE_SPACE_CHECK_INTERVAL", "50ms"),
            ("STRATA_STORE_EXPIRY_INTERVAL", "24h"),
            ("STRATA_STORAGE_WRITE_BUFFER_SIZE", "2MiB"),
            // The log must not free any space.
            ("STRATA_RAFT_LOG_GC_THRESHOLD", "1048576"),
        ])
    });
    // A node that starts on a small disk writes no blobs.
    let disk = SmallDisk::mount(&cluster.spec(1).dir, 8192 * MIB);
    cluster.spec_mut(1).enter = disk.enter();
    cluster.start_node(1);
    cluster.wait_ready().await;
    cluster.wait_bootstrapped().await;
    let (client, mut kept) = (cluster.client().await, Acknowledged::default());
    let key = |number| Bytes::from(format!("key{number:03}"));
    for number in 0..400 {
        let key = key(number);
        eventually("a put", || client.put(&key, value(number))).await;
        if number % 2 == 0 {
            kept.note(key, value(number));
        }
    }
    cluster.stop(1, Signal::SIGTERM).await;
    cluster.start_node(1);
    cluster.wait_ready().await;
    let mut files = std::fs::read_dir(disk.path().join("kv")).unwrap().flatten();
    assert!(files.any(|file| file.path().extension() == Some("blob".as_ref())));
    disk.resize(ENLARGED_DISK);
    // The Raft engine may free its old files at any time.
    let keep_full = || {
        let free = nix::sys::statvfs::statvfs(&disk.path()).unwrap();
        if free.blocks_available() * free.fragment_size() >= 16 * MIB {
            disk.fill_leaving(14 * MIB);
        }
    };
    eventually_sync("a full disk", || {
        keep_full();
        let kinds = cluster.findings(1).unwrap_or_default();
        kinds
            .iter()
            .any(|kind| kind == "disk-full")
            .then_some(())
            .ok_or(kinds)
    })
    .await;
    let refusal = eventually("a refusal", || async {
        keep_full();
        client.put(b"late", "1").await.err().ok_or("accepted")
    })
    .await;
    assert!(refusal.to_string().contains("nearly full"), "{refusal}");
    let before = table_bytes(&disk.path());
    for key in (1..400).step_by(2).map(key) {
        eventually("a deletion", || client.delete(&key)).await;
    }
    let freed = eventually_sync("the blob files to shrink", || {
        let bytes = table_bytes(&disk.path());
        if bytes + 7 * MIB < before {
            return Ok(before - bytes);
        }
        keep_full();
        Err(bytes)
    })
    .await;
    // A deleted file keeps its space while it is open.
    let descriptors = format!("/proc/{}/fd", cluster.node(1).pid());
    eventually_sync("the deleted blob files to be closed", || {
        let links = std::fs::read_dir(&descriptors).unwrap().flatten();
        let mut open = links.filter_map(|link| link.path().read_link().ok());
        open.find(|path| path.to_string_lossy().ends_with(".blob (deleted)"))
            .map_or(Ok(()), Err)
    })
    .await;
    // Return what `keep_full` has taken of the blobs' space, and nothing else.
    disk.fill_leaving(14 * MIB + freed);
    eventually("writes to resume", || client.put(b"late", "2")).await;
    kept.note(Bytes::from("late"), Bytes::from("2"));
    kept.assert_present(&client).await;
}
