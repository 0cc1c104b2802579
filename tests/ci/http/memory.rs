//! The resident size of a small node at the limits of the HTTP API. The soak has the longer cases.

use strata_tests::{Cluster, ClusterOptions};

async fn check(tests: &[&str]) {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    Cluster::check_http_memory(options, 256, tests).await;
}

#[tokio::test]
async fn waits_stay_within_the_memory_limit() {
    check(&["memory.waits_for_distinct", "memory.one_key"]).await;
}

#[tokio::test]
async fn watches_stay_within_the_memory_limit() {
    check(&["memory.watches_of_distinct"]).await;
}

#[tokio::test]
async fn flood_of_large_gets_stays_within_the_memory_limit() {
    check(&["memory.flood"]).await;
}
