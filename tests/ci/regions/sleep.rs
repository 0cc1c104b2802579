//! Idle regions sleep, and serve again after their leaders' node is killed.

use std::time::Duration;

use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync};

const REGIONS: u64 = 300;

/// Waits until a node's regions sleep. An awake peer gets about twenty ticks per second, so the
/// regions count as asleep once all peers together get fewer ticks per second than there are
/// regions. A slow machine only makes the wait longer.
async fn wait_until_asleep(cluster: &Cluster, id: u64) {
    let ticks = || cluster.metric(id, "strata_store_peer_ticks_total");
    eventually("sleeping regions", || async {
        let before = ticks();
        tokio::time::sleep(Duration::from_secs(1)).await;
        match ticks() - before {
            count if (1.0..REGIONS as f64).contains(&count) => Ok(()),
            count => Err(format!("{count} ticks on node {id}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sleeping_regions_fail_over_and_fall_asleep_again() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        regions: Some(REGIONS),
        ..ClusterOptions::default()
    })
    .await;
    let client = cluster.client().await;
    client.put(b"key", "before").await.unwrap();
    for id in 1..=3 {
        wait_until_asleep(&cluster, id).await;
    }
    let leader = cluster.region_of(&client, b"key").await.leader;
    let killed = leader.expect("the region has a leader").store_id;
    cluster.kill(killed);
    assert_eq!(client.get(b"key").await.unwrap().unwrap(), "before");
    eventually("a running leader for each region", || async {
        let regions = client.scheduler().all_regions().await;
        let mut regions = regions.map_err(|error| error.to_string())?.into_iter();
        match regions.find(|info| info.leader.is_none_or(|peer| peer.store_id == killed)) {
            None => Ok(()),
            Some(info) => Err(format!("{info:?}")),
        }
    })
    .await;
    client.put(b"key", "after").await.unwrap();
    cluster.start_node(killed);
    cluster.wait_ready().await;
    wait_until_asleep(&cluster, killed).await;
    cluster.assert_replicas_equal().await;

    // Node 1 must report that its regions have lost their majority, even though no client request
    // wakes them.
    wait_until_asleep(&cluster, 1).await;
    cluster.kill(2);
    cluster.kill(3);
    eventually_sync("a finding about all regions", || {
        let why = cluster.page(1, "/why").map_err(|error| error.to_string())?;
        let expected = format!("{REGIONS} regions have no majority");
        why.body.contains(&expected).then_some(()).ok_or(why.body)
    })
    .await;
}
