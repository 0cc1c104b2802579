//! The scheduler's API as a client sees it: regions and leaders, ids, leader transfers
//! and timestamps.

use std::collections::BTreeSet;
use strata_client::{RawClient, Timestamps};
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{GetRegionByIdRequest, GetRegionRequest};
use strata_tests::{Cluster, ClusterOptions, DEADLINE, eventually, eventually_sync, http_get};

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reports_regions_that_cover_the_key_space() {
    let cluster = Cluster::start_with(ClusterOptions {
        regions: Some(8),
        ..ClusterOptions::default()
    })
    .await;
    for id in cluster.ids() {
        let client = RawClient::connect(&[cluster.address(id)], Default::default())
            .await
            .unwrap();
        let scheduler = client.scheduler();
        let regions = scheduler.all_regions().await.unwrap();
        assert_eq!(regions.len(), 8);
        assert!(regions[0].region.start_key.is_empty());
        assert!(regions[7].region.end_key.is_empty());
        for pair in regions.windows(2) {
            assert_eq!(pair[0].region.end_key, pair[1].region.start_key);
            let left = scheduler.previous_region(&pair[1].region.start_key).await;
            assert_eq!(left.unwrap().region.id, pair[0].region.id);
        }
        for info in &regions {
            assert!(info.region.id >= 2, "region 1 holds no user data");
            assert_eq!(info.region.peers.len(), 3);
            let found = scheduler.region(&info.region.start_key).await.unwrap();
            assert_eq!(found.region.id, info.region.id);
            let by_id = scheduler.region_by_id(info.region.id).await.unwrap();
            assert_eq!(by_id.region, info.region);
        }
        assert!(matches!(
            scheduler.region_by_id(1).await,
            Err(strata_client::Error::NotFound(_) | strata_client::Error::Scheduler { .. })
        ));
        eventually("all stores", || async {
            let stores = scheduler.all_stores().await?;
            let stores = BTreeSet::from_iter(stores.into_iter().map(|store| store.address));
            anyhow::ensure!(
                stores == BTreeSet::from_iter(cluster.endpoints()),
                "{stores:?}"
            );
            Ok(())
        })
        .await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_are_never_allocated_twice_even_after_a_restart() {
    let mut cluster = Cluster::start().await;
    let mut given = BTreeSet::new();
    for _ in 0..2 {
        let client = cluster.client().await;
        for count in [1, 1, 10, 1000, 1] {
            let highest = client.scheduler().alloc_ids(count).await.unwrap();
            for id in highest + 1 - u64::from(count)..=highest {
                assert!(id >= 1_000_000, "{id} may be a bootstrap id");
                assert!(given.insert(id), "{id} was allocated twice");
            }
        }
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_ready().await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timestamps_increase_across_a_scheduler_failover() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client().await;
    let mut timestamps = Timestamps::new(client.scheduler());
    let mut last = timestamps.take(1).await.unwrap();
    let now = std::time::SystemTime::now();
    let now = now
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_millis() as i64;
    assert!(
        (last.physical - now).abs() < 60_000,
        "{last:?} is not the current time"
    );
    let mut take = async |timestamps: &mut Timestamps, count: u32| {
        let next = eventually_timestamp(timestamps, count).await;
        let lowest = (next.physical, next.logical - i64::from(count) + 1);
        assert!(
            lowest > (last.physical, last.logical),
            "{next:?} after {last:?}"
        );
        last = next;
    };
    for count in [1, 64, 1, 1000] {
        take(&mut timestamps, count).await;
    }
    let status = client.admin().status().await.unwrap();
    cluster.kill(status.scheduler_store_id);
    for count in [1, 64, 1] {
        take(&mut timestamps, count).await;
    }
    cluster.start_node(status.scheduler_store_id);
    cluster.wait_ready().await;
    take(&mut timestamps, 1).await;
    cluster.assert_replicas_equal().await;
}

async fn eventually_timestamp(timestamps: &mut Timestamps, count: u32) -> strata_client::Timestamp {
    let until = std::time::Instant::now() + DEADLINE;
    loop {
        match timestamps.take(count).await {
            Ok(timestamp) => return timestamp,
            Err(error) => assert!(std::time::Instant::now() < until, "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lookups_and_debug_pages_report_a_leader_transfer() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    let region = cluster.region_of(&client, b"a-key").await.region;
    for peer in &region.peers {
        let store_id = peer.store_id;
        client
            .admin()
            .transfer_leader(region.id, store_id)
            .await
            .unwrap();
        let place = client.scheduler().region_by_id(region.id).await.unwrap();
        assert_eq!(place.leader.map(|leader| leader.store_id), Some(store_id));
        // The store's own debug page also reports the new leader.
        eventually_sync("the page of the new leader", || {
            let state = cluster.region_state(store_id, region.id);
            let state = state.map_err(|error| error.to_string())?;
            match state["leader"]["store_id"].as_u64() {
                Some(leader) if leader == store_id => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        client.put(b"a-key", store_id.to_string()).await.unwrap();
    }
    let nowhere = client.admin().transfer_leader(region.id, 99).await;
    assert!(matches!(
        nowhere,
        Err(strata_client::Error::InvalidArgument(_))
    ));
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_serves_all_status_pages_and_region_fields() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    client.put(b"a-key", "v").await.unwrap();
    let region = cluster.region_of(&client, b"a-key").await.region;
    for id in cluster.ids() {
        eventually_sync("the replica to apply what the leader applied", || {
            let state = cluster.region_state(id, region.id);
            let state = state.map_err(|error| error.to_string())?;
            for field in [
                "region_id",
                "range",
                "peers",
                "leader",
                "term",
                "first_index",
                "truncated_index",
                "truncated_term",
                "applied_index",
                "committed_index",
                "last_index",
                "snapshots_sent",
                "snapshots_received",
                "snapshot_chunks_sent",
            ] {
                assert!(state.get(field).is_some(), "{field} is missing in {state}");
            }
            let index = |field: &str| state[field].as_u64().expect("a number");
            assert!(
                index("first_index") == index("truncated_index") + 1,
                "{state}"
            );
            assert!(index("committed_index") <= index("last_index"), "{state}");
            if index("applied_index") == index("last_index") {
                Ok(())
            } else {
                Err(state.to_string())
            }
        })
        .await;
        let address = cluster.address(id);
        for page in [
            "/status",
            "/metrics",
            "/pd/api/v1/regions",
            "/pd/api/v1/stores",
            "/pd/api/v1/members",
        ] {
            // Retry, because the `/pd/api` pages fail while the scheduler is electing a leader.
            let response = eventually_sync(page, || {
                let response = http_get(&address, page)?;
                anyhow::ensure!(response.status == 200, "{response:?}");
                Ok(response)
            })
            .await;
            assert!(!response.body.is_empty(), "{page}");
        }
    }
    cluster.assert_replicas_equal().await;
}

/// Users are promised that an idle node stays below 100 MB, so the test asserts this limit instead
/// of only printing the usage.
#[tokio::test(flavor = "multi_thread")]
async fn idle_nodes_stay_below_100_mb_resident() {
    let mut cluster = Cluster::start().await;
    for id in cluster.ids() {
        let pid = cluster.node(id).pid();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .unwrap();
        let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        println!("node {id}: {kib} KiB resident");
        assert!(kib < 100_000, "node {id} takes {kib} KiB");
    }
    cluster.assert_replicas_equal().await;
}

/// Even while a region has no leader, a lookup must name one of its peers as the leader. Otherwise
/// the Python client would cache the region as leaderless until the client is restarted.
#[tokio::test(flavor = "multi_thread")]
async fn lookup_of_a_leaderless_region_returns_a_live_peer_as_leader() {
    // With this long election timeout, the region stays without a leader after the kill below.
    let options = ClusterOptions::default().stable();
    let mut cluster = Cluster::start_with(options.with("STRATA_RAFT_ELECTION_TICKS", 1000)).await;
    let client = cluster.client().await;
    let scheduler = client.admin().status().await.unwrap().scheduler_store_id;
    let (dead, follower) = (scheduler % 3 + 1, (scheduler + 1) % 3 + 1);
    let region = cluster.region_of(&client, b"key").await.region;
    let admin = client.admin();
    admin.transfer_leader(region.id, dead).await.unwrap();
    cluster.kill(dead);
    eventually("a region without a leader", || async {
        let found = client.scheduler().region(b"key").await?;
        anyhow::ensure!(found.leader.is_none(), "{found:?}");
        Ok(())
    })
    .await;

    for node in [scheduler, follower] {
        let url = format!("http://{}", cluster.address(node));
        let pd = PdClient::connect(url).await.unwrap();
        let by_key = GetRegionRequest {
            region_key: "key".into(),
            ..Default::default()
        };
        let by_id = GetRegionByIdRequest {
            region_id: region.id,
            ..Default::default()
        };
        let responses = eventually("both lookups", || async {
            let by_key = pd.clone().get_region(by_key.clone()).await?;
            let by_id = pd.clone().get_region_by_id(by_id.clone()).await?;
            anyhow::Ok([by_key, by_id])
        });
        for response in responses.await {
            let leader = response.into_inner().leader;
            assert_eq!(leader.map(|peer| peer.store_id), Some(node));
        }
    }
}
