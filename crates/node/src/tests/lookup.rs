//! Tests of the newer lookups that published clients use: batched region queries, keyspaces, and
//! HTTP endpoints for tools.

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

/// Sends the requests on one stream, and returns the responses.
async fn query(
    node: &TestNode,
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
async fn query_region_finds_regions_by_key_previous_key_and_id() {
    let served = TestNode::start().await;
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
        panic!("{} responses to two requests", responses.len());
    };
    let [of_key, first_region] = first.key_id_map[..] else {
        panic!("{:?} for two keys", first.key_id_map);
    };
    assert_eq!(of_key, context.region_id);
    assert_eq!(first.prev_key_id_map[0], 0, "no region precedes the first");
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
async fn every_node_serves_batched_region_lookups() {
    let nodes = TestNode::start_three().await;
    let mut pd = PdClient::new(nodes[0].channel().await);
    let context = context(&mut pd, KEY).await;
    for node in &nodes {
        // Retry, because a change of the scheduler's leader ends the stream.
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
        assert_eq!(found.regions.len(), 6, "each region appears once");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_lookups_for_another_cluster_or_keyspace_fail() {
    let served = TestNode::start().await;
    let foreign = Some(RequestHeader {
        cluster_id: served.cluster_id + 1,
        ..Default::default()
    });
    let mut foreign_query = keys(1);
    foreign_query.header = foreign.clone();
    let refusal = query(&served, vec![foreign_query]).await.unwrap_err();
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
        let response = until(async || keyspaces.load_keyspace(load(name)).await).await;
        let response = response.into_inner();
        let error = response
            .header
            .unwrap()
            .error
            .expect("a missing keyspace is an error");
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
async fn http_endpoints_for_tikv_tools_are_served() {
    let served = TestNode::start().await;
    let mut pd = PdClient::new(served.channel().await);
    context(&mut pd, KEY).await;
    wait_for_page(&served, "/pd/api/v1/version", r#""version":"v8"#).await;
    wait_for_page(&served, "/pd/api/v1/health", r#""health":true"#).await;
    wait_for_page(&served, "/pd/api/v1/config", r#""max-replicas":1"#).await;
    wait_for_page(&served, "/config", r#""api-version":1"#).await;
    // API v2 clients check the version of each store.
    wait_for_page(&served, "/pd/api/v1/stores", r#""version":"8"#).await;
    wait_for_page(&served, "/status", env!("CARGO_PKG_VERSION")).await;
    served.stop().await;
}

/// A stream can stay open for longer than its leader leads, so the leadership must be confirmed
/// after each request arrives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_confirmed_for_every_request_of_a_stream() {
    let served = TestNode::start().await;
    served.control.wait_for_other_term(None).await;
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    let mut pd = PdClient::new(served.channel().await);
    let stream = tokio_stream::wrappers::ReceiverStream::new(stream);
    let mut responses = pd.tso(stream).await.unwrap().into_inner();
    let metrics = served.store.metrics();
    let reads = || metrics.reads_confirmed.get() + metrics.reads_index.get();
    // Repeat the check, because background tasks also increase the read counters. Such a task could
    // make one check pass by accident, but could not make all of them pass.
    for _ in 0..50 {
        let before = reads();
        let request = TsoRequest {
            count: 1,
            ..TsoRequest::default()
        };
        requests.send(request).await.unwrap();
        responses.message().await.unwrap().unwrap();
        assert!(reads() > before, "a timestamp without a read of region 1");
    }
    drop(requests);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_of_an_earlier_term_grants_no_timestamps() {
    let nodes = TestNode::start_three().await;
    let leading = |node: &TestNode| Some((node.cluster.store_id, node.control.leading()?));
    let is_later =
        |id: u64, term| leading(&nodes[id as usize - 1]).is_some_and(|(_, now)| now.term > term);
    let reelected = async {
        let (id, earlier) = loop {
            match nodes.iter().find_map(leading) {
                Some(found) => break found,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        // Transfer the leadership of region 1 to another store and back.
        while !is_later(id, earlier.term) {
            for (node, leader) in nodes
                .iter()
                .filter_map(|node| Some((node, leading(node)?.1)))
            {
                let to_store_id = match node.cluster.store_id == id {
                    true if leader.term > earlier.term => continue,
                    true => id % 3 + 1,
                    false => id,
                };
                let header = strata_raftstore::RequestHeader {
                    region_id: 1,
                    deadline: node.store.now() + Duration::from_secs(5),
                    ..Default::default()
                };
                let body = strata_raftstore::RequestBody::TransferLeader { to_store_id };
                let request = strata_raftstore::Request { header, body };
                let _ = strata_server::internal::call(&node.store, request).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        earlier
    };
    let earlier = tokio::time::timeout(Duration::from_secs(60), reelected).await;
    let (earlier, mut round) = (earlier.expect("a second term"), Default::default());
    let granted = earlier.timestamps(&mut round, 1).await;
    assert_eq!(granted, Err(strata_scheduler::OracleError::NotLeading));
    for node in nodes {
        node.stop().await;
    }
}
