//! The official Go client against real nodes: the newest version, the older one that go-ycsb and
//! many applications use, and go-ycsb itself. The programs beside this file make the calls; here
//! the cluster goes through what it has to meanwhile.

mod transactions;
#[path = "../txn_program.rs"]
mod txn_program;

use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Splits, client_dir, eventually, has_tools, is_soak,
};

/// The newest client in all ways in which it looks for regions and keys, and the older one as it is.
const CALLS: [(&str, &str); 4] = [
    ("new", "calls"),
    ("new", "calls-router"),
    ("new", "calls-v2"),
    ("old", "calls"),
];
const REGIONS: u64 = 50;
/// Workloads that go-ycsb brings along.
const WORKLOADS: [char; 6] = ['a', 'b', 'c', 'd', 'e', 'f'];

fn source(module: &str) -> PathBuf {
    // Asked for at run time: one target folder may serve several checkouts.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    Path::new(&package).join("clients").join(module)
}

/// `go` in the folder of a module; what it compiles stays below cargo's target folder.
fn go(module: &str, words: &[&str]) -> Command {
    let mut command = Command::new("go");
    command
        .current_dir(source(module))
        .env("GOCACHE", client_dir("go").join("cache"))
        .args(words);
    command
}

/// Builds a package of a module with these flags and returns the program.
async fn build(module: &str, name: &str, flags: &[&str], package: &str) -> PathBuf {
    let program = client_dir("go").join(name);
    let mut command = go(module, &["build", "-buildvcs=false", "-o"]);
    command.arg(&program).args(flags).arg(package);
    ClientProgram::run_build(&format!("go-build-{name}"), command).await;
    program
}

/// The calling program with one version of the client.
async fn caller(version: &str) -> PathBuf {
    let flags: &[&str] = match version {
        "old" => &["-modfile=../ycsb/go.mod", "-tags=old"],
        _ => &[],
    };
    build("go", version, flags, ".").await
}

fn start(program: &Path, name: &str, what: &str, cluster: &Cluster) -> ClientProgram {
    let mut command = Command::new(program);
    command.arg(what).args(cluster.endpoints());
    if !is_soak() {
        // Five times the default retry budget, so that exhausting it means a hang.
        command.env("BACKOFF_WEIGHT", "10");
    }
    if cluster.security.is_some() {
        let files = cluster.certificates();
        command
            .env("STRATA_SECURITY_CA_PATH", files.ca)
            .env("STRATA_SECURITY_CERT_PATH", files.certificate)
            .env("STRATA_SECURITY_KEY_PATH", files.key);
    }
    ClientProgram::start(name, command)
}

/// A cluster of which a region is split every second.
async fn cluster(options: ClusterOptions) -> (Cluster, Splits) {
    cluster_with(options, Duration::from_secs(1)).await
}

/// A cluster of which a region is split after each pause.
async fn cluster_with(options: ClusterOptions, pause: Duration) -> (Cluster, Splits) {
    let options = ClusterOptions {
        regions: Some(REGIONS),
        ..options
    };
    let cluster = Cluster::start_with(options).await;
    let splits = Splits::start(cluster.endpoints(), pause, 1).await;
    (cluster, splits)
}

/// Waits until the load has completed more calls.
async fn progress(load: &mut ClientProgram) {
    load.write_line("progress");
    load.wait_for_line("under load").await;
}

#[tokio::test]
async fn go_every_raw_call_and_its_limits() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    for (version, what) in CALLS {
        let program = caller(version).await;
        let (mut cluster, splits) = cluster(ClusterOptions::default().stable()).await;
        let mut calls = start(&program, &format!("go-{version}-{what}"), what, &cluster);
        let right = calls.wait_for_line("all calls are right");
        match version {
            "new" => cluster.while_restarting(right).await,
            // It never connects to a restarted node again.
            _ => right.await,
        };
        calls.succeeded().await;
        // Whether a split completes before the calls do depends on timing.
        if !is_soak() {
            splits.wait_for(1).await;
        }
        splits.happened().await;
    }
}

/// With the newest client alone: the older one waits for ever for an idle connection of the gRPC
/// version that go-ycsb has, and never asks it to connect again.
#[tokio::test]
async fn go_sees_no_error_while_all_nodes_restart_and_a_leader_is_killed() {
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
    // With so many regions each node leads some.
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

#[tokio::test]
async fn go_sees_no_error_while_every_node_is_replaced() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = caller("new").await;
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        regions: Some(12),
        ..ClusterOptions::default()
    })
    .await;
    let mut load = start(&program, "go-replace", "load", &cluster);
    load.wait_for_line("under load").await;
    cluster.grow_and_drain().await;
    cluster.retire_drained().await;
    progress(&mut load).await;
    load.write_line("stop");
    load.wait_for_line("no error in ").await;
    load.succeeded().await;
}

