//! Checks the Go and Python programs of `docs/transfer.md`.

use crate::{ClientProgram, Cluster, strata};
use std::process::Command;

/// `lossy` is a variant of `program` that loses the response to its first commit.
pub async fn check(language: &str, program: impl Fn() -> Command, lossy: Command) {
    let cluster = Cluster::start_stable().await;
    let endpoints = cluster.endpoints_flag();
    let txn = |script: &str| {
        let args = ["--endpoints", &endpoints, "--timeout", "2m", "txn"];
        strata(&args, script.as_bytes()).expect(0).stdout
    };
    let start = |mut command: Command, name: &str, id: &str| {
        command.arg(id).args(cluster.endpoints());
        ClientProgram::start(&format!("{language}-transfer-{name}"), command)
    };
    let finish = async |mut program: ClientProgram, expected: &str| {
        assert_eq!(program.wait_for_line("transfer: ").await, expected);
        program.succeeded().await;
    };
    let balances = || txn("scan account/ account0");
    txn("put account/alice 35");

    let mut unknown = start(lossy, "lossy", "1");
    unknown.wait_for_line("lost a response").await;
    finish(unknown, "paid").await;
    assert_eq!(balances(), "account/alice\t25\naccount/bob\t110\nok\n");

    let concurrent = [("a", "2"), ("b", "2"), ("c", "3")];
    for running in concurrent.map(|(name, id)| start(program(), name, id)) {
        finish(running, "paid").await;
    }
    finish(start(program(), "refused", "4"), "insufficient funds").await;
    assert_eq!(balances(), "account/alice\t5\naccount/bob\t130\nok\n");
}
