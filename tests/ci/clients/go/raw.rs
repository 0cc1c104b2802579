//! Runs the official Go client against real nodes: the newest version, and the older version that
//! go-ycsb and many applications use. The Go programs in `tests/clients/go` make
//! the calls, while these tests split regions and restart nodes.
//!
//! Whether a failover fits in the client's default retry budget depends on the machine's speed.
//! Only `make soak` therefore uses the default budget, and other runs raise it.

use nix::sys::signal::Signal;
use std::process::Command;
use std::time::Duration;
use strata_tests::steps::clients::go::{build, caller, cluster_with, go, progress, source, start};
use strata_tests::steps::clients::transfer;
use strata_tests::{ClientProgram, Cluster, ClusterOptions, Splits, client_dir, has_tools};

/// The module of the example programs, relative to `tests/clients`.
const EXAMPLES: &str = "../../examples/go";

/// Pairs of a client version and a mode of the test program. The newest client runs with each kind
/// of region lookup and key encoding. The older client runs only with its defaults.
const CALLS: [(&str, &str); 4] = [
    ("new", "calls"),
    ("new", "calls-router"),
    ("new", "calls-v2"),
    ("old", "calls"),
];

/// Starts a cluster in which a region is split every second.
async fn cluster(options: ClusterOptions) -> (Cluster, Splits) {
    cluster_with(options, Duration::from_secs(1)).await
}

/// Waits for the program to finish its writes. Then waits for a region split before it lets the
/// program start its reads. Finally, waits for all of the program's calls to succeed.
async fn calls_across_a_split(calls: &mut ClientProgram, splits: &Splits) {
    calls.wait_for_line("written").await;
    splits.wait_for(1).await;
    calls.write_line("read");
    calls.wait_for_line("all calls are right").await;
}

#[tokio::test]
async fn go_raw_calls_return_correct_results_and_enforce_limits() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    for (version, what) in CALLS {
        let program = caller(version).await;
        let (mut cluster, splits) = cluster(ClusterOptions::default().stable()).await;
        let mut calls = start(&program, &format!("go-{version}-{what}"), what, &cluster);
        let right = calls_across_a_split(&mut calls, &splits);
        match version {
            "new" => cluster.while_restarting(right).await,
            // Do not restart nodes while the older client runs, because that client never
            // reconnects to a restarted node.
            _ => right.await,
        };
        calls.succeeded().await;
        splits.happened().await;
    }
}

/// Tests only the newest client. The older client is built with the gRPC version that go-ycsb uses.
/// With that gRPC version, the client waits forever on an idle connection instead of reconnecting.
#[tokio::test]
async fn go_client_with_enough_retries_survives_a_rolling_restart_and_a_killed_leader() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = caller("new").await;
    let (mut cluster, splits) = cluster(ClusterOptions::default()).await;
    let mut load = start(&program, "go-load", "load", &cluster);
    load.wait_for_line("under load").await;
    for id in cluster.ids() {
        cluster.stop(id, Signal::SIGTERM).await;
        cluster.start_node(id);
        cluster.wait_ready().await;
        progress(&mut load).await;
    }
    // With this many regions, every node leads at least one, so killing node 1 kills a leader.
    cluster.kill(1);
    cluster.start_node(1);
    cluster.wait_ready().await;
    progress(&mut load).await;
    splits.wait_for(1).await;
    splits.happened().await;
    load.write_line("stop");
    load.wait_for_line("no error in ").await;
    load.succeeded().await;
}

/// Runs a minimal example against a test cluster.
#[tokio::test]
async fn go_example_runs() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let (cluster, _splits) = cluster(ClusterOptions::default()).await;
    let file = source(EXAMPLES)
        .canonicalize()
        .unwrap()
        .join("basic/main.go");
    let text = std::fs::read_to_string(&file).unwrap();
    let (there, here) = ("127.0.0.1:2379", cluster.address(1));
    assert!(text.contains(there), "the example names its cluster");
    let changed = client_dir("go").join("example.go");
    std::fs::write(&changed, text.replace(there, &here)).unwrap();
    let overlay = client_dir("go").join("overlay.json");
    let replace = serde_json::json!({ "Replace": { file.to_str().unwrap(): changed } });
    std::fs::write(&overlay, replace.to_string()).unwrap();
    let flag = format!("-overlay={}", overlay.display());
    let program = build(EXAMPLES, "example", &[&flag], "./basic").await;
    let mut example = ClientProgram::start("go-example", Command::new(program));
    assert_eq!(example.wait_for_line("greeting: ").await, "hello");
    example.succeeded().await;
}

#[tokio::test]
async fn go_transfer_pays_once_after_an_unknown_outcome() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = build(EXAMPLES, "transfer", &[], "./transfer").await;
    let lossy = client_dir("go").join("transfer-lossy");
    let mut compile = go(
        EXAMPLES,
        &["test", "-c", "-vet=off", "-buildvcs=false", "-o"],
    );
    compile.arg(&lossy).arg("./transfer");
    ClientProgram::run_build("go-build-transfer-lossy", compile).await;
    transfer::check("go", || Command::new(&program), Command::new(lossy)).await;
}
