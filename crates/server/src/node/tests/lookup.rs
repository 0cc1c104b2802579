//! The newer lookups of published clients: many regions at once, keyspaces, and pages for tools.

use strata_proto::keyspacepb::LoadKeyspaceRequest;
use strata_proto::keyspacepb::keyspace_client::KeyspaceClient;
use strata_proto::pdpb;
use tonic::Code;

use super::*;

const KEY: &[u8] = b"k";

fn keys(count: usize) -> QueryRegionRequest {
    QueryRegionRequest {
        keys: vec![Bytes::from_static(KEY); count],
        ..Default::default()
    }
}

/// The answers to requests of one stream.
async fn query(
    node: &Served,
    requests: Vec<QueryRegionRequest>,
) -> Result<Vec<QueryRegionResponse>, tonic::Status> {
    let mut pd = PdClient::new(node.channel().await);
    let stream = tokio_stream::iter(requests);
    let mut responses = pd.query_region(stream).await?.into_inner();
    let mut all = Vec::new();
    while let Some(response) = responses.message().await? {
        all.push(response);
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_are_found_by_keys_ids_and_right_neighbours() {
    let served = Served::start().await;
    let mut pd = PdClient::new(served.channel().await);
    let context = context(&mut pd, KEY).await;
    let request = QueryRegionRequest {
        keys: vec![Bytes::from_static(KEY), Bytes::new()],
        prev_keys: vec![Bytes::new(), Bytes::from_static(KEY)],
        ids: vec![context.region_id, 1, 999],
        ..Default::default()
    };
    let thousands = keys(20_000);
    let responses = query(&served, vec![request, thousands]).await.unwrap();
    let [first, second] = &responses[..] else {
        panic!("{} answers to two requests", responses.len());
    };
    let [of_key, first_region] = first.key_id_map[..] else {
        panic!("{:?} for two keys", first.key_id_map);
    };
    assert_eq!(of_key, context.region_id);
    assert_eq!(
        first.prev_key_id_map[0], 0,
        "nothing lies left of the first region"
    );
    let found = &first.regions_by_id[&of_key];
    assert_eq!(found.leader, context.peer);
    assert!(first.regions_by_id.contains_key(&first_region));
    assert!(
        !first.regions_by_id.contains_key(&1),
        "the scheduler's own region"
    );
    assert!(!first.regions_by_id.contains_key(&999));
    assert_eq!(second.key_id_map, vec![of_key; 20_000]);
    assert_eq!(second.regions_by_id.len(), 1);
    let refusal = query(&served, vec![keys(100_001)]).await.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_answers_look_ups_of_many_regions() {
    let nodes = Served::start_three().await;
    let mut pd = PdClient::new(nodes[0].channel().await);
    let context = context(&mut pd, KEY).await;
    for node in &nodes {
        // The scheduler's leader may change meanwhile, which ends a stream.
        let deadline = Instant::now() + Duration::from_secs(60);
        let responses = loop {
            match query(node, vec![keys(40), keys(1)]).await {
                Ok(responses) => break responses,
                Err(status) => assert!(Instant::now() < deadline, "{status}"),
            }
        };
        let ids: Vec<_> = responses
            .iter()
            .map(|response| &response.key_id_map)
            .collect();
        assert_eq!(
            ids,
            [&vec![context.region_id; 40], &vec![context.region_id]]
        );
        let scan = BatchScanRegionsRequest {
            ranges: vec![pdpb::KeyRange::default(), pdpb::KeyRange::default()],
            contain_all_key_range: true,
            ..Default::default()
        };
        let mut pd = PdClient::new(node.channel().await);
        let found = loop {
            match pd.batch_scan_regions(scan.clone()).await {
                Ok(found) => break found.into_inner(),
                Err(status) => assert!(Instant::now() < deadline, "{status}"),
            }
        };
        assert_eq!(found.header.unwrap().error, None);
        assert_eq!(found.regions.len(), 6, "each once");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_look_ups_for_another_cluster_or_keyspace() {
    let served = Served::start().await;
    let foreign = Some(RequestHeader {
        cluster_id: served.cluster_id + 1,
        ..Default::default()
    });
    let mut asked = keys(1);
    asked.header = foreign.clone();
    let refusal = query(&served, vec![asked]).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert!(
        refusal.message().contains("mismatch cluster id"),
        "{refusal}"
    );
    let mut keyspaces = KeyspaceClient::new(served.channel().await);
    let load = |name: &str| LoadKeyspaceRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    let default = keyspaces.load_keyspace(load("DEFAULT")).await.unwrap();
    let default = default.into_inner();
    assert_eq!(default.header.unwrap().error, None);
    assert_eq!(default.keyspace.unwrap().id, 0);
    for name in ["", "default", "mine"] {
        let response = keyspaces.load_keyspace(load(name)).await.unwrap();
        let response = response.into_inner();
        let error = response
            .header
            .unwrap()
            .error
            .expect("no keyspace, no error");
        assert_eq!(error.r#type(), ErrorType::EntryNotFound, "{name:?}");
        assert_eq!(response.keyspace, None);
    }
    let request = LoadKeyspaceRequest {
        header: foreign,
        name: "DEFAULT".to_owned(),
    };
    let refusal = keyspaces.load_keyspace(request).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tools_made_for_tikv_find_their_pages() {
    let served = Served::start().await;
    let mut pd = PdClient::new(served.channel().await);
    context(&mut pd, KEY).await;
    page_holds(&served, "/pd/api/v1/version", r#""version":"v8"#).await;
    page_holds(&served, "/pd/api/v1/health", r#""health":true"#).await;
    page_holds(&served, "/pd/api/v1/config", r#""max-replicas":1"#).await;
    page_holds(&served, "/config", r#""api-version":1"#).await;
    // Clients of API v2 look at the version of each store.
    page_holds(&served, "/pd/api/v1/stores", r#""version":"8"#).await;
    page_holds(&served, "/status", env!("CARGO_PKG_VERSION")).await;
    served.stop().await;
}
