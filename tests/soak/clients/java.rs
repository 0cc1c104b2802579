//! Runs the official Java client against a real cluster: every raw call, transactions, and a load
//! that must see no errors while nodes are restarted and killed.
//!
//! A failover can exceed the client's default timeouts, so every test raises at least one of them.
//! The load program always allows 60 s for a whole call. The timeout of each attempt within a call
//! is also raised, except under `make soak`.
//!
//! The programs are in `tests/clients/java/src` and `examples/java`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use strata_client::CertificateFiles;
use strata_tests::steps::clients::txn_program;
use strata_tests::{
    APPLICATIONS, ClientProgram, Cluster, ClusterOptions, Splits, client_dir, eventually,
    has_tools, runs_alone,
};

const REGIONS: u64 = 50;

/// Timeouts that are long enough to tolerate a stalled process. By default, the client resends a
/// request after 200 ms and fails it after 2 s. It also considers a store dead if a health check
/// takes 100 ms.
///
/// The resend timeout cannot be raised much further. If the scheduler's node is dead, the client
/// retries that node for twice the resend timeout before it tries another node.
const LONG_TIMEOUTS: [&str; 8] = [
    "-Dtikv.grpc.timeout_in_ms=3000ms",
    "-Dtikv.grpc.forward_timeout_in_ms=3000ms",
    "-Dtikv.grpc.health_check_timeout=3000",
    "-Dtikv.grpc.keepalive_timeout=60",
    "-Dtikv.grpc.warm_up_timeout_in_ms=60000ms",
    "-Dtikv.rawkv.default_backoff_in_ms=60000",
    "-Dtikv.rawkv.read_timeout_in_ms=60000",
    "-Dtikv.rawkv.write_timeout_in_ms=60000",
];

/// Builds the programs and returns their directory, or `None` if the Java tools are missing.
async fn build() -> Option<PathBuf> {
    if !has_tools("Java", &["java", "javac", "mvn"]) {
        return None;
    }
    let dir = client_dir("java");
    // Read the path at run time, because several checkouts may share one target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    let project = PathBuf::from(package).join("clients/java/pom.xml");
    let sources = std::fs::read_dir(project.with_file_name("src")).unwrap();
    let mut files: Vec<_> = sources.map(|entry| entry.unwrap().path()).collect();
    files.push(project.clone());
    files.push(project.with_file_name("../../../examples/java/Example.java"));
    files.sort();
    let inputs: Vec<_> = files
        .iter()
        .map(|file| std::fs::read(file).unwrap())
        .collect();
    let mut maven = Command::new("mvn");
    maven
        .args(["--batch-mode", "--quiet", "--file"])
        .arg(project)
        .arg(format!("-Doutput={}", dir.display()))
        .arg("compile");
    ClientProgram::build("java", inputs, vec![maven]).await;
    Some(dir)
}

/// Starts the Java program `name`, and passes it the addresses of all nodes.
fn start(name: &str, dir: &std::path::Path, cluster: &Cluster, args: &[&str]) -> ClientProgram {
    let files = cluster.security.is_some().then(|| cluster.certificates());
    start_with(name, dir, cluster, files, args)
}

/// Like [`start`], but the caller chooses the certificates that the program presents.
fn start_with(
    name: &str,
    dir: &std::path::Path,
    cluster: &Cluster,
    files: Option<CertificateFiles>,
    args: &[&str],
) -> ClientProgram {
    let mut java = Command::new("java");
    // The programs are too short-lived to benefit from the optimising compiler or a parallel
    // collector.
    java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]);
    if !runs_alone() {
        java.args(LONG_TIMEOUTS);
    }
    if let Some(files) = files {
        java.arg("-Dtikv.tls_enable=true")
            .arg(format!(
                "-Dtikv.trust_cert_collection={}",
                files.ca.display()
            ))
            .arg(format!(
                "-Dtikv.key_cert_chain={}",
                files.certificate.display()
            ))
            .arg(format!("-Dtikv.key_file={}", files.key.display()));
    }
    java.arg("-cp")
        .arg(format!("{0}/classes:{0}/lib/*", dir.display()))
        .arg(name)
        .arg(cluster.endpoints_flag())
        .args(args);
    let name = [&["java", name], args].concat().join("-");
    ClientProgram::start(&name.to_lowercase(), java)
}

/// Starts a cluster in which a region is split every second.
async fn cluster_of_many_regions(options: ClusterOptions) -> (Cluster, Splits) {
    let options = ClusterOptions {
        regions: Some(REGIONS),
        ..options
    };
    let cluster = Cluster::start_with(options).await;
    let splits = Splits::with_merges(cluster.endpoints(), Duration::from_secs(1), 1).await;
    (cluster, splits)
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
async fn java_raw_calls_return_correct_results() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let (mut cluster, splits) = cluster_of_many_regions(ClusterOptions::default().stable()).await;
    let mut example = start("Example", &dir, &cluster, &[]);
    example.wait_for_line("hello").await;
    example.succeeded().await;
    let mut calls = start("Calls", &dir, &cluster, &[&REGIONS.to_string()]);
    let right = calls_across_a_split(&mut calls, &splits);
    cluster.while_restarting(right).await;
    calls.succeeded().await;
    // All API v2 keys share a prefix, so initially they are all in one region.
    let mut calls = start("Calls", &dir, &cluster, &["1", "v2"]);
    let right = calls_across_a_split(&mut calls, &splits);
    cluster.while_restarting(right).await;
    calls.succeeded().await;
    splits.happened().await;
}

