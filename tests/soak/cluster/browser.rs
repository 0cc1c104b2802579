//! The status page shows the load of applications, in a real browser.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use strata_tests::steps::browser::open;
use strata_tests::{Cluster, eventually_sync, strata};

/// Returns the values in a column of the list of regions.
fn column(elements: &str, name: &str) -> Vec<u64> {
    let cell = format!("data-name=\"{name}\" data-value=\"");
    let cells = elements.split(&cell).skip(1);
    cells
        .map(|rest| rest.split('"').next().unwrap().parse().unwrap())
        .collect()
}

/// Reads and writes the keys of two applications forever. `zoo/` causes nine tenths of the load.
async fn run_applications(client: strata_client::RawClient) {
    loop {
        for (prefix, count) in [("zoo/", 450), ("<i>", 50)] {
            let keys = Vec::from_iter((0..count).map(|key| Bytes::from(format!("{prefix}{key}"))));
            let pairs = Vec::from_iter(keys.iter().map(|key| (key.clone(), key.clone())));
            // A failed request only lowers the load.
            let _ = client.batch_put(pairs, 0).await;
            let _ = client.batch_get(keys).await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_page_names_the_busy_application() {
    let cluster = Cluster::start_stable().await;
    let applications = tokio::spawn(run_applications(cluster.client().await));
    let run = |args: &str| {
        let line = format!("--endpoints {} {args}", cluster.endpoints_flag());
        strata(&Vec::from_iter(line.split(' ')), b"")
            .expect(0)
            .stdout
    };
    for (user, prefix) in [("keeper", "zoo/"), ("<i>ann", "<i>")] {
        run(&format!("user add {user}"));
        run(&format!("user grant {user} --prefix {prefix}"));
    }
    let wait_for = async |text: &str| {
        eventually_sync(text, || {
            let page = cluster.page(1, "/")?.body;
            anyhow::ensure!(page.contains(text), "{page}");
            Ok(())
        })
        .await;
    };
    wait_for("Busiest: <b><bdi>prefix &quot;zoo/").await;
    for list in ["region list", "store list"] {
        eventually_sync(list, || {
            let rows: Vec<Value> = serde_json::from_str(&run(&format!("{list} --format json")))?;
            let is_busy = |row: &Value| row["writes_per_second"].as_u64() > Some(0);
            anyhow::ensure!(rows.iter().any(is_busy), "{rows:?}");
            Ok(())
        })
        .await;
    }
    // The heat map appears after its first period.
    wait_for("Busiest prefix: <b><bdi>zoo/<").await;
    wait_for("<bdi>&lt;i&gt;</bdi><img").await;
    let load = |path: &str| {
        // Skip ahead past the page's first refresh, which must keep the order.
        let seen = open(
            &cluster.address(1),
            path,
            1200,
            &["--virtual-time-budget=7000"],
        );
        let is_refresh = |url: &String| url.ends_with('/') || url.ends_with(path);
        assert!(seen.requests.iter().any(is_refresh), "{:?}", seen.requests);
        assert_eq!(seen.console_messages, Vec::<String>::new());
        seen.elements
    };
    let page = load("/#by-writes");
    for text in [
        "<bdi>zoo/</bdi><img",
        "&lt;i&gt;ann",
        "all transactional keys of keyspace DEFAULT",
        "\"Regions\">6<",
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!page.contains("<i>"), "{page}");
    assert_eq!(column(&page, "Region")[..2], [6, 2]);
    assert_eq!(column(&load("/#by-start"), "Region"), [2, 3, 4, 5, 6, 7]);
    applications.abort();
}
