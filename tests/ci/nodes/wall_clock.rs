//! Tests that values and locks expire on time even if a node's wall clock is wrong, or was wrong
//! earlier.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use strata_client::TxnClient;
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{Context, Mutation, PrewriteRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::steps::membership::one_node;
use strata_tests::{Cluster, ClusterOptions, NodeClocks, eventually, eventually_sync, strata};

const HOUR: i64 = 3600;

fn ahead_ms(cluster: &Cluster, id: u64) -> anyhow::Result<i64> {
    let page: serde_json::Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
    let ahead = page["wall_clock"]["ahead_ms"].as_i64();
    ahead.ok_or_else(|| anyhow::anyhow!("no clock is known: {page}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn values_do_not_expire_early_when_the_leaders_clock_is_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(ClusterOptions::default().stable());
    let mut clocks: Vec<_> = (1..=3)
        .map(|id| {
            let clocks = NodeClocks::create(&dir.path().join(id.to_string()));
            let environment = clocks.environment();
            cluster.spec_mut(id).environment.extend(environment);
            clocks
        })
        .collect();
    cluster.start_all();
    cluster.wait_ready().await;
    let client = cluster.client().await;
    client.put_with_ttl(b"key", "value", 1800).await.unwrap();
    for id in 1..=3 {
        eventually_sync("clock readings from both other nodes", || {
            ahead_ms(&cluster, id)
        })
        .await;
    }
    let region = cluster.region_of(&client, b"key").await;
    let leader = region.leader.unwrap().store_id;
    clocks[leader as usize - 1].set_wall_offset(HOUR);
    for number in 0..20 {
        client.put(b"key-other", number.to_string()).await.unwrap();
        let left = client.ttl(b"key").await.unwrap();
        assert!(left.is_some_and(|left| left > 900), "{left:?} s are left");
    }
    eventually_sync("the leader to measure its offset", || {
        match ahead_ms(&cluster, leader) {
            Ok(ahead) if ahead > HOUR * 900 => Ok(()),
            other => Err(other),
        }
    })
    .await;
    cluster.wait_finding(leader % 3 + 1, "clock-off").await;
    // New values must expire on time, not an hour late.
    client.put_with_ttl(b"key-short", "value", 5).await.unwrap();
    eventually("the end of a short time to live", || async {
        let found = client.get(b"key-short").await.unwrap();
        found.is_none().then_some(()).ok_or("the key still exists")
    })
    .await;
    eventually_sync("log lines about the clock", || {
        let output = cluster.output(leader);
        let all = ["the wall clock jumped", "is ahead of most stores"]
            .iter()
            .all(|expected| output.contains(expected));
        all.then_some(()).ok_or(output)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_clock_of_a_second_node_does_not_hold_the_time_back() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(one_node()).await;
    let client = cluster.client().await;
    let txn = TxnClient::new(client.scheduler().clone());
    let new = cluster.prepare_join();
    let mut clocks = NodeClocks::create(&directory.path().join("clocks"));
    clocks.set_wall_offset(-45);
    cluster
        .spec_mut(new)
        .environment
        .extend(clocks.environment());
    cluster.start_node(new);
    eventually_sync("node 1 to know the slow clock", || ahead_ms(&cluster, 1)).await;
    // Timestamps must keep up with the true time, although the new node's clock is slow. If they
    // waited for that clock, they would fall behind by two seconds in this period. A third node
    // would then make them jump forward, and locks would expire early.
    let end = SystemTime::now() + Duration::from_secs(4);
    loop {
        let asked = SystemTime::now();
        let begun = eventually("a timestamp", || txn.begin()).await;
        let given = UNIX_EPOCH + Duration::from_millis(begun.start_timestamp().physical as u64);
        let lag = asked.duration_since(given).unwrap_or_default();
        assert!(lag < Duration::from_secs(1), "{lag:?}");
        if asked > end {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Leaves a lock on `key`, as if a client had died after its prewrite.
async fn abandon_lock(cluster: &Cluster, key: &'static [u8]) -> anyhow::Result<()> {
    let client = cluster.client().await;
    let transaction = TxnClient::new(client.scheduler().clone()).begin().await?;
    let found = client.scheduler().region(&encode(key)).await?;
    let request = PrewriteRequest {
        context: Some(Context {
            region_id: found.region.id,
            region_epoch: found.region.region_epoch,
            peer: found.leader,
            ..Context::default()
        }),
        mutations: vec![Mutation {
            key: key.into(),
            value: "abandoned".into(),
            ..Mutation::default()
        }],
        primary_lock: key.into(),
        start_version: transaction.start_timestamp().version(),
        // Timestamps jump forward when a node restarts. This TTL is longer than the jump, so the
        // restart alone does not make the lock expire.
        lock_ttl: 3_000,
        ..PrewriteRequest::default()
    };
    let mut store = TikvClient::connect(format!("http://{}", cluster.address(1))).await?;
    let response = store.kv_prewrite(request).await?.into_inner();
    let is_locked = response.region_error.is_none() && response.errors.is_empty();
    anyhow::ensure!(is_locked, "{response:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_still_expire_after_the_wall_clock_is_set_back() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    });
    let mut clocks = NodeClocks::create(&directory.path().join("clocks"));
    cluster.spec_mut(1).environment.extend(clocks.environment());
    clocks.set_wall_offset(24 * HOUR);
    cluster.start_all();
    cluster.wait_ready().await;
    let client = TxnClient::new(cluster.client().await.scheduler().clone());
    let write = async || {
        let mut transaction = client.begin().await?;
        transaction.put(b"key", "value").await?;
        transaction.commit().await
    };
    eventually("a commit with the wrong clock", &write).await;
    clocks.set_wall_offset(0);
    eventually("a prewrite", || abandon_lock(&cluster, b"key")).await;
    cluster.kill(1);
    cluster.start_node(1);
    eventually("the lock to expire", &write).await;

    cluster.wait_finding(1, "timestamps-ahead").await;
    let ahead = cluster.metric(1, "strata_timestamps_ahead_seconds");
    assert_eq!(ahead as i64 / HOUR, 23, "{ahead}");
    eventually_sync("`strata why` to name the offset", || {
        let why = strata(&["--endpoints", &cluster.endpoints_flag(), "why"], b"");
        let is_named = why.stdout.contains("timestamps are 23 h ahead");
        is_named.then_some(()).ok_or(why)
    })
    .await;
}
