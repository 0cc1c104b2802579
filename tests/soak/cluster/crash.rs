//! Nodes killed under load.

use bytes::Bytes;
use strata_client::Options;
use strata_tests::steps::regions::leader;
use strata_tests::{Cluster, ClusterOptions, DEADLINE, Load, LoadOptions, eventually_sync};

#[tokio::test(flavor = "multi_thread")]
async fn killing_all_nodes_at_once_loses_no_writes() {
    kill_all_and_restart(Cluster::start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_all_nodes_loses_no_writes_with_the_data_wal_enabled() {
    let data_log = ("STRATA_STORAGE_DATA_LOG".to_owned(), "on".to_owned());
    let cluster = Cluster::start_with(ClusterOptions {
        environment: vec![data_log],
        ..ClusterOptions::default()
    });
    kill_all_and_restart(cluster.await).await;
}

/// Without a write-ahead log in the data engine, a restart must replay all Raft entries since the
/// last flush. The Raft log limit is small, so the test also covers log compaction, which has to
/// wait for a flush.
#[tokio::test(flavor = "multi_thread")]
async fn killing_all_nodes_between_flushes_loses_no_writes() {
    let settings = [
        ("STRATA_STORAGE_FLUSH_INTERVAL", "300ms"),
        ("STRATA_RAFT_LOG_GC_TICK_INTERVAL", "100ms"),
        ("STRATA_RAFT_LOG_GC_COUNT_LIMIT", "100"),
    ];
    let cluster = Cluster::start_with(ClusterOptions {
        environment: settings.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
        ..ClusterOptions::default()
    });
    let cluster = kill_all_and_restart(cluster.await).await;
    for id in cluster.ids() {
        let kv = cluster.spec(id).dir.join("kv");
        let logs = std::fs::read_dir(kv).unwrap().map(Result::unwrap);
        let logs = logs.filter(|file| {
            file.path()
                .extension()
                .is_some_and(|ending| ending == "log")
        });
        // Count a missing file as empty, because a flush may delete the file after the directory
        // was listed.
        let bytes: u64 = logs
            .map(|log| log.metadata().map_or(0, |file| file.len()))
            .sum();
        assert_eq!(bytes, 0, "node {id} has a data log");
    }
}

async fn kill_all_and_restart(mut cluster: Cluster) -> Cluster {
    for seed in 1..=3 {
        let options = LoadOptions {
            seed,
            ..LoadOptions::default()
        };
        let load = Load::start(&cluster.endpoints(), options).await;
        load.wait_for(500).await;
        cluster.kill_all();
        cluster.start_all();
        load.wait_for(200).await;
        let recorded = load.stop().await;
        cluster.wait_ready().await;
        recorded.assert_all(&cluster).await;
    }
    cluster
}

/// This test is a benchmark. It prints the longest gap between acknowledged writes after each kill,
/// but asserts no limit.
#[tokio::test(flavor = "multi_thread")]
async fn benchmark_measures_failover_time_after_leader_kills() {
    const KILLS: usize = 10;
    let mut cluster = Cluster::start().await;
    let mut gaps = Vec::new();
    for seed in 0..KILLS as u64 {
        let options = LoadOptions {
            registers: 1,
            seed,
            ..LoadOptions::default()
        };
        let victim = leader(&cluster, b"a").await;
        let load = Load::start(&cluster.endpoints(), options).await;
        load.wait_for(200).await;
        cluster.kill(victim);
        load.wait_for(300).await;
        let recorded = load.stop().await;
        gaps.push(recorded.longest_gap);
        cluster.start_node(victim);
        cluster.wait_ready().await;
        recorded.assert_all(&cluster).await;
    }
    assert_eq!(gaps.len(), KILLS);
    gaps.sort();
    println!("longest gaps between acknowledgements of 8 writers: {gaps:?}");
    println!("median: {:?}", (gaps[KILLS / 2 - 1] + gaps[KILLS / 2]) / 2);
}

/// Only a node with much memory deletes log entries that are still in its Raft memtable.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_large_memtables_loses_nothing_when_killed_after_log_gc() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    // Only the size limit triggers log GC, so it deletes at least that much at any write rate.
    let options = options
        .with("STRATA_SERVER_MEMORY_LIMIT", "8GiB")
        .with("STRATA_STORE_REGION_SPLIT_SIZE", "0B")
        .with("STRATA_RAFT_LOG_GC_SIZE_LIMIT", "100MiB")
        .with("STRATA_RAFT_LOG_GC_THRESHOLD", "1048576")
        .with("STRATA_RAFT_LOG_GC_TICK_INTERVAL", "100ms");
    let mut cluster = Cluster::start_with(options).await;
    let options = Options {
        attempt_timeout: DEADLINE,
        operation_timeout: DEADLINE,
        ..Options::default()
    };
    let client = cluster.client_with(options).await;
    let pair = |number: u8| ([b'k', number], Bytes::from(vec![number; 1 << 20]));
    let put = async |number| {
        let (key, value) = pair(number);
        client.put(&key, value).await.unwrap();
    };
    // This fills a data memtable, but not a Raft memtable.
    for number in 0..170 {
        put(number).await;
    }
    let flushed_mib = eventually_sync("the flush that follows log GC", || {
        let flushed = r#"strata_engine_written_bytes_total{engine="raft",reason="flush"}"#;
        let mib = cluster.metric(1, flushed) / 1024.0 / 1024.0;
        (mib > 0.0).then_some(mib).ok_or("no flush")
    })
    .await;
    // About 70 entries remain at most, and the Raft engine does not compress them.
    assert!(
        flushed_mib < 75.0,
        "{flushed_mib} MiB of the log were flushed; memtables are large only with 4 GiB of free space"
    );
    put(170).await;
    cluster.kill(1);
    cluster.start_node(1);
    cluster.wait_ready().await;
    for (key, value) in (0..=170).map(pair) {
        assert!(client.get(&key).await.unwrap() == Some(value), "{key:?}");
    }
}
