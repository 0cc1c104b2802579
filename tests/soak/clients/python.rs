//! Runs two published Python clients against real nodes: `tikv-python`, which implements the
//! protocol itself, and `tikv-client`, which wraps the Rust client. They also run the programs in
//! `examples/python`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use strata_tests::steps::clients::txn_cluster;
use strata_tests::steps::clients::{frozen_node, transfer, txn_program, txn_steps};
use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Splits, client_dir, eventually, has_tools,
};
use txn_steps::{LEFTOVERS_MAX, Steps};

/// The example programs, relative to `tests/clients/python`.
const EXAMPLES: &str = "../../../examples/python";
const REGIONS: u64 = 50;
/// A primary and a secondary key in different regions. They match `MISUSED` in `transactions.py`.
const MISUSED: [&str; 2] = ["key-0100", "key-1100"];

fn source(name: &str) -> PathBuf {
    // Read the path at run time, because several checkouts may share one target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    PathBuf::from(package).join("clients/python").join(name)
}

/// Debian's interpreter, because `tikv-client` 0.0.4 has no wheel for later versions.
const PYTHON: &str = "/usr/bin/python3.11";

/// Installs the clients in a virtual environment and returns its interpreter, or `None` if Python
/// is missing.
async fn python() -> Option<PathBuf> {
    if !has_tools("Python", &[PYTHON]) {
        return None;
    }
    let dir = client_dir("python");
    let mut make = Command::new(PYTHON);
    make.args(["-m", "venv"]).arg(&dir);
    let python = dir.join("bin/python");
    let mut install = Command::new(&python);
    install
        .args(["-m", "pip", "install", "--quiet", "--requirement"])
        .arg(source("requirements.txt"));
    let version = Command::new(PYTHON).arg("--version").output().unwrap();
    let requirements = std::fs::read(source("requirements.txt")).unwrap();
    let inputs = (version.stdout, requirements);
    ClientProgram::build("python", inputs, vec![make, install]).await;
    Some(python)
}

#[tokio::test]
async fn python_raw_calls_and_example_return_correct_results() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let options = ClusterOptions {
        regions: Some(REGIONS),
        ..ClusterOptions::default().stable()
    };
    // Let requests wait longer for a leader. Otherwise `tikv-client` would use up its retries while
    // a new region elects its leader.
    let options = options.with("STRATA_SERVER_PARK_TIME", "10s");
    let cluster = Cluster::start_with(options).await;
    let splits = Splits::with_merges(cluster.endpoints(), Duration::from_secs(1), 1).await;
    let start = |name: &str, program: &str, args: &[&str]| {
        let mut command = Command::new(&python);
        command
            .arg(source(program))
            .args(args)
            .args(cluster.endpoints());
        ClientProgram::start(name, command)
    };
    let mut example = start("python-example", &format!("{EXAMPLES}/basic.py"), &[]);
    example.wait_for_line("hello").await;
    example.succeeded().await;
    let mut calls = start("tikv-python", "calls.py", &["tikv-python"]);
    calls.wait_for_line("all calls are right").await;
    calls.succeeded().await;
    let mut calls = start("tikv-client", "calls.py", &["tikv-client"]);
    calls.wait_for_line("written").await;
    splits.wait_for(1).await;
    splits.happened().await;
    calls.write_line("read");
    calls.wait_for_line("all calls are right").await;
    calls.succeeded().await;
}

#[tokio::test]
async fn python_scan_is_whole_after_a_split_and_a_change_of_leader() {
    const PROGRAM: &str = "
import os, sys, tikv_client
client = tikv_client.RawClient.connect(sys.argv[1:])
pairs = {b'key-%03d' % number: b'v' for number in range(100)}
client.batch_put(pairs)
print('written', flush=True)
sys.stdin.readline()
assert client.scan(b'key-', b'key.', 1000) == list(pairs.items())
assert client.scan_keys(b'key-', b'key.', 60) == list(pairs)[:60]
print('whole', flush=True)
os._exit(0)
";
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    let mut command = Command::new(python);
    command.args(["-c", PROGRAM]).args(cluster.endpoints());
    let mut program = ClientProgram::start("python-scan", command);
    program.wait_for_line("written").await;
    let (admin, keys) = (client.admin(), ["key-030".into(), "key-070".into()]);
    let id = cluster.region_of(&client, b"key-").await.region.id;
    eventually("a split", || admin.split_region(id, &keys)).await;
    for (store, key) in (1..).zip(["key-000", "key-030", "key-070"]) {
        let id = cluster.region_of(&client, key.as_bytes()).await.region.id;
        eventually("a transfer", || admin.transfer_leader(id, store)).await;
    }
    program.write_line("scan");
    program.wait_for_line("whole").await;
    program.succeeded().await;
}