#[tokio::test]
async fn java_raw_calls_return_correct_results_over_tls() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let mut cluster = Cluster::start_with(ClusterOptions {
        regions: Some(REGIONS),
        tls: true,
        ..ClusterOptions::default().stable()
    })
    .await;
    let mut calls = start("Calls", &dir, &cluster, &[&REGIONS.to_string()]);
    calls.write_line("read");
    let right = calls.wait_for_line("all calls are right");
    cluster.while_restarting(right).await;
    calls.succeeded().await;
}

#[tokio::test]
async fn java_with_long_timeouts_survives_a_rolling_restart() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let (mut cluster, splits) = cluster_of_many_regions(ClusterOptions::default()).await;
    let mut load = start("Load", &dir, &cluster, &[]);
    load.wait_for_line("progress ").await;
    for id in cluster.ids() {
        cluster.stop(id, Signal::SIGTERM).await;
        load.write_line("progress");
        load.wait_for_line("progress ").await;
        cluster.start_node(id);
        cluster.wait_ready().await;
        load.write_line("progress");
        load.wait_for_line("progress ").await;
    }
    splits.wait_for(1).await;
    splits.happened().await;
    load.write_line("stop");
    load.wait_for_line("stopped").await;
    load.succeeded().await;
}

#[tokio::test]
async fn java_with_long_timeouts_survives_a_killed_scheduler_or_leader() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let (mut cluster, splits) = cluster_of_many_regions(ClusterOptions::default()).await;
    let client = cluster.client().await;
    // The client connects to the scheduler's leader at startup, and keeps using it.
    let scheduler = scheduler_leader(&client).await;
    let mut load = start("Load", &dir, &cluster, &[]);
    load.wait_for_line("progress ").await;
    kill_under_load(&mut cluster, &mut load, scheduler).await;
    let scheduler = scheduler_leader(&client).await;
    // Pick a node that does not lead the scheduler, make it the leader of a region, and kill it.
    let mut others = cluster.ids().into_iter().filter(|id| *id != scheduler);
    let leader = others.next().expect("three nodes");
    let region = cluster.region_of(&client, b"k").await.region.id;
    let admin = client.admin();
    eventually("the leader to move", || {
        admin.transfer_leader(region, leader)
    })
    .await;
    kill_under_load(&mut cluster, &mut load, leader).await;
    splits.wait_for(1).await;
    splits.happened().await;
    load.write_line("stop");
    load.wait_for_line("stopped").await;
    load.succeeded().await;
}

#[tokio::test]
async fn java_with_long_timeouts_survives_the_replacement_of_every_node() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        regions: Some(12),
        ..ClusterOptions::default()
    })
    .await;
    let mut load = start("Load", &dir, &cluster, &[]);
    load.wait_for_line("progress ").await;
    cluster.grow_and_drain().await;
    cluster.retire_drained().await;
    load.write_line("progress");
    load.wait_for_line("progress ").await;
    load.write_line("stop");
    load.wait_for_line("stopped").await;
    load.succeeded().await;
}

/// Returns the store id of the scheduler's leader.
async fn scheduler_leader(client: &strata_client::RawClient) -> u64 {
    eventually("the scheduler to have a leader", || async {
        let members = client.scheduler().members().await;
        let members = members.map_err(|error| error.to_string())?;
        members
            .leader
            .map(|leader| leader.member_id)
            .ok_or_else(|| "none".to_owned())
    })
    .await
}

/// Kills a node, waits until the load has made progress without it, and restarts it.
async fn kill_under_load(cluster: &mut Cluster, load: &mut ClientProgram, id: u64) {
    cluster.kill(id);
    load.write_line("progress");
    load.wait_for_line("progress ").await;
    cluster.start_node(id);
    cluster.wait_ready().await;
    load.write_line("progress");
    load.wait_for_line("progress ").await;
}

#[tokio::test]
async fn regions_are_split_and_scattered() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let cluster = Cluster::start_stable().await;
    let split = async { start("Split", &dir, &cluster, &[]).succeeded().await };
    cluster.assert_adds_regions(40, split).await;
}

#[tokio::test]
async fn java_transactions_are_correct() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    for api in ["v1", "v2"] {
        let calls = |cluster: &Cluster| start("Transactions", &dir, cluster, &["calls", api]);
        txn_program::check_calls(calls).await;
    }
}

#[tokio::test]
async fn java_bank_keeps_its_total_while_regions_split_and_a_node_restarts() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    txn_program::check_banks(|cluster| {
        ["v1", "v2"].map(|api| start("Transactions", &dir, cluster, &["bank", api]))
    })
    .await;
}

/// Tests only grants on key prefixes, because the Java client cannot select a keyspace.
#[tokio::test]
async fn java_applications_share_a_cluster_while_a_node_restarts() {
    let _lock = ClientProgram::lock("java");
    let Some(dir) = build().await else {
        return;
    };
    let mut cluster = Cluster::start_shared().await;
    let programs = APPLICATIONS.map(|(user, neighbor)| {
        let files = Some(cluster.certificates_of(user));
        let args = ["sharing", "v1", user, neighbor];
        start_with("Transactions", &dir, &cluster, files, &args)
    });
    cluster.check_sharing_programs(programs.into()).await;
}
