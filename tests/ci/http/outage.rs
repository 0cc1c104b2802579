//! What the page and the list of slow requests show while clients cannot be served.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use strata_tests::steps::backup;
use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync};

/// Returns a cluster with the HTTP API, in which node 1 leads the key `z`.
async fn cluster() -> Cluster {
    let cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let client = cluster.client().await;
    let admin = client.admin();
    eventually("the HTTP API", || admin.set_http_api(true)).await;
    let region_id = cluster.region_of(&client, b"z").await.region.id;
    eventually("a transfer", || admin.transfer_leader(region_id, 1)).await;
    eventually_sync("a read", || {
        let page = cluster.page(1, "/api/kv/z")?;
        anyhow::ensure!(page.status == 404, "{page:?}");
        Ok(())
    })
    .await;
    cluster
}

fn send_put(cluster: &Cluster) -> TcpStream {
    let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
    let head =
        "PUT /api/kv/z HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 1";
    write!(stream, "{head}\r\n\r\nv").unwrap();
    stream
}

/// Waits until `accepts` returns true for the value that the status page shows in the caption of
/// the last hour's graph `name`.
async fn await_graph(cluster: &Cluster, name: &str, accepts: fn(&str) -> bool) {
    eventually_sync(name, || {
        let page = cluster.page(1, "/")?.body;
        let caption = page.split(&format!("<figcaption>{name} <b>")).nth(1);
        let value = caption.and_then(|rest| rest.split('<').next());
        anyhow::ensure!(value.is_some_and(accepts), "{value:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_http_request_is_an_error_and_is_listed_with_its_client() {
    let mut cluster = cluster().await;
    let unserved = |cluster: &Cluster| cluster.metric(1, "strata_requests_unserved_total");
    let before = unserved(&cluster);
    assert_eq!(cluster.page(1, "/api/kv/z").unwrap().status, 404);
    assert_eq!(unserved(&cluster), before, "a missing key is no error");

    for id in [2, 3] {
        let process = Pid::from_raw(cluster.node(id).pid() as i32);
        kill(process, Signal::SIGSTOP).unwrap();
    }
    let (mut put, mut response) = (send_put(&cluster), String::new());
    put.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 5"), "{response}");
    assert!(unserved(&cluster) > before);
    let client = put.local_addr().unwrap().to_string();
    eventually_sync("the put to be listed", || {
        let list: Value = serde_json::from_str(&cluster.page(1, "/slow")?.body)?;
        let mut requests = list["requests"].as_array().unwrap().iter();
        anyhow::ensure!(requests.any(|one| one["address"] == *client), "{list}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_finds_no_scheduler_makes_the_page_show_errors() {
    let mut cluster = Cluster::start().await;
    cluster.wait_bootstrapped().await;
    let scheduler = cluster.client().await.scheduler().clone();
    cluster.kill(2);
    cluster.kill(3);
    eventually("the scheduler to lose its leader", async || {
        anyhow::ensure!(scheduler.members().await?.leader.is_none());
        Ok(())
    })
    .await;
    let address = cluster.address(1);
    let line = [
        "--endpoints",
        &address,
        "--timeout",
        "1h",
        "txn",
        "get",
        "z",
    ];
    let client = strata_tests::Running::start(&line);
    await_graph(&cluster, "errors", |value| {
        !["0/s", "unknown"].contains(&value)
    })
    .await;
    await_graph(&cluster, "p99 latency", |value| value == "unknown").await;
    client.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_does_not_deny_a_commit_that_an_unfinished_one_holds_back() {
    let (cluster, _) = &backup::node().await;
    backup::ok(cluster, "cluster set http-api on; txn put config/a old");
    let get = |query: &str| cluster.page(1, &format!("/api/txn?{query}")).unwrap();
    let version = eventually_sync("a scan", || {
        let page: Value = serde_json::from_str(&get("prefix=config/").body)?;
        anyhow::Ok(page["version"].as_str().context("no version")?.to_owned())
    })
    .await;
    // The range ends with the locked key, so a page of one item can be read.
    let wait = format!("prefix=config/&limit=1&after={version}&wait=1");
    eventually_sync("a quiet wait", || {
        let quiet = get(&wait);
        (quiet.status == 304).then_some(()).ok_or(quiet)
    })
    .await;

    backup::abandon(cluster, "config/z", 1, backup::Reached::Prewrite).await;
    backup::ok(cluster, "txn put config/a new; txn put config/b new");
    let changed = get(&wait);
    assert!(
        changed.status == 503 || changed.body.contains("new"),
        "{changed:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_histories_leave_memory_for_other_requests() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let options = options.with("STRATA_SERVER_MEMORY_LIMIT", "256MiB");
    let cluster = &Cluster::start_with(options.stable()).await;
    backup::ok(cluster, "cluster set http-api on; txn put a 1");
    let status = |path: &str| cluster.page(1, path).unwrap().status;
    eventually_sync("the API", || {
        (status("/api/txn/a") == 200).then_some(()).ok_or(())
    })
    .await;

    // Four of these would take the API's 16 MiB.
    backup::abandon(cluster, "b/", 1, backup::Reached::Prewrite).await;
    let _blocked = [(); 8].map(|()| {
        let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
        write!(
            stream,
            "GET /api/history?prefix=b/ HTTP/1.1\r\nhost: localhost\r\n\r\n"
        )
        .unwrap();
        stream
    });
    for _ in 0..50 {
        assert_eq!(["/api/txn/a", "/api/history/a"].map(status), [200; 2]);
    }
}
