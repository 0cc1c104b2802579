//! The Go client while all nodes are replaced or restart under TLS, its split calls, and go-ycsb.

use nix::sys::signal::Signal;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use strata_tests::steps::clients::go::{build, caller, cluster_with, go, progress, start};
use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, client_dir, eventually, has_tools, runs_alone,
};

/// The workloads that ship with go-ycsb.
const WORKLOADS: [char; 6] = ['a', 'b', 'c', 'd', 'e', 'f'];

#[tokio::test]
async fn go_client_with_enough_retries_survives_the_replacement_of_every_node() {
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

/// The client checks a node's liveness over a separate connection, which must use TLS too.
#[tokio::test]
async fn go_client_with_enough_retries_survives_a_restart_under_tls() {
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

/// Runs all workloads with go-ycsb's default settings.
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
    // Repeat a workload until a region has split. On a fast machine, all workloads above may have
    // finished before the next split.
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

/// Returns whether a line of go-ycsb's output reports an error: either a count of failed
/// operations, such as `READ_ERROR`, or an error log message. A logged timeout counts as an error
/// only under `make soak`. On a busy machine, the client may log that an attempt timed out, and
/// then retry.
fn is_ycsb_error(line: &str) -> bool {
    let is_logged_timeout = line.contains("[ERROR]") && line.contains("deadline exceeded");
    line.contains("ERROR") && (runs_alone() || !is_logged_timeout)
}
