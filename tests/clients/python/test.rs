//! Two published Python clients against real nodes: `tikv-python`, which speaks the protocol itself,
//! and `tikv-client`, which is the Rust client below. `example.py` is the one in the README.

#[path = "../txn_program.rs"]
mod txn_program;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Splits, client_folder, has_tools, is_soak,
};

const REGIONS: u64 = 50;

fn source(name: &str) -> PathBuf {
    // Asked for at run time: one target folder may serve several checkouts.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    PathBuf::from(package).join("clients/python").join(name)
}

/// A Python that has the clients, in an environment of its own; `None` where Python is missing.
async fn python() -> Option<PathBuf> {
    if !has_tools("Python", &["python3"]) {
        return None;
    }
    let folder = client_folder("python");
    let mut make = Command::new("python3");
    make.args(["-m", "venv"]).arg(&folder);
    let python = folder.join("bin/python");
    let mut install = Command::new(&python);
    install
        .args(["-m", "pip", "install", "--quiet", "--requirement"])
        .arg(source("requirements.txt"));
    let version = Command::new("python3").arg("--version").output().unwrap();
    let requirements = std::fs::read(source("requirements.txt")).unwrap();
    let inputs = (version.stdout, requirements);
    ClientProgram::build("python", inputs, vec![make, install]).await;
    Some(python)
}

#[tokio::test]
async fn python_every_raw_call_and_the_example() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let options = ClusterOptions {
        regions: Some(REGIONS),
        ..ClusterOptions::default().stable()
    };
    // `tikv-client` would use up its retries while a new region elects its leader.
    let options = options.with("STRATA_SERVER_PARK_TIME", "10s");
    let cluster = Cluster::start_with(options).await;
    let splits = Splits::start(cluster.endpoints(), Duration::from_secs(1), 1).await;
    let start = |name: &str, program: &str, words: &[&str]| {
        let mut command = Command::new(&python);
        command
            .arg(source(program))
            .args(words)
            .args(cluster.endpoints());
        ClientProgram::start(name, command)
    };
    let mut example = start("python-example", "example.py", &[]);
    example.wait_for_line("hello").await;
    example.succeeded().await;
    let mut calls = start("tikv-python", "calls.py", &["tikv-python"]);
    calls.wait_for_line("all calls are right").await;
    calls.succeeded().await;
    let mut calls = start("tikv-client", "calls.py", &["tikv-client"]);
    calls.wait_for_line("written").await;
    // Whether a split completes before the calls do depends on timing.
    if !is_soak() {
        splits.wait_for(1).await;
    }
    splits.happened().await;
    calls.write_line("read");
    calls.wait_for_line("all calls are right").await;
    calls.succeeded().await;
}

/// Only `tikv-client` has transactions.
#[tokio::test]
async fn python_transactions_and_a_bank_while_regions_split_and_a_node_restarts() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let start = |what: &str, cluster: &Cluster| {
        let mut command = Command::new(&python);
        command
            .arg(source("transactions.py"))
            .arg(what)
            .args(cluster.endpoints());
        ClientProgram::start(&format!("python-transactions-{what}"), command)
    };
    txn_program::check_calls(|cluster| start("calls", cluster)).await;
    txn_program::check_banks(|cluster| [start("bank", cluster)]).await;
}
