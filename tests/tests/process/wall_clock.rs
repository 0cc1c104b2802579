//! A leader whose wall clock is wrong: values still expire in time.

use strata_tests::{Cluster, ClusterOptions, NodeClocks, eventually, eventually_sync};

const HOUR: i64 = 3600;

fn ahead_ms(cluster: &Cluster, id: u64) -> anyhow::Result<i64> {
    let page: serde_json::Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
    let ahead = page["wall_clock"]["ahead_ms"].as_i64();
    ahead.ok_or_else(|| anyhow::anyhow!("no clock is known: {page}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_of_a_leader_that_is_an_hour_ahead_lets_nothing_expire() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepare(ClusterOptions::default().stable());
    let mut clocks: Vec<_> = (1..=3)
        .map(|id| {
            let clocks = NodeClocks::create(&folder.path().join(id.to_string()));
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
        eventually_sync("both others to be heard", || ahead_ms(&cluster, id)).await;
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
    // New values expire in time, not an hour later.
    client.put_with_ttl(b"key-short", "value", 5).await.unwrap();
    eventually("the end of a short time to live", || async {
        let found = client.get(b"key-short").await.unwrap();
        found.is_none().then_some(()).ok_or("it is there still")
    })
    .await;
    eventually_sync("lines that speak of the clock", || {
        let output = cluster.output(leader);
        let all = ["the wall clock jumped", "is ahead of most stores"]
            .iter()
            .all(|words| output.contains(words));
        all.then_some(()).ok_or(output)
    })
    .await;
}
