//! Loads a cluster's status page in a real browser.

use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use strata_tests::{Cluster, eventually_sync, is_soak, strata};

/// The result of loading a page in a browser.
struct LoadedPage {
    /// The final DOM.
    elements: String,
    /// Messages on the browser's console.
    console_messages: Vec<String>,
    /// All URLs that the page requested.
    requests: Vec<String>,
}

/// Opens a node's page in a window of the given width.
fn open(address: &str, path: &str, width: u32, flags: &[&str]) -> LoadedPage {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("requests.json");
    let mut browser = Command::new("chromium");
    browser
        .args([
            "--headless",
            "--disable-gpu",
            "--no-first-run",
            "--dump-dom",
        ])
        .args([
            "--disable-background-networking",
            "--disable-component-update",
        ])
        .args([
            "--disable-sync",
            "--disable-quic",
            "--enable-logging=stderr",
        ])
        // Avoid `/dev/shm`, because containers have little shared memory.
        .arg("--disable-dev-shm-usage")
        // Keep the browser's own services from sending requests.
        .arg("--disable-features=NetworkTimeServiceQuerying,OptimizationHints,MediaRouter")
        .arg("--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1")
        .arg(format!("--user-data-dir={}", dir.path().display()))
        .arg(format!("--log-net-log={}", log.display()))
        .arg(format!("--window-size={width},900"))
        .args(flags);
    if std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0) {
        // Chromium requires this flag when it runs as root.
        browser.arg("--no-sandbox");
    }
    let url = format!("http://{address}{path}");
    let ended = browser.arg(url).stdin(Stdio::null()).output();
    let ended = ended.expect("chromium starts; scripts/test-tools.sh installs it");
    let printed = String::from_utf8_lossy(&ended.stderr);
    let console_messages = printed.lines().filter(|line| line.contains("CONSOLE"));
    LoadedPage {
        elements: String::from_utf8_lossy(&ended.stdout).into_owned(),
        console_messages: console_messages.map(str::to_owned).collect(),
        requests: requests(&std::fs::read(log).unwrap_or_default(), address),
    }
}

/// Reads the browser's network log, and returns the URLs that were requested by pages from
/// `address`.
fn requests(log: &[u8], address: &str) -> Vec<String> {
    let log: Value = serde_json::from_slice(log).unwrap_or_default();
    let events = log["events"].as_array().into_iter().flatten();
    let page = format!("http://{address}");
    let of_page = events.filter(|event| event["params"]["initiator"] == page);
    let urls = of_page.filter_map(|event| event["params"]["url"].as_str());
    urls.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_page_shows_cluster_health_in_a_browser() {
    let mut cluster = Cluster::start().await;
    let address = cluster.address(1);
    let assert_shows = async |path: &str, width: u32, flags: &[&str], text: &str| {
        eventually_sync(text, || {
            let seen = open(&address, path, width, flags);
            assert_eq!(seen.console_messages, Vec::<String>::new(), "{path}");
            let own = format!("http://{address}/");
            let is_other = |url: &&String| !url.starts_with(&own);
            let others: Vec<_> = seen.requests.iter().filter(is_other).collect();
            assert!(others.is_empty(), "{others:?}");
            assert!(seen.requests.iter().any(|url| url.ends_with("/page.css")));
            seen.elements
                .contains(text)
                .then_some(())
                .ok_or(seen.elements)
        })
        .await;
    };
    assert_shows("/", 1200, &[], "All keys are available").await;
    assert_shows("/", 360, &["--force-dark-mode"], "All keys are available").await;
    assert_shows("/regions/2", 1200, &[], "The replica on this node").await;
    assert_shows("/nodes/3", 1200, &[], "Open files").await;
    cluster.kill(3);
    assert_shows("/", 1200, &[], "node 3 at").await;
    cluster.kill(2);
    let outage = "Some keys cannot be read or written.";
    assert_shows("/", 1200, &[], outage).await;
    // The status page must load without waiting for the two nodes that are down.
    let begun = std::time::Instant::now();
    assert!(cluster.page(1, "/").unwrap().body.contains(outage));
    assert!(!is_soak() || begun.elapsed() < Duration::from_secs(10));
}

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
        "(keyspace DEFAULT, txn)",
        "\"Regions\">6<",
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!page.contains("<i>"), "{page}");
    assert_eq!(column(&page, "Region")[..2], [6, 2]);
    assert_eq!(column(&load("/#by-start"), "Region"), [2, 3, 4, 5, 6, 7]);
    applications.abort();
}
