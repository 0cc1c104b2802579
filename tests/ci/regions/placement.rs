//! Region placement at the request of an operator or a client.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::{Value, json};
use strata_proto::kvrpcpb::SplitRegionRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{
    ErrorType, GetOperatorRequest, ScatterRegionRequest, SplitAndScatterRegionsRequest,
};
use strata_tests::{Cluster, DEADLINE, Load, LoadOptions, eventually, eventually_sync};

use strata_tests::steps::direct::{place, store};
use strata_tests::steps::membership::{one_node, run, wait_for, wait_repaired};

fn keys(count: usize) -> Vec<Bytes> {
    (0..count).map(|n| format!("key{n:05}").into()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_moved_added_and_removed_by_command() {
    let mut cluster = Cluster::start_stable().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    run(&cluster, "operator pause").expect(0);
    cluster.join().await;
    wait_for(&cluster, "store show 4", |store| store["health"] == "up").await;
    for (command, stores) in [
        ("move-peer 2 --from 1 --to 4", json!([2, 3, 4])),
        ("move-peer 2 --from 1 --to 4", json!([2, 3, 4])),
        ("add-peer 2 --to 1", json!([1, 2, 3, 4])),
        ("remove-peer 2 --from 2", json!([1, 3, 4])),
    ] {
        let finished = run(&cluster, &format!("region {command} --format json")).expect(0);
        let printed: Value = serde_json::from_str(&finished.stdout).unwrap();
        assert_eq!(printed["stores"], stores, "{command}");
        load.wait_for(50).await;
    }
    for (command, reason) in [
        ("remove-peer 2 --from 1", "too few replicas"),
        ("add-peer 2 --to 9", "store 9 does not exist"),
        ("add-peer 99 --to 2", "region 99 does not exist"),
    ] {
        let refused = run(&cluster, &format!("region {command}")).expect(3);
        assert!(refused.stderr.contains(reason), "{refused:?}");
    }
    eventually_sync("the pause on the page of the new node", || {
        let page = cluster.page(4, "/")?.body;
        anyhow::ensure!(page.contains("Paused: "), "{page}");
        Ok(())
    })
    .await;
    load.stop().await.assert_all(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_split_succeeds_only_if_every_key_is_valid() {
    let cluster = Cluster::start_with(one_node().stable()).await;
    wait_repaired(&cluster).await;
    let place = place(&cluster, &cluster.client().await, b"key").await;
    let mut store = store(&cluster, 1).await;
    // All calls use the region's initial epoch, and any split would change the epoch. The success
    // of the last call therefore proves that the earlier calls split nothing.
    let mut split = async |split_keys| {
        let mut request = tonic::Request::new(SplitRegionRequest {
            context: Some(place.context.clone()),
            split_keys,
            is_raw_kv: true,
            ..Default::default()
        });
        request.set_timeout(DEADLINE);
        store.split_region(request).await.unwrap().into_inner()
    };
    let with = |key: &'static str| [keys(40), vec![key.into()]].concat();
    for (keys, reason) in [
        (keys(0), "no split key"),
        (keys(10_001), "limit"),
        (with("key00015"), "duplicated"),
        (with("z"), "not inside"),
    ] {
        let error = split(keys).await.region_error.unwrap();
        assert!(error.message.contains(reason), "{error:?}");
    }
    let response = split(keys(40)).await;
    assert_eq!(response.region_error, None);
    let starts = response.regions[1..].iter().map(|region| &region.start_key);
    assert!(starts.eq(&keys(40)), "{response:?}");
    assert_eq!(response.regions[40].id, place.context.region_id);
}

#[tokio::test(flavor = "multi_thread")]
async fn split_and_scatter_returns_new_regions_and_spreads_leaders() {
    let mut cluster = Cluster::start_stable().await;
    wait_repaired(&cluster).await;
    for id in cluster.ids() {
        cluster.wait_caught_up(id).await;
    }
    let client = cluster.client().await;
    let follower = client.admin().status().await.unwrap().scheduler_store_id % 3 + 1;
    let mut pd = PdClient::connect(format!("http://{}", cluster.address(follower)))
        .await
        .unwrap();
    let request = SplitAndScatterRegionsRequest {
        header: None,
        split_keys: keys(60),
        retry_limit: 100,
    };
    let response = pd
        .split_and_scatter_regions(request.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (
            response.split_finished_percentage,
            response.scatter_finished_percentage
        ),
        (100, 100)
    );
    let ids = response.regions_id;
    assert_eq!(ids.len(), 60);
    for (&region_id, key) in ids.iter().zip(keys(60)) {
        let found = client.scheduler().region_by_id(region_id).await.unwrap();
        assert_eq!(found.region.end_key, key);
        eventually("the end of the operator", async || {
            let request = GetOperatorRequest {
                header: None,
                region_id,
            };
            let response = pd.clone().get_operator(request).await?.into_inner();
            if response.header.unwrap().error.is_none() {
                assert_eq!(response.desc, "scatter-region");
                anyhow::bail!("it is running");
            }
            Ok(())
        })
        .await;
    }
    // Repeat the scatter until every store leads one of the new regions. One call may not be
    // enough, because a store gets no leaders while its disk is slow. Balancing is off, so only
    // scattering moves leaders.
    eventually("leaders on all stores", async || {
        let regions = client.scheduler().all_regions().await?;
        let new = regions.iter().filter(|info| ids.contains(&info.region.id));
        let stores = BTreeSet::from_iter(new.filter_map(|info| Some(info.leader?.store_id)));
        if stores.len() < 3 {
            pd.clone()
                .split_and_scatter_regions(request.clone())
                .await?;
            anyhow::bail!("only on {stores:?}");
        }
        Ok(())
    })
    .await;
    let scatter = async |regions_id| {
        let request = ScatterRegionRequest {
            regions_id,
            ..Default::default()
        };
        pd.clone().scatter_region(request).await
    };
    let unknown = eventually("a response", || scatter(vec![999]))
        .await
        .into_inner();
    assert_eq!(
        unknown.header.unwrap().error.unwrap().r#type(),
        ErrorType::RegionNotFound
    );
    let repeated = pd
        .split_and_scatter_regions(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (repeated.split_finished_percentage, repeated.regions_id),
        (100, vec![])
    );
}
