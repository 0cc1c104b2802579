//! Raw scans of a client that ignores their region errors, as Python's `tikv-client` does. The soak
//! runs the real client.

use bytes::Bytes;
use strata_proto::kvrpcpb::{Context, RawScanRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::{Cluster, eventually};
use tonic::codec::CompressionEncoding;
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread")]
async fn scan_with_a_stale_route_is_whole_or_fails() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    let admin = client.admin();
    let keys = ["a", "b", "c", "d", "e", "f"].map(Bytes::from);
    client
        .batch_put(keys.clone().map(|key| (key, "v".into())).into(), 0)
        .await
        .unwrap();
    // Returns the left and the right part.
    let split = async |id, key: &'static str| {
        let keys = [key.into()];
        let parts = eventually("a split", || admin.split_region(id, &keys)).await;
        <[_; 2]>::try_from(parts).unwrap()
    };
    let [stale, _] = split(cluster.region_of(&client, b"e").await.region.id, "e").await;
    let [left, _] = split(stale.id, "c").await;
    for (region, store) in [(left.id, 2), (stale.id, 3)] {
        eventually("a transfer", || admin.transfer_leader(region, store)).await;
    }

    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(1))).unwrap();
    let python = TikvClient::new(
        endpoint
            .user_agent("tonic/0.10.2")
            .unwrap()
            .connect()
            .await
            .unwrap(),
    );
    let rust = python.clone().accept_compressed(CompressionEncoding::Gzip);
    let scan = async |store: &TikvClient<_>, region_id, limit| {
        let request = RawScanRequest {
            context: Some(Context {
                region_id,
                region_epoch: stale.region_epoch,
                ..Context::default()
            }),
            start_key: "b".into(),
            limit,
            ..RawScanRequest::default()
        };
        let response = store.clone().raw_scan(request).await?.into_inner();
        assert!(response.region_error.is_some(), "{response:?}");
        Ok::<_, tonic::Status>(Vec::from_iter(
            response.kvs.into_iter().map(|pair| pair.key),
        ))
    };
    // The client continues at `e`, where its region ended, so later rows would be duplicates.
    assert_eq!(
        eventually("a scan", || scan(&python, stale.id, 100)).await,
        keys[1..4]
    );
    assert_eq!(
        eventually("a scan", || scan(&python, stale.id, 2)).await,
        keys[1..3]
    );
    assert!(scan(&rust, stale.id, 100).await.unwrap().is_empty());

    admin.merge_region(left.id, |_| {}).await.unwrap();
    eventually("a failure", async || {
        match scan(&python, left.id, 100).await {
            Err(status) if status.message().contains("create a new client") => Ok(()),
            other => Err(other),
        }
    })
    .await;
    assert!(scan(&rust, left.id, 100).await.unwrap().is_empty());
}
