//! The HTTP API behind nginx and HAProxy, with generated clients, and at its limits. This file provides clusters
//! and faults for the Python tests in `tests/http_api`.

use strata_tests::nemesis::{NemesisOptions, run_nemesis};
use strata_tests::network::between;
use strata_tests::{Cluster, ClusterOptions, has_tools};

fn has_proxy(proxy: &str) -> bool {
    has_tools("HTTP proxy", &["python3", "curl", "openssl", proxy])
}

async fn run_without_faults(test: &str) {
    let cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    cluster.start_http_tests(&[test]).succeeded().await;
}

/// Injects the faults that `proxy_faults.py` requests.
fn run_with_faults(proxy: &str) {
    if !has_proxy(proxy) {
        return;
    }
    let name = format!("proxy_faults.{proxy}");
    run_nemesis(NemesisOptions::light(), async move |nemesis| {
        // This ends the raw load, so that the recipes are the only clients.
        assert_eq!(nemesis.verify().await, Vec::<String>::new());
        let mut test = nemesis.cluster.start_http_tests(&[&name]);
        loop {
            let request = test.wait_for_line("nemesis ").await;
            let (action, id) = request.split_once(' ').unwrap_or((&request, ""));
            match (action, id.parse()) {
                ("kill", Ok(id)) => nemesis.kill(id),
                ("freeze", Ok(id)) => nemesis.pause(id),
                ("cut", Ok(id)) => nemesis.cut("one node", &between(&[id], &nemesis.others(&[id]))),
                ("heal", _) => nemesis.heal().await,
                ("end", _) => break,
                _ => panic!("unknown request: {request}"),
            }
            test.write_line("done");
        }
        test.succeeded().await;
    });
}

#[test]
fn recipes_survive_faults_behind_nginx() {
    run_with_faults("nginx");
}

#[test]
fn recipes_survive_faults_behind_haproxy() {
    run_with_faults("haproxy");
}

#[tokio::test]
async fn proxies_preserve_the_meaning_of_requests() {
    if has_proxy("nginx") && has_proxy("haproxy") {
        run_without_faults("proxy_rules").await;
    }
}

#[tokio::test]
async fn generated_clients_read_write_and_run_transactions() {
    let tools = ["python3", "go", "openapi-generator", "openapi-python"];
    if has_tools("generated client", &tools) {
        run_without_faults("generated").await;
    }
}

#[tokio::test]
async fn small_nodes_stay_within_their_memory_at_every_limit() {
    let tests = [
        "memory.waits_for_distinct",
        "memory.watches_of_distinct",
        "memory.read_nothing",
        "memory.flood",
        "memory.idle_connections",
    ];
    Cluster::check_http_memory(ClusterOptions::default(), 256, &tests).await;
}

#[tokio::test]
async fn node_of_one_gibibyte_watches_the_most_ranges() {
    Cluster::check_http_memory(ClusterOptions::default(), 1024, &["memory.most_ranges"]).await;
}
