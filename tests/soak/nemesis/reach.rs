//! Tests CLI commands while one node is isolated or frozen.

use serde_json::Value;
use strata_tests::nemesis::{Nemesis, NemesisOptions, run_nemesis};
use strata_tests::network::between;
use strata_tests::{eventually_sync, strata};

/// Returns whether a command's output gives harmful advice. Nodes 2 and 3 keep serving, so it is
/// harmful to recommend salvage or to report either node as not responding.
///
/// There is one exception. If the test machine stalls, the command's own request to node 2 or 3 may
/// time out. Output that reports such a timeout is not counted as harmful.
fn is_harmful(nemesis: &Nemesis, text: &str) -> bool {
    let blames = |reason: &str| {
        [2, 3].into_iter().any(|id| {
            let address = nemesis.cluster.address(id);
            text.contains(&format!("{address} is not responding ({reason}"))
        })
    };
    (text.contains("salvage") || blames("")) && !blames("no response within")
}

/// Runs a command with the given nodes as endpoints. Repeats it until it succeeds and its output
/// satisfies `is_expected`. Panics if any attempt gives harmful advice.
async fn run(
    nemesis: &Nemesis,
    nodes: &[u64],
    args: &[&str],
    is_expected: impl Fn(&str) -> bool,
) -> String {
    let endpoints = Vec::from_iter(nodes.iter().map(|id| nemesis.cluster.address(*id))).join(",");
    let args = [&["--endpoints", &endpoints], args].concat();
    eventually_sync(&args.join(" "), || {
        let finished = strata(&args, b"");
        let output = format!("{}{}", finished.stdout, finished.stderr);
        assert!(!is_harmful(nemesis, &output), "{args:?}: {output}");
        match finished.code == 0 && is_expected(&finished.stdout) {
            true => Ok(finished.stdout),
            false => Err(finished),
        }
    })
    .await
}

/// Waits until all nodes exchange pulses (liveness messages), and then makes node 1 the scheduler's
/// leader.
async fn lead_from_first_node(nemesis: &Nemesis) {
    for id in nemesis.ids() {
        nemesis.cluster.wait_for_pulses(id).await;
    }
    for to in ["2", "1"] {
        let transfer = ["region", "transfer-leader", "1", "--to", to];
        run(nemesis, &[3], &transfer, |_| true).await;
    }
    let is_moved = |status: &str| status.contains("scheduler on store 1");
    run(nemesis, &[3], &["status"], is_moved).await;
}

/// Checks that transactions and backups work even though the first endpoint, node 1, is isolated or
/// frozen.
async fn use_cluster(nemesis: &Nemesis) {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive").display().to_string();
    let all = [1, 2, 3];
    run(nemesis, &all, &["txn", "put", "k", "v"], |_| true).await;
    run(nemesis, &all, &["txn", "get", "k"], |value| value == "v\n").await;
    run(nemesis, &all, &["backup", "create", &archive], |_| true).await;
}

fn health(status: &str) -> Vec<Value> {
    let status: Value = serde_json::from_str(status).unwrap();
    let stores = status["stores"].as_array().unwrap().iter();
    stores.map(|store| store["health"].clone()).collect()
}

#[test]
fn nemesis_cli_keeps_working_and_reports_that_its_first_endpoint_is_isolated() {
    run_nemesis(NemesisOptions::light(), async |nemesis| {
        lead_from_first_node(nemesis).await;
        nemesis.cut("the first endpoint off", &between(&[1], &[2, 3]));
        let address = nemesis.cluster.address(1);
        let cause = format!("node 1 at {address} is cut off from the majority");
        let names_only_node_1 = |text: &str| {
            let wrong = ["salvage", "drain", "not responding", "healthy"];
            text.contains(&cause) && !wrong.iter().any(|word| text.contains(word))
        };
        // Run the commands immediately, because their advice must be harmless even before the nodes
        // agree that node 1 is cut off.
        for endpoints in [&[1, 2, 3][..], &[1], &[3]] {
            run(nemesis, endpoints, &["why"], names_only_node_1).await;
            run(nemesis, endpoints, &["status"], names_only_node_1).await;
        }
        use_cluster(nemesis).await;
        nemesis.cluster.wait_finding(1, "cut-off").await;
        let is_shown = |status: &str| health(status) == ["cut off", "up", "up"];
        run(nemesis, &[1], &["status", "--format", "json"], is_shown).await;
        let page = nemesis.cluster.page(1, "/").unwrap().body;
        assert!(page.contains("This node is cut off"), "{page}");
        nemesis.heal_network();
        nemesis.finish().await;
    });
}

#[test]
fn nemesis_cli_keeps_working_and_reports_that_its_first_endpoint_is_frozen() {
    run_nemesis(NemesisOptions::light(), async |nemesis| {
        lead_from_first_node(nemesis).await;
        nemesis.pause(1);
        // `strata status` shows node 1 as `silent`, because the scheduler's new leader has received
        // no report from node 1.
        let is_shown = |status: &str| health(status) == ["silent", "up", "up"];
        run(
            nemesis,
            &[1, 2, 3],
            &["status", "--format", "json"],
            is_shown,
        )
        .await;
        use_cluster(nemesis).await;
        nemesis.resume(1);
        nemesis.finish().await;
    });
}
