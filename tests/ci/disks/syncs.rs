//! Records the syncs of real nodes, to count them and to simulate power cuts that discard unsynced
//! data.

use std::collections::BTreeMap;
use strata_tests::{
    Cluster, ClusterOptions, Load, LoadOptions, RAFT_ENGINE, eventually_sync, truncate_to_synced,
};

/// Settings that compact logs early, and make log files so small that they are soon reused.
const SHORT_LOGS: [(&str, &str); 5] = [
    ("STRATA_RAFT_LOG_GC_TICK_INTERVAL", "200ms"),
    ("STRATA_RAFT_LOG_GC_COUNT_LIMIT", "100"),
    ("STRATA_RAFT_LOG_GC_THRESHOLD", "10"),
    ("STRATA_STORAGE_LOG_FILE_SIZE", "64KiB"),
    ("STRATA_STORAGE_RAFT_WRITE_BUFFER_SIZE", "64KiB"),
];

const RECORDED: ClusterOptions = ClusterOptions {
    nodes: 3,
    replicas: None,
    regions: None,
    record_syncs: true,
    environment: Vec::new(),
    hosts: None,
    tls: false,
};

/// Returns the number of completed `fdatasync` calls on each node's Raft engine logs.
fn raft_syncs(cluster: &Cluster) -> BTreeMap<u64, usize> {
    cluster
        .ids()
        .into_iter()
        .map(|id| {
            let dir = cluster.spec(id).raft_dir();
            let count = cluster
                .syncs(id)
                .iter()
                .filter(|record| record.call == "fdatasync" && record.path.starts_with(&dir))
                .filter(|record| {
                    record
                        .path
                        .extension()
                        .is_some_and(|ending| ending == "log")
                })
                .count();
            (id, count)
        })
        .collect()
}

/// Returns whether the node's Raft engine has reused a file.
fn has_reused_a_file(cluster: &Cluster, id: u64) -> bool {
    let dir = cluster.spec(id).raft_dir();
    let mut ends = BTreeMap::new();
    cluster.syncs(id).iter().any(|record| {
        let is_log = record.path.starts_with(&dir) && record.path != dir;
        let before = ends.insert(record.path.clone(), record.length);
        is_log && before.is_some_and(|before| record.length < before)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_put_causes_a_sync_on_the_leader_and_a_majority() {
    const PUTS: usize = 200;
    let cluster = Cluster::start_with(RECORDED.stable()).await;
    let client = cluster.client().await;
    client.put(b"a-key", "warm").await.unwrap();
    let leader = cluster.region_of(&client, b"a-key").await.leader;
    let before = raft_syncs(&cluster);
    for number in 0..PUTS {
        client.put(b"a-key", number.to_string()).await.unwrap();
    }
    let after = raft_syncs(&cluster);
    let leader = leader.expect("region_of waits for a leader").store_id;
    let count = |id: &u64| after[id] - before[id];
    let all: usize = after.keys().map(count).sum();
    println!(
        "{PUTS} puts: {} syncs by the leader, {all} by all",
        count(&leader)
    );
    assert!(
        count(&leader) >= PUTS,
        "{} syncs for {PUTS} puts",
        count(&leader)
    );
    assert!(all >= 2 * PUTS, "{all} syncs of all nodes for {PUTS} puts");
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cut_with_rocksdb_engine_loses_no_acknowledged_write() {
    power_cut("rocksdb", "off").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cut_with_log_engine_loses_no_acknowledged_write() {
    power_cut("log", "off").await;
}

/// With the data engine's WAL enabled, the power cut truncates that WAL as well as the Raft log.
#[tokio::test(flavor = "multi_thread")]
async fn power_cut_with_the_data_wal_enabled_loses_no_acknowledged_write() {
    power_cut("rocksdb", "on").await;
}

async fn power_cut(raft_engine: &str, data_log: &str) {
    let directory = tempfile::tempdir().unwrap();
    let stall = directory.path().join("stall");
    let settings = [
        (RAFT_ENGINE, raft_engine),
        ("STRATA_STORAGE_DATA_LOG", data_log),
        ("STRATA_SYNC_DELAY_MS", "20"),
        ("STRATA_SYNC_STALL", stall.to_str().unwrap()),
    ];
    let settings = SHORT_LOGS.into_iter().chain(settings);
    let mut cluster = Cluster::start_with(ClusterOptions {
        environment: settings
            .map(|(key, value)| (key.into(), value.into()))
            .collect(),
        ..RECORDED
    })
    .await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    load.wait_for(1000).await;
    eventually_sync("a file of a log to be used again", || {
        let used = cluster
            .ids()
            .into_iter()
            .any(|id| has_reused_a_file(&cluster, id));
        // Only the Raft engine `log` reuses its log files, so skip this wait if the engine is
        // RocksDB.
        (used || raft_engine != "log")
            .then_some(())
            .ok_or("none yet")
    })
    .await;
    std::fs::write(&stall, "").unwrap();
    eventually_sync("a node to hang in a sync", || {
        let hangs = |id| cluster.metric(id, "strata_log_sync_seconds") >= 1.0;
        cluster
            .ids()
            .into_iter()
            .any(hangs)
            .then_some(())
            .ok_or("none yet")
    })
    .await;
    cluster.kill_all();
    std::fs::remove_file(&stall).unwrap();
    let recorded = load.stop().await;
    let mut lost = 0;
    for id in cluster.ids() {
        let syncs = cluster.syncs(id);
        assert!(!syncs.is_empty(), "node {id} never synced");
        lost += truncate_to_synced(&cluster.spec(id).dir, &syncs).unwrap();
    }
    println!("the power cut took {lost} bytes");
    assert!(lost > 0, "no data was lost, so the test proves nothing");
    cluster.start_all();
    cluster.wait_ready().await;
    recorded.assert_all(&cluster).await;
}

/// Checks that every node has loaded the library that records syncs. Without that library, the
/// other tests in this file would prove nothing.
#[tokio::test(flavor = "multi_thread")]
async fn syncs_of_both_engines_are_recorded_on_every_node() {
    let cluster = Cluster::start_with(RECORDED).await;
    let client = cluster.client().await;
    client.put(b"a-key", "v").await.unwrap();
    for id in cluster.ids() {
        let syncs = cluster.syncs(id);
        let spec = cluster.spec(id);
        for dir in [spec.raft_dir(), spec.dir.join("kv")] {
            assert!(
                syncs.iter().any(|record| record.path.starts_with(&dir)),
                "node {id} synced nothing in {}",
                dir.display()
            );
        }
    }
    cluster.assert_replicas_equal().await;
}