/// Of the two clients, only `tikv-python` supports TLS.
#[tokio::test]
async fn python_client_works_over_tls() {
    const PROGRAM: &str = "
import sys, tikv
node, ca, cert, key = sys.argv[1:]
with tikv.RawClient([node], tls=tikv.TLSConfig(ca=ca, cert=cert, key=key)) as client:
    client.put(b'greeting', b'hello')
    print(client.get(b'greeting').decode())
";
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let options = ClusterOptions {
        nodes: 1,
        tls: true,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable()).await;
    let (mut command, files) = (Command::new(python), cluster.certificates_of("shop"));
    command.args(["-c", PROGRAM, &cluster.address(1)]);
    command.args([files.ca, files.certificate, files.key]);
    let mut program = ClientProgram::start("python-tls", command);
    program.wait_for_line("hello").await;
    program.succeeded().await;
}

/// Starts the transaction program. Of the two clients, only `tikv-client` supports transactions.
fn start_transactions(python: &Path, what: &str, cluster: &Cluster) -> ClientProgram {
    start_at(python, what, what, &cluster.endpoints())
}

fn start_at(python: &Path, name: &str, what: &str, endpoints: &[String]) -> ClientProgram {
    let mut command = Command::new(python);
    command
        .arg(source("transactions.py"))
        .arg(what)
        .args(endpoints);
    ClientProgram::start(&format!("python-transactions-{name}"), command)
}

#[tokio::test]
async fn python_transactions_stay_correct_during_splits_and_a_restart() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let start = |what: &str, cluster: &Cluster| start_transactions(&python, what, cluster);
    txn_program::check_calls(|cluster| start("calls", cluster)).await;
    txn_program::check_banks(|cluster| [start("bank", cluster)]).await;
}

#[tokio::test]
async fn python_rollback_after_a_lost_commit_response_undoes_nothing() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let cluster = txn_cluster::for_calls().await;
    let mut program = start_transactions(&python, "rollback", &cluster);
    let start = program.wait_for_line("failed to commit ").await;
    // Simulate a lost response: the primary key is committed, but the client does not know it.
    let steps = Steps::resume(&cluster, start.parse().unwrap()).await;
    steps.commit_primary(&MISUSED).await;
    program.write_line("roll back");
    program.succeeded().await;
}

#[tokio::test]
async fn python_committed_keys_survive_cleanup_of_a_leftover_pessimistic_lock() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let cluster = txn_cluster::for_calls().await;
    let mut program = start_transactions(&python, "leftover", &cluster);
    let steps = Steps::begin(&cluster).await;
    steps.commit_primary(&MISUSED).await;
    // When the client finds an expired pessimistic lock, it concludes that the lock's transaction
    // was rolled back. It then asks the store to roll back all locks of that transaction in the
    // secondary key's region.
    for number in 0..LEFTOVERS_MAX {
        let leftover = format!("{}-{number}", MISUSED[1]);
        steps.leave_pessimistic_lock(&leftover).await;
        program.write_line(&leftover);
        program.wait_for_line("written").await;
        if !steps.locks(MISUSED[1]).await {
            program.write_line("");
            return program.succeeded().await;
        }
    }
    panic!("the client never resolved the region");
}

/// The Python client resolves only expired locks, and the locks in this test do not expire. The
/// store must therefore resolve them itself.
#[tokio::test]
async fn python_is_not_blocked_by_the_locks_of_a_committed_transaction() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let cluster = txn_cluster::for_calls().await;
    let mut program = start_transactions(&python, "exited", &cluster);
    for call in ["get", "batch_get", "scan", "optimistic", "pessimistic"] {
        let keys = ["key-0100", "key-1100", "key-1101"].map(|key| format!("{call}-{key}"));
        let steps = Steps::begin(&cluster).await;
        steps
            .commit_primary(&keys.each_ref().map(String::as_str))
            .await;
        program.write_line(&format!("{call} {}", keys[1..].join(" ")));
        program.wait_for_line("done").await;
    }
    program.write_line("");
    program.succeeded().await;
    for id in cluster.ids() {
        let swept = cluster.metric(id, "strata_gc_resolved_locks_total");
        assert_eq!(swept, 0.0, "the client has waited for the sweep");
    }
}

#[tokio::test]
async fn python_clients_commit_while_a_node_is_frozen() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let commit = async |program: &mut ClientProgram| {
        program.write_line("commit");
        program.wait_for_line("committed").await;
    };
    let mut cluster = frozen_node::prepare().await;
    let mut running = start_at(&python, "running", "commits", &cluster.endpoints());
    commit(&mut running).await;
    let healthy = frozen_node::freeze(&mut cluster).await;
    commit(&mut running).await;
    let mut new = start_at(&python, "new", "commits", &healthy);
    commit(&mut new).await;
    frozen_node::move_scheduler(&cluster).await;
    commit(&mut new).await;
}

#[tokio::test]
async fn python_transfer_pays_once_after_an_unknown_outcome() {
    let _lock = ClientProgram::lock("python");
    let Some(python) = python().await else {
        return;
    };
    let command = |program: &str| {
        let mut command = Command::new(&python);
        command.arg("-B").arg(source(program));
        command.env("PYTHONPATH", source(EXAMPLES));
        command
    };
    let program = format!("{EXAMPLES}/transfer.py");
    let lossy = command("transfer_unknown.py");
    transfer::check("python", || command(&program), lossy).await;
}
