//! A store that has flushed many times, beside a continuous backup, which keeps its journal.

use std::time::{Duration, Instant};

use strata_tests::{eventually_sync, runs_alone};

use bytes::Bytes;
use strata_client::txn::ApiVersion;
use strata_tests::steps::backup::*;
use strata_tests::{Cluster, ClusterOptions, eventually};

use strata_tests::steps::snapshot::random_bytes;

/// Most of these are the small blob files that two column families tolerate.
const FILES_MAX: usize = 250;

/// Returns the numbers of the data engine's files with this extension.
fn files(cluster: &Cluster, extension: &str) -> Vec<u64> {
    let entries = std::fs::read_dir(cluster.spec(1).dir.join("kv"))
        .unwrap()
        .flatten();
    Vec::from_iter(entries.filter_map(|entry| {
        entry
            .file_name()
            .to_str()?
            .strip_suffix(extension)?
            .parse()
            .ok()
    }))
}

async fn restart(cluster: &mut Cluster) -> Duration {
    cluster.kill_all();
    let began = Instant::now();
    cluster.start_all();
    cluster.wait_ready().await;
    began.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
async fn files_memory_and_restart_time_do_not_grow_with_the_flushes() {
    let flushes = 3_000;
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
    .with("STRATA_STORAGE_FLUSH_INTERVAL", "100ms")
    // A larger cache would also fill with the blocks of files that were rewritten.
    .with("STRATA_STORAGE_BLOCK_CACHE_SIZE", "16MiB")
    // A flush follows each compaction of a Raft log.
    .with("STRATA_RAFT_LOG_GC_TICK_INTERVAL", "100ms")
    .with("STRATA_RAFT_LOG_GC_THRESHOLD", 1)
    .with("STRATA_STORE_EXPIRY_INTERVAL", "1s");
    let (mut cluster, dir) = (
        Cluster::start_with(options).await,
        tempfile::tempdir().unwrap(),
    );
    let (young_restart, _follower) = (
        restart(&mut cluster).await,
        follow(&cluster, text(dir.path())),
    );
    let raw = cluster.client().await;
    let client = transactions(&raw, ApiVersion::V1);
    let pair = |n: u64| (Bytes::from(format!("k{n:05}")), random_bytes(n, 5_000));
    let mut young_memory = 0;
    for number in 0..flushes {
        let newest = || files(&cluster, ".blob").into_iter().max();
        let ((key, value), before) = (pair(number), newest());
        commit(&client, &key, value.clone()).await;
        eventually("a put", || raw.put(&key, value.clone())).await;
        eventually_sync("a flush", || {
            (newest() > before).then_some(()).ok_or(before)
        })
        .await;
        if number == flushes / 10 {
            young_memory = cluster.node(1).peak_memory();
        }
    }
    let count = eventually_sync("small files to merge", || {
        match files(&cluster, ".sst").len() + files(&cluster, ".blob").len() {
            count @ ..=FILES_MAX => Ok(count),
            count => Err(count),
        }
    })
    .await;
    let (memory, old_restart) = (cluster.node(1).peak_memory(), restart(&mut cluster).await);
    println!(
        "{count} files; memory: {young_memory} to {memory}; restart: {young_restart:?} to {old_restart:?}"
    );
    assert!(memory < young_memory + 80 * MIB as u64);
    assert!(!runs_alone() || old_restart < young_restart + Duration::from_secs(2));
    assert!(
        snapshot(&client)
            .await
            .into_iter()
            .eq((0..flushes).map(pair))
    );
}
