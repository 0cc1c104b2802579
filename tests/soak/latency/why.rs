//! Tests the findings (diagnosed problems) that status pages and commands show for a healthy
//! cluster.

use std::time::{Duration, Instant};

use serde_json::Value;
use strata_tests::{
    Cluster, DEADLINE, HttpResponse, LoadOptions, eventually_sync, runs_alone, strata,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Kinds of findings that a slow machine causes.
const SLOW_MACHINE_FINDINGS: [&str; 4] =
    ["disk-slow", "disk-hangs", "writes-stall", "memory-short"];

/// Kinds of findings that appear when the machine stalls, and disappear afterwards.
const STALL_FINDINGS: [&str; 7] = [
    "node-stuck",
    "region-blocked",
    "node-silent",
    "cut-off",
    "link-cut",
    "no-leader",
    "no-majority",
];

/// How long the cluster must stay without findings. This covers nearly all grace periods.
const HEALTHY_TIME: Duration = Duration::from_secs(20);

/// Fetches a page of node 1. Retries on 503, which the node returns if a lookup at the scheduler is
/// slow.
async fn page(cluster: &Cluster, path: &str) -> HttpResponse {
    eventually_sync(path, || {
        let page = cluster.page(1, path).unwrap();
        match page.status {
            503 => Err(page),
            _ => Ok(page),
        }
    })
    .await
}

/// Under load and after a restart, the only findings are those that a slow machine causes.
#[tokio::test(flavor = "multi_thread")]
async fn healthy_cluster_has_no_findings_under_load() {
    let mut cluster = Cluster::start_stable().await;
    let endpoints = cluster.endpoints_flag();
    let load = strata_tests::Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let wrong = |cluster: &Cluster| {
        let kinds = [1, 3]
            .into_iter()
            .flat_map(|id| cluster.findings(id).unwrap());
        let own = kinds.filter(|kind| !SLOW_MACHINE_FINDINGS.contains(&kind.as_str()));
        own.collect::<Vec<_>>()
    };
    for id in [1, 3] {
        eventually_sync("a node to have findings", || cluster.findings(id)).await;
    }
    let begun = Instant::now();
    let mut healthy_since = begun;
    while healthy_since.elapsed() < HEALTHY_TIME {
        let kinds = wrong(&cluster);
        if !kinds.is_empty() {
            // A stall of the test machine can cause findings. In that case, start the
            // `HEALTHY_TIME` period again. Under `make soak` the machine is otherwise idle, so
            // these findings fail the test.
            let is_stall = kinds
                .iter()
                .all(|kind| STALL_FINDINGS.contains(&kind.as_str()));
            assert!(
                is_stall && !runs_alone() && begun.elapsed() < DEADLINE,
                "{kinds:?}"
            );
            healthy_since = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    cluster.stop(2, nix::sys::signal::Signal::SIGTERM).await;
    cluster.start_node(2);
    cluster.wait_ready().await;
    load.wait_for(200).await;
    eventually_sync("the restart to be over", || {
        let kinds = wrong(&cluster);
        kinds.is_empty().then_some(()).ok_or(kinds)
    })
    .await;
    load.stop().await.assert_all(&cluster).await;

    // Node 1 shows the state of every node.
    let is_shown = |node: u64| {
        let page = cluster.page(1, &format!("/nodes/{node}")).unwrap();
        assert_eq!(page.status, 200);
        page.body.contains("Requests/s")
    };
    for node in 1..=3 {
        eventually_sync("a recent summary", || {
            is_shown(node).then_some(()).ok_or(node)
        })
        .await;
    }
    let metrics = cluster.page(1, "/metrics").unwrap().body;
    for name in [
        "strata_request_duration_seconds_bucket{call=",
        "strata_finding{kind=\"no-majority\"} 0",
        "strata_engine_memtable_bytes{engine=\"kv\"} ",
        "strata_disk_written_bytes_total ",
        "process_resident_memory_bytes ",
        "strata_regions 7",
    ] {
        assert!(metrics.contains(name), "{name}: {metrics}");
    }

    // For a key, the command shows the region and the latency of its writes.
    let client = cluster.client().await;
    for number in 0..200 {
        client.put(b"key", number.to_string()).await.unwrap();
    }
    let args = ["--endpoints", &endpoints, "why", "key", "--format", "json"];
    // Retry, because the command waits only one second for a node, regardless of `--timeout`.
    let why = eventually_sync("the leader to respond", || {
        let why = strata(&args, b"");
        (why.code == 0).then_some(why.stdout).ok_or(why.stderr)
    });
    let why: Value = serde_json::from_str(&why.await).unwrap();
    assert!(why["writes_sampled"].as_u64() >= Some(2), "{why}");
    assert!(why["calls"][0]["median_ms"].as_f64() > Some(0.0), "{why}");
    assert!(why["median_ms"]["commit"].as_f64() > Some(0.0), "{why}");
    let region = page(&cluster, &format!("/regions/{}", why["region_id"])).await;
    assert!(
        region.body.contains("The replica on this node"),
        "{}",
        region.body
    );
    let found = page(&cluster, "/find?by=key&word=key").await;
    assert_eq!(found.status, 303);
}

/// Sends requests for missing pages, an oversized request, and a thousand concurrent page requests.
/// All of them get a response, and puts continue to succeed.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_invalid_or_excessive_page_requests_do_not_block_writes() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    for (path, status) in [
        ("/regions/999999", 404),
        ("/regions/none", 400),
        ("/nodes/9", 404),
        ("/nodes/%00", 404),
        ("/find?by=hex&word=xyz", 400),
        ("/find?by=region&word=x", 400),
        ("/find", 303),
    ] {
        let reply = page(&cluster, path).await;
        assert_eq!(reply.status, status, "{path}: {}", reply.body);
    }
    let address = cluster.address(1);
    // The node rejects the request or closes the connection before reading all of it. Use a raw
    // socket, because an HTTP client would refuse to send this.
    let request = format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "x".repeat(1 << 20));
    let mut socket = tokio::net::TcpStream::connect(&address).await.unwrap();
    let mut response = Vec::new();
    let exchange = async {
        socket.write_all(request.as_bytes()).await?;
        socket.read_to_end(&mut response).await
    };
    let _reset = tokio::time::timeout(DEADLINE, exchange).await.unwrap();
    assert!(
        response.is_empty() || response.starts_with(b"HTTP/1.1 4"),
        "{}",
        response.escape_ascii()
    );
    let readers = (0..1000).map(|_| {
        let address = address.clone();
        tokio::spawn(async move {
            let page = strata_net::http_get(&address, "/", DEADLINE, None).await;
            page.unwrap().0
        })
    });
    let readers: Vec<_> = readers.collect();
    let begun = Instant::now();
    for number in 0..100 {
        client.put(b"key", number.to_string()).await.unwrap();
    }
    let took = begun.elapsed();
    for reader in readers {
        assert_eq!(reader.await.unwrap(), 200);
    }
    assert!(
        !runs_alone() || took < Duration::from_secs(30),
        "100 puts took {took:?}"
    );
}
