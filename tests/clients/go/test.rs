//! Runs the official Go client against real nodes: the newest version, the older version that
//! go-ycsb and many applications use, and go-ycsb itself. The Go programs in this directory make
//! the calls, while these tests split regions and restart nodes.
//!
//! Whether a failover fits in the client's default retry budget depends on the machine's speed.
//! Only `make soak` therefore uses the default budget, and other runs raise it.

mod drill;
mod http_bank;
mod transactions;
#[path = "../transfer.rs"]
mod transfer;
#[path = "../txn_program.rs"]
mod txn_program;

use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use strata_client::CertificateFiles;
use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Splits, client_dir, eventually, has_tools, is_soak,
};

/// Pairs of a client version and a mode of the test program. The newest client runs with each kind
/// of region lookup and key encoding. The older client runs only with its defaults.
const CALLS: [(&str, &str); 4] = [
    ("new", "calls"),
    ("new", "calls-router"),
    ("new", "calls-v2"),
    ("old", "calls"),
];
const REGIONS: u64 = 50;
/// The workloads that ship with go-ycsb.
const WORKLOADS: [char; 6] = ['a', 'b', 'c', 'd', 'e', 'f'];

fn source(module: &str) -> PathBuf {
    // Read the path at run time, because several checkouts may share one target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    Path::new(&package).join("clients").join(module)
}

/// Returns a `go` command that runs in a module's directory, with its build cache in Cargo's target
/// directory.
fn go(module: &str, args: &[&str]) -> Command {
    let mut command = Command::new("go");
    command
        .current_dir(source(module))
        .env("GOCACHE", client_dir("go").join("cache"))
        .args(args);
    command
}

/// Builds a package of a module with these flags and returns the path of the binary.
async fn build(module: &str, name: &str, flags: &[&str], package: &str) -> PathBuf {
    let program = client_dir("go").join(name);
    let mut command = go(module, &["build", "-buildvcs=false", "-o"]);
    command.arg(&program).args(flags).arg(package);
    ClientProgram::run_build(&format!("go-build-{name}"), command).await;
    program
}

/// Builds the test program with the given version of the client.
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
        // Give the client five times its default retry budget, so that the client runs out of
        // retries only if the cluster hangs.
        command.env("BACKOFF_WEIGHT", "10");
    }
    if cluster.security.is_some() {
        secure(&mut command, cluster.certificates());
    }
    ClientProgram::start(name, command)
}

/// Makes a program connect with these certificates.
fn secure(command: &mut Command, files: CertificateFiles) {
    command
        .env("STRATA_SECURITY_CA_PATH", files.ca)
        .env("STRATA_SECURITY_CERT_PATH", files.certificate)
        .env("STRATA_SECURITY_KEY_PATH", files.key);
}

/// Starts a cluster in which a region is split every second.
async fn cluster(options: ClusterOptions) -> (Cluster, Splits) {
    cluster_with(options, Duration::from_secs(1)).await
}

/// Starts a cluster, and splits regions in the background with `pause` between splits.
async fn cluster_with(options: ClusterOptions, pause: Duration) -> (Cluster, Splits) {
    let options = ClusterOptions {
        regions: Some(REGIONS),
        ..options
    };
    let cluster = Cluster::start_with(options).await;
    let splits = Splits::with_merges(cluster.endpoints(), pause, 1).await;
    (cluster, splits)
}

/// Waits until the load program has completed more calls.
async fn progress(load: &mut ClientProgram) {
    load.write_line("progress");
    load.wait_for_line("under load").await;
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

/// Runs a minimal example against a test cluster.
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

#[tokio::test]
async fn go_transfer_pays_once_after_an_unknown_outcome() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = build("go", "transfer", &[], "./transfer").await;
    let lossy = client_dir("go").join("transfer-lossy");
    let mut compile = go("go", &["test", "-c", "-vet=off", "-buildvcs=false", "-o"]);
    compile.arg(&lossy).arg("./transfer");
    ClientProgram::run_build("go-build-transfer-lossy", compile).await;
    transfer::check("go", || Command::new(&program), Command::new(lossy)).await;
}

/// Returns whether a line of go-ycsb's output reports an error: either a count of failed
/// operations, such as `READ_ERROR`, or an error log message. A logged timeout counts as an error
/// only under `make soak`. On a busy machine, the client may log that an attempt timed out, and
/// then retry.
fn is_ycsb_error(line: &str) -> bool {
    let is_logged_timeout = line.contains("[ERROR]") && line.contains("deadline exceeded");
    line.contains("ERROR") && (is_soak() || !is_logged_timeout)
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
