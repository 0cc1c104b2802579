//! Runs `strata debug` on the data directories of stopped nodes.

use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strata_client::RawClient;
use strata_tests::steps::snapshot::number;
use strata_tests::{Cluster, ClusterOptions, Finished, WHOLE_LOGS, strata};

fn debug(directory: &Path, args: &[&str]) -> Finished {
    let dir = directory.to_str().unwrap();
    strata(&[&["debug"], args, &["--data-dir", dir]].concat(), b"")
}

fn json_lines(dir: &Path, args: &[&str]) -> Vec<Value> {
    let args = [args, &["--format", "json"]].concat();
    let printed = debug(dir, &args).expect(0).stdout;
    printed
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Returns every file with its length and modification time.
fn listing(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let metadata = path.metadata().unwrap();
        if metadata.is_dir() {
            found.extend(listing(&path));
        }
        found.insert(path, (metadata.len(), metadata.modified().unwrap()));
    }
    found
}

/// Number of keys that [`filled`] writes.
const KEYS: u64 = 300;

/// Starts three nodes with an extra setting, and writes some keys. Logs are not compacted, because
/// the tests read their entries.
async fn filled(setting: (&'static str, &'static str)) -> (Cluster, RawClient) {
    let settings = [setting].into_iter().chain(WHOLE_LOGS);
    let cluster = Cluster::start_with(ClusterOptions {
        environment: settings
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect(),
        ..ClusterOptions::default()
    })
    .await;
    let client = cluster.client().await;
    for number in 0..KEYS {
        let key = format!("debug-{number:03}");
        client.put(key.as_bytes(), vec![b'v'; 100]).await.unwrap();
    }
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_command_reads_the_data_dir_of_a_stopped_node() {
    let (mut cluster, client) = filled(("STRATA_STORAGE_DATA_LOG", "on")).await;
    client.put_with_ttl(b"debug-ttl", "v", 3600).await.unwrap();
    let sum = client.checksum(b"", b"").await.unwrap();
    let region = cluster.region_of(&client, b"debug-").await.region.id;
    let region = region.to_string();
    cluster.assert_replicas_equal().await;

    let running = debug(&cluster.spec(1).dir, &["checksum"]).expect(3);
    assert!(running.stderr.contains("in use"), "{running:?}");
    // Kill one node instead of stopping it, so that `strata debug` has to read its unflushed data
    // from the write-ahead logs.
    cluster.kill(3);
    for id in [1, 2] {
        cluster.stop(id, Signal::SIGTERM).await;
    }

    let mut lines = Vec::new();
    for id in cluster.ids() {
        let dir = &cluster.spec(id).dir;
        let before = listing(dir);
        lines.push(
            debug(dir, &["checksum", "--region", &region])
                .expect(0)
                .stdout,
        );
        // `strata debug checksum` prints a key count for each region. The counts of the user
        // regions must add up to the number of keys that the client found in the running cluster.
        let sums = json_lines(dir, &["checksum"]);
        let users = sums.iter().filter(|line| line["region_id"] != 1);
        let keys: u64 = users.map(|line| line["keys"].as_u64().unwrap()).sum();
        assert_eq!(keys, sum.pairs, "node {id}");
        check_records(dir, &region);
        assert_eq!(
            listing(dir),
            before,
            "the directory of node {id} was modified"
        );
    }
    let fields: Vec<&str> = lines[0].split_whitespace().collect();
    assert_eq!(fields[..3], ["region", &region, "keys"], "{lines:?}");
    assert_eq!(fields[3], (KEYS + 1).to_string(), "{lines:?}");
    assert_eq!(fields[4], "crc64", "{lines:?}");
    assert!(lines.iter().all(|line| *line == lines[0]), "{lines:?}");

    // The nodes still start on the inspected directories.
    cluster.start_all();
    cluster.wait_ready().await;
    assert_eq!(client.checksum(b"", b"").await.unwrap().pairs, sum.pairs);
}

/// If the data engine has no write-ahead log, the directory of a killed node holds a consistent
/// state as of the last flush. The directory of a gracefully stopped node holds the latest state.
#[tokio::test(flavor = "multi_thread")]
async fn debug_command_shows_a_killed_nodes_data_as_of_the_last_flush() {
    // A long flush interval prevents a periodic flush just before the kill.
    let (mut cluster, client) = filled(("STRATA_STORAGE_FLUSH_INTERVAL", "1h")).await;
    // The bootstrap flushes the data engine, and may still be running after the writes above. Wait
    // for it to finish, so that the next write is certain to stay unflushed.
    cluster.wait_bootstrapped().await;
    client.put(b"debug-late", "v").await.unwrap();
    let sum = client.checksum(b"", b"").await.unwrap();
    let region = cluster.region_of(&client, b"debug-").await.region.id;
    // Read the commit index before node 3 is killed. A leader change after the kill would commit
    // another entry, which would be missing from node 3's log.
    let committed = |id| number(&cluster, id, region, "committed_index");
    let written = cluster.ids().into_iter().map(committed).max().unwrap();
    assert!(written > KEYS, "{written} entries");
    let region = region.to_string();
    cluster.assert_replicas_equal().await;
    cluster.kill(3);
    for id in [1, 2] {
        cluster.stop(id, Signal::SIGTERM).await;
    }
    let applied = |id: u64, kind: &str, name: &str| {
        let lines = json_lines(&cluster.spec(id).dir, &[kind, "--region", &region]);
        lines[0][name].as_u64().unwrap()
    };
    for id in [1, 2] {
        let sums = json_lines(&cluster.spec(id).dir, &["checksum"]);
        let users = sums.iter().filter(|line| line["region_id"] != 1);
        let keys: u64 = users.map(|line| line["keys"].as_u64().unwrap()).sum();
        assert_eq!(keys, sum.pairs, "node {id}");
    }
    // The killed node's Raft log has all entries.
    let last = applied(3, "raft-state", "last_index");
    assert!(last >= written, "{last} of {written}");
    let flushed = applied(3, "apply-state", "applied_index");
    assert!(flushed < last, "{flushed} of {last} were flushed");
    // The data engine holds exactly the keys that were written by log entries up to its applied
    // index.
    let dir = &cluster.spec(3).dir;
    let limit = last.to_string();
    let log = json_lines(dir, &["raft-log", "--region", &region, "--limit", &limit]);
    let expected: BTreeSet<&str> = log
        .iter()
        .filter(|entry| entry["index"].as_u64().unwrap() <= flushed)
        .flat_map(|entry| entry["content"].as_array().into_iter().flatten())
        .flat_map(|command| command["puts"].as_array().into_iter().flatten())
        .map(|key| key.as_str().unwrap())
        .collect();
    assert!(!expected.contains("debug-late"), "flushed to {flushed}");
    let found = json_lines(dir, &["checksum", "--region", &region]);
    assert_eq!(found[0]["keys"], expected.len(), "flushed to {flushed}");

    cluster.start_all();
    cluster.wait_ready().await;
    assert_eq!(client.checksum(b"", b"").await.unwrap().pairs, sum.pairs);
    cluster.assert_replicas_equal().await;
}

/// Asserts that one store's records are consistent, and that reading its Raft log page by page
/// skips no entry.
fn check_records(dir: &Path, region: &str) {
    let one = |kind: &str| {
        let found = json_lines(dir, &[kind, "--region", region]);
        assert_eq!(found.len(), 1, "{kind}: {found:?}");
        found[0].clone()
    };
    let (raft, apply) = (one("raft-state"), one("apply-state"));
    let last = raft["last_index"].as_u64().unwrap();
    let applied = apply["applied_index"].as_u64().unwrap();
    assert!(applied <= last, "applied {applied}, last {last}");
    assert!(apply["region_clock_ms"].as_u64().unwrap() > 0, "{apply}");
    let state = one("region-state");
    assert_eq!(state["state"], "normal", "{state}");
    assert_eq!(state["peers"].as_array().unwrap().len(), 3, "{state}");
    assert_eq!(json_lines(dir, &["region-state"]).len(), 7);

    let mut next = 0;
    let mut indexes: Vec<u64> = Vec::new();
    loop {
        let from = next.to_string();
        let args = [
            "raft-log", "--region", region, "--limit", "100", "--from", &from,
        ];
        let page = json_lines(dir, &args);
        assert!(page.len() <= 100);
        let Some(entry) = page.last() else { break };
        next = entry["index"].as_u64().unwrap() + 1;
        assert!(
            page.iter().all(|entry| entry["kind"] != "damaged"),
            "{page:?}"
        );
        indexes.extend(page.iter().map(|entry| entry["index"].as_u64().unwrap()));
    }
    let first = apply["truncated_index"].as_u64().unwrap() + 1;
    assert!(indexes.into_iter().eq(first..=last), "the log has a gap");
    let log = debug(dir, &["raft-log", "--region", region, "--limit", "5"]).expect(0);
    assert!(log.stderr.contains("--from"), "{log:?}");

    let keys = json_lines(dir, &["keys", "--region", region, "--start", "debug-"]);
    assert_eq!(keys.len(), 100);
    assert_eq!(keys[0]["key"], "debug-000");
    assert_eq!(keys[0]["value_bytes"], 100);
    let ttl = json_lines(dir, &["keys", "--start", "debug-ttl", "--values"]);
    assert_eq!(ttl[0]["value"], "v", "{ttl:?}");
    assert!(ttl[0]["expires_at_ms"].as_u64().unwrap() > 0, "{ttl:?}");
    let hex = json_lines(dir, &["keys", "--hex", "--end", "64656275672d303031"]);
    assert_eq!(hex.last().unwrap()["key"], "64656275672d303030");
    assert!(!json_lines(dir, &["keys", "--cf", "raft", "--hex"]).is_empty());
    for kind in [
        "raft-log",
        "raft-state",
        "apply-state",
        "region-state",
        "checksum",
    ] {
        debug(dir, &[kind, "--region", "4711"]).expect(1);
    }
}

#[test]
fn debug_command_refuses_a_path_that_is_not_a_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    debug(dir.path(), &["raft-state"]).expect(3);
    debug(&dir.path().join("absent"), &["raft-state"]).expect(3);
    assert_eq!(listing(dir.path()), BTreeMap::new(), "nothing was created");
    strata(&["debug", "raft-state"], b"").expect(2);
    strata(&["debug", "raft-log", "--data-dir", "x"], b"").expect(2);
}
