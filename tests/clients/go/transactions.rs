//! Tests transactions with two versions of the Go client: the newest, and v2.0.7, which JuiceFS and
//! SeaweedFS use. The Go test program is in `txn/`.

use super::build;
use super::txn_program::{self, txn_cluster};
use std::path::{Path, PathBuf};
use std::process::Command;
use strata_tests::{ClientProgram, Cluster, has_tools};

const VERSIONS: [&str; 2] = ["new", "v207"];
const API_VERSIONS: [&str; 2] = ["v1", "v2"];
/// The subcommands of the test program (`txn/misuse.go`) that misuse the client and that run with
/// both API versions.
const MISUSES: [&str; 6] = [
    "cleanup",
    "leftover",
    "cancelled-wait",
    "crossed",
    "gc",
    "unsupported",
];

async fn program(version: &str) -> PathBuf {
    let flags: &[&str] = match version {
        "v207" => &["-modfile=../seaweedfs/go.mod", "-tags=v207"],
        _ => &[],
    };
    build("go", &format!("txn-{version}"), flags, "./txn").await
}

fn start(program: &Path, what: &str, api: &str, cluster: &Cluster) -> ClientProgram {
    let mut command = Command::new(program);
    command.args([what, api]).args(cluster.endpoints());
    let name = program.file_name().unwrap().display();
    ClientProgram::start(&format!("go-{name}-{what}-{api}"), command)
}

#[tokio::test]
async fn go_transactions_are_correct_in_every_mode() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    for version in VERSIONS {
        let program = program(version).await;
        // Each run gets its own cluster, because a run advances the GC safe point.
        let program = &program;
        let run =
            |api| txn_program::check_calls(move |cluster| start(program, "calls", api, cluster));
        let [first, second] = API_VERSIONS.map(run);
        tokio::join!(first, second);
    }
}

#[tokio::test]
async fn go_bank_total_is_preserved_across_splits_and_a_restart() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    for version in VERSIONS {
        let program = program(version).await;
        let banks =
            |cluster: &Cluster| API_VERSIONS.map(|api| start(&program, "bank", api, cluster));
        txn_program::check_banks(banks).await;
    }
}

#[tokio::test]
async fn go_client_misuse_does_not_harm_transactions() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    for version in VERSIONS {
        let program = program(version).await;
        let cluster = txn_cluster::for_calls().await;
        for misuse in MISUSES {
            for api in API_VERSIONS {
                start(&program, misuse, api, &cluster).succeeded().await;
            }
        }
        start(&program, "reverse-scan", "v1", &cluster)
            .succeeded()
            .await;
    }
}
