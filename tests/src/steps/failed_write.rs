//! Fills the small disk of one node until a write fails, and checks that the node recovers.

use crate::steps::snapshot::{MIB, patient_client, random_bytes};
use crate::{Acknowledged, Cluster, ClusterOptions, DEADLINE, SmallDisk};
use bytes::Bytes;
use nix::sys::signal::Signal;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;
use strata_client::RawClient;

pub const VICTIM: u64 = 3;

/// Size of one value in bytes.
pub const VALUE: usize = 64 << 10;

/// The size to which a test enlarges a full disk, so that the node can recover.
pub const ENLARGED_DISK: u64 = 512 * MIB;

/// Disables the reserved disk space, so that a node keeps accepting writes until its disk is
/// completely full.
pub const NO_RESERVE: (&str, &str) = ("STRATA_STORE_RESERVE_SPACE", "0B");

pub fn with_environment(pairs: &[(&str, &str)]) -> ClusterOptions {
    let own = |(key, value): &(&str, &str)| (key.to_string(), value.to_string());
    ClusterOptions {
        environment: pairs.iter().map(own).collect(),
        ..ClusterOptions::default()
    }
}

/// Returns options with which the engines flush their memtables at 4 MiB.
pub fn small_buffers() -> ClusterOptions {
    with_environment(&[
        NO_RESERVE,
        ("STRATA_STORAGE_WRITE_BUFFER_SIZE", "4MiB"),
        ("STRATA_STORAGE_LOG_FILE_SIZE", "4MiB"),
    ])
}

pub fn value(number: u64) -> Bytes {
    random_bytes(number, VALUE)
}

/// Stops the victim and moves one of its subdirectories to a small disk.
pub async fn move_to_small_disk(cluster: &mut Cluster, part: &str, bytes: u64) -> SmallDisk {
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    let dir = cluster.spec(VICTIM).dir.join(part);
    let disk = SmallDisk::mount(&dir, bytes);
    disk.copy_from(&dir);
    cluster.spec_mut(VICTIM).enter = disk.enter();
    disk
}

/// Writes until the victim has exited, and returns the writes. Every write must be acknowledged.
pub async fn write_until_end(cluster: &mut Cluster, client: &RawClient) -> Acknowledged {
    let mut acknowledged = Acknowledged::default();
    let until = std::time::Instant::now() + DEADLINE;
    for number in 0.. {
        if cluster.node(VICTIM).ended().is_some() {
            assert!(acknowledged.len() > 10, "{} puts", acknowledged.len());
            return acknowledged;
        }
        assert!(std::time::Instant::now() < until, "the disk is not full");
        let key = Bytes::from(format!("full-{number}"));
        let value = value(number);
        // The put succeeds, because two of the three nodes have space.
        client
            .put(&key, value.clone())
            .await
            .expect("a put is acknowledged");
        acknowledged.note(key, value);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    unreachable!("the range is unbounded")
}

/// Waits for a node to abort, and returns the single log line that gives the reason.
pub async fn fatal_log_line(cluster: &mut Cluster, id: u64) -> String {
    let status = cluster.ended(id).await;
    assert_eq!(status.signal(), Some(Signal::SIGABRT as i32), "{status}");
    let output = cluster.output(id);
    let lines = output
        .lines()
        .filter(|line| line.contains("fatal store error, exiting"));
    let lines: Vec<_> = lines.collect();
    assert_eq!(lines.len(), 1, "{lines:#?}");
    println!("{}", lines[0]);
    lines[0].to_string()
}

/// Enlarges the victim's disk, restarts the victim, and checks that it catches up.
pub async fn assert_recovers(cluster: &mut Cluster, disk: &SmallDisk, acknowledged: &Acknowledged) {
    disk.resize(ENLARGED_DISK);
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    let client = cluster.client().await;
    acknowledged.assert_present(&client).await;
    let pairs = cluster.assert_replicas_equal().await;
    assert!(pairs >= acknowledged.len() as u64, "{pairs} pairs");
}

/// Returns options that make a Raft log file larger than the small disk, so that the disk fills up
/// during an append to the log.
pub fn large_log_file() -> ClusterOptions {
    with_environment(&[
        NO_RESERVE,
        ("STRATA_STORAGE_LOG_FILE_SIZE", "128MiB"),
        ("STRATA_STORAGE_RAFT_WRITE_BUFFER_SIZE", "128MiB"),
    ])
}

/// Asserts that a fatal log line reports the full disk, the remedy, and the affected file.
pub fn assert_names(line: &str, dir: &Path, ending: &str) {
    let dir = dir.to_str().expect("a UTF-8 path");
    for part in ["No space left", "free up space", dir, ending] {
        assert!(line.contains(part), "{part} is missing in: {line}");
    }
}

pub async fn fail_a_flush(disk_bytes_at_startup: u64, extension: &str) {
    let mut cluster = Cluster::start_with(small_buffers()).await;
    cluster.wait_bootstrapped().await;
    let client = patient_client(&cluster).await;
    let disk = move_to_small_disk(&mut cluster, "kv", disk_bytes_at_startup).await;
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    disk.resize(128 * MIB);
    // Make a flush fail, by leaving too little space for a 4 MiB file. Writes to the
    // write-ahead log still succeed, because its space is preallocated.
    disk.fill_leaving(2 * MIB);
    let acknowledged = write_until_end(&mut cluster, &client).await;
    let line = fatal_log_line(&mut cluster, VICTIM).await;
    assert_names(&line, &cluster.spec(VICTIM).dir.join("kv"), extension);
    acknowledged.assert_present(&client).await;
    assert_recovers(&mut cluster, &disk, &acknowledged).await;
}