/// The client asks whether a node lives by a connection of its own, which has to be secured, too.
#[tokio::test]
async fn go_sees_no_error_under_tls_while_a_node_restarts() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = caller("new").await;
    let mut cluster = Cluster::start_with(ClusterOptions {
        tls: true,
        ..ClusterOptions::default()
    })
    .await;
    let mut load = start(&program, "go-tls", "load", &cluster);
    load.wait_for_line("under load").await;
    cluster.stop(2, Signal::SIGTERM).await;
    cluster.start_node(2);
    cluster.wait_ready().await;
    progress(&mut load).await;
    load.write_line("stop");
    load.wait_for_line("no error in ").await;
    load.succeeded().await;
}

/// The one of the README, against a cluster on other ports.
#[tokio::test]
async fn go_example_runs() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let (cluster, _splits) = cluster(ClusterOptions::default()).await;
    let file = source("go").join("example/main.go");
    let text = std::fs::read_to_string(&file).unwrap();
    let (there, here) = ("127.0.0.1:2379", cluster.address(1));
    assert!(text.contains(there), "the example names its cluster");
    let changed = client_dir("go").join("example.go");
    std::fs::write(&changed, text.replace(there, &here)).unwrap();
    let overlay = client_dir("go").join("overlay.json");
    let replace = serde_json::json!({ "Replace": { file.to_str().unwrap(): changed } });
    std::fs::write(&overlay, replace.to_string()).unwrap();
    let flag = format!("-overlay={}", overlay.display());
    let program = build("go", "example", &[&flag], "./example").await;
    let mut example = ClientProgram::start("go-example", Command::new(program));
    assert_eq!(example.wait_for_line("greeting: ").await, "hello");
    example.succeeded().await;
}

/// True for a line with failed operations, such as `READ_ERROR`, or a logged error. On a busy machine the
/// client may also log the timeout of an attempt that it repeats.
fn is_ycsb_error(line: &str) -> bool {
    let is_logged_timeout = line.contains("[ERROR]") && line.contains("deadline exceeded");
    line.contains("ERROR") && (is_soak() || !is_logged_timeout)
}

/// All workloads with the settings that go-ycsb has by itself.
#[tokio::test]
async fn go_ycsb_runs_every_workload_without_an_error() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    const PACKAGE: &str = "github.com/pingcap/go-ycsb";
    let program = build("ycsb", "ycsb", &[], &format!("{PACKAGE}/cmd/go-ycsb")).await;
    let found = go("ycsb", &["list", "-m", "-f", "{{.Dir}}", PACKAGE]).output();
    let dir = String::from_utf8(found.unwrap().stdout).unwrap();
    let workloads = Path::new(dir.trim()).join("workloads");
    let (cluster, splits) = cluster_with(
        ClusterOptions::default().stable(),
        Duration::from_millis(100),
    )
    .await;
    let run = async |what: &str, workload: char| {
        let name = format!("go-ycsb-{what}-{workload}");
        let mut command = Command::new(&program);
        command
            .args([what, "tikv", "--threads", "32", "-p"])
            .arg(format!("tikv.pd={}", cluster.endpoints_flag()))
            .arg("-P")
            .arg(workloads.join(format!("workload{workload}")));
        let mut program = ClientProgram::start(&name, command);
        program.wait_for_line("Run finished").await;
        program.succeeded().await;
        let output = client_dir("go").with_file_name(format!("{name}.out"));
        let output = std::fs::read_to_string(output).unwrap();
        assert!(!output.lines().any(is_ycsb_error), "{name}:\n{output}");
    };
    run("load", 'a').await;
    let client = cluster.client().await;
    let regions = async || {
        let found = eventually("regions", || client.scheduler().all_regions()).await;
        found.len()
    };
    let before = regions().await;
    for workload in WORKLOADS {
        run("run", workload).await;
    }
    // A fast machine may finish all workloads between two splits.
    eventually("a split under load", || async {
        if regions().await > before {
            return Ok(());
        }
        run("run", 'a').await;
        Err(before)
    })
    .await;
    splits.stop().await;
}

#[tokio::test]
async fn go_splits_and_scatters_regions() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let mut command = Command::new(build("go", "split", &[], "./split").await);
    let cluster = Cluster::start_stable().await;
    command.args(cluster.endpoints());
    cluster
        .assert_adds_regions(40, ClientProgram::run("go-split", command))
        .await;
}
