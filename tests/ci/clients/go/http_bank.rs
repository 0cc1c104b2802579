//! Python over HTTP, behind HAProxy, and the Go client transfer money between the same accounts.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::process::Command;
use strata_keys::memcomparable;
use strata_tests::steps::clients::go_txn::program;
use strata_tests::steps::clients::txn_cluster;
use strata_tests::{ClientProgram, Cluster, has_tools, is_soak};

async fn progress(go: &mut ClientProgram, python: &mut ClientProgram) {
    go.write_line("progress");
    python.write_line("progress");
    go.wait_for_line("progress").await;
    python.wait_for_line("done").await;
}

/// Returns the node that leads the first account's region.
async fn leader(cluster: &Cluster) -> u64 {
    let key = memcomparable::encode(b"x\0\0\0account-00");
    let region = cluster.region_of(&cluster.client().await, &key).await;
    region.leader.expect("the region has a leader").store_id
}

#[tokio::test]
async fn http_and_go_transfers_preserve_the_total_while_nodes_are_killed_and_frozen() {
    if !has_tools("HTTP bank", &["go", "python3", "haproxy"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let mut command = Command::new(program("new").await);
    let mut cluster = txn_cluster::for_bank().await;
    cluster.wait_bootstrapped().await;
    command.args(["bank", "v2"]).args(cluster.endpoints());
    let mut go = ClientProgram::start("go-http-bank", command);
    go.wait_for_line("progress").await;
    let mut python = cluster.start_http_tests(&["bank"]);
    progress(&mut go, &mut python).await;

    let rounds = if is_soak() { 9 } else { 1 };
    for _ in 0..rounds {
        let frozen = leader(&cluster).await;
        let pid = Pid::from_raw(cluster.node(frozen).pid() as i32);
        kill(pid, Signal::SIGSTOP).unwrap();
        // The Go client needs many seconds to abandon a frozen node, so only Python must continue.
        python.write_line(&format!("frozen {frozen}"));
        python.wait_for_line("done").await;
        kill(pid, Signal::SIGCONT).unwrap();
        progress(&mut go, &mut python).await;

        let killed = leader(&cluster).await;
        cluster.kill(killed);
        progress(&mut go, &mut python).await;
        cluster.start_node(killed);
        cluster.wait_ready().await;
    }
    for mut bank in [go, python] {
        bank.write_line("stop");
        bank.succeeded().await;
    }
}
