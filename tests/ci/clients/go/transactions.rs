//! Tests transactions with two versions of the Go client: the newest, and v2.0.7, which JuiceFS and
//! SeaweedFS use. The Go test program is in `tests/clients/go/txn`.

use strata_tests::steps::clients::go_txn::{API_VERSIONS, program, start};
use strata_tests::steps::clients::{txn_cluster, txn_program};
use strata_tests::{ClientProgram, Cluster, has_tools};

const VERSIONS: [&str; 2] = ["new", "v207"];
/// The subcommands of the test program (`txn/misuse.go`) that misuse the client. Only those that
/// run with both API versions are listed.
const MISUSES: [&str; 6] = [
    "cleanup",
    "leftover",
    "cancelled-wait",
    "crossed",
    "gc",
    "unsupported",
];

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
