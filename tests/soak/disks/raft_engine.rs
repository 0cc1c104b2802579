//! Tests the conversion between the two Raft engines. One test converts a running cluster node by
//! node, and another kills the conversion partway.

use nix::sys::signal::Signal;
use std::ops::ControlFlow;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use strata_storage::{Cf, DataDirReader, Direction, EngineOptions, ReadView, keys};
use strata_tests::{
    Cluster, ClusterOptions, Load, LoadOptions, RAFT_ENGINE, SyncShim, WHOLE_LOGS, strata,
    strata_binary,
};

fn convert_args<'a>(dir: &'a Path, to: &'a str) -> [&'a str; 6] {
    let dir = dir.to_str().expect("a UTF-8 path");
    ["debug", "convert", "--raft-engine", to, "--data-dir", dir]
}

/// Reads a stopped node's Raft engine as `strata debug` does, and returns its kind and the records
/// of all regions.
fn seen(dir: &Path) -> (String, Vec<u8>) {
    let reader = DataDirReader::open(dir, &EngineOptions::default()).unwrap();
    let ((start, end), mut held) = (keys::all_region_raft_range(), Vec::new());
    let mut add = |key: &[u8], value: &[u8]| {
        held.extend_from_slice(key);
        held.extend_from_slice(value);
        ControlFlow::Continue(())
    };
    reader
        .engines()
        .raft
        .scan(
            Cf::RaftLog,
            &start,
            Some(&end),
            Direction::Forward,
            &mut add,
        )
        .unwrap();
    (reader.raft_engine().to_string(), held)
}

/// Returns the Raft engine that a node reports in `GET /status`.
fn engine_of(cluster: &Cluster, id: u64) -> String {
    let page = cluster.page(id, "/status").unwrap();
    let status: serde_json::Value = serde_json::from_str(&page.body).unwrap();
    status["raft_engine"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_engine_is_changed_node_by_node_under_load() {
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    for (id, before, after) in [
        (1, "rocksdb", "log"),
        (2, "log", "rocksdb"),
        (3, "rocksdb", "log"),
    ] {
        load.wait_for(200).await;
        assert_eq!(engine_of(&cluster, id), before);
        cluster.stop(id, Signal::SIGTERM).await;
        let dir = cluster.spec(id).dir.clone();
        let output = strata(&convert_args(&dir, after), b"").expect(0).stdout;
        assert_eq!(output, format!("the raft engine is now {after}\n"));
        let output = strata(&convert_args(&dir, after), b"").expect(0).stdout;
        assert_eq!(output, format!("the raft engine is already {after}\n"));
        cluster.start_node(id);
        cluster.wait_ready().await;
        assert_eq!(engine_of(&cluster, id), after);
        let refused = strata(&convert_args(&dir, before), b"").expect(3);
        assert!(refused.stderr.contains("in use"), "{}", refused.stderr);
    }
    load.wait_for(200).await;
    let recorded = load.stop().await;
    recorded.assert_all(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_a_raft_engine_conversion_loses_no_data() {
    let settings = WHOLE_LOGS.into_iter().chain([(RAFT_ENGINE, "rocksdb")]);
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        environment: settings
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect(),
        ..ClusterOptions::default()
    })
    .await;
    let client = cluster.client().await;
    for number in 0..200 {
        let value = vec![number as u8; 50 << 10];
        client
            .put(format!("key-{number}").as_bytes(), value)
            .await
            .unwrap();
    }
    cluster.stop(1, Signal::SIGTERM).await;
    let dir = cluster.spec(1).dir.clone();
    let (engine, held) = seen(&dir);
    assert!(engine == "rocksdb" && held.len() > 200 * (50 << 10));
    for (from, to) in [("rocksdb", "log"), ("log", "rocksdb")] {
        // Kill the conversion before its first sync, then before its second, and so on, until a
        // conversion completes.
        for sync in 1.. {
            assert!(sync < 200, "the change to {to} does not end");
            let status = Command::new(strata_binary())
                .args(convert_args(&dir, to))
                .envs(SyncShim::build().with("STRATA_SYNC_KILL_AT", sync))
                .stdout(Stdio::null())
                .status()
                .unwrap();
            let (found, holds) = seen(&dir);
            assert!(holds == held, "sync {sync}: {from} became {found}");
            if status.success() {
                assert!(found == to && sync > 3, "{found} after {sync} syncs");
                break;
            }
            assert_eq!(status.signal(), Some(Signal::SIGKILL as i32));
            // Convert back to the original engine, which also removes the files that the killed
            // conversion left behind. If those files remained, the next conversion would need an
            // extra sync to remove them.
            strata(&convert_args(&dir, from), b"").expect(0);
        }
    }
    cluster.start_node(1);
    cluster.wait_ready().await;
    let client = cluster.client().await;
    for number in 0..200 {
        let found = client
            .get(format!("key-{number}").as_bytes())
            .await
            .unwrap();
        assert_eq!(found.as_deref(), Some(&vec![number as u8; 50 << 10][..]));
    }
}
