//! Tests that a node starts, admits its peers, and serves each kind of call.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_serves_raw_calls_over_a_socket() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let mut pd = PdClient::new(channel.clone());
    let mut tikv = TikvClient::new(channel);
    let context = context(&mut pd, b"k").await;
    let put = RawPutRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"v"),
        ..Default::default()
    };
    let response = tikv.raw_put(put.clone()).await.unwrap().into_inner();
    assert_eq!(response, RawPutResponse::default());
    let get = RawGetRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(b"k"),
        ..Default::default()
    };
    let response = tikv.raw_get(get).await.unwrap().into_inner();
    assert_eq!(
        (&response.value[..], response.not_found),
        (&b"v"[..], false)
    );
    let swap = RawCompareAndSwapRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(b"k"),
        previous_value: Bytes::from_static(b"other"),
        ..Default::default()
    };
    let response = tikv.raw_compare_and_swap(swap).await.unwrap().into_inner();
    assert_eq!(
        (response.succeed, &response.previous_value[..]),
        (false, &b"v"[..])
    );
    // Errors are returned in the fields that clients check.
    let mut wrong = put.clone();
    wrong.cf = "lock".to_owned();
    let response = tikv.raw_put(wrong).await.unwrap().into_inner();
    assert!(response.region_error.is_none() && response.error.contains("lock"));
    let mut wrong = put;
    wrong.context.as_mut().unwrap().region_id = 1;
    let response = tikv.raw_put(wrong).await.unwrap().into_inner();
    assert!(response.region_error.unwrap().region_not_found.is_some());
    let scan = RawScanRequest {
        context: Some(context),
        start_key: Bytes::from_static(b"z"),
        end_key: Bytes::from_static(b"a"),
        limit: 10,
        ..Default::default()
    };
    let response = tikv.raw_scan(scan).await.unwrap().into_inner();
    assert_eq!(response, RawScanResponse::default());
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_executes_each_session_write_exactly_once() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let mut pd = PdClient::new(channel.clone());
    let mut tikv = TikvClient::new(channel.clone());
    let mut clerk = ClerkClient::new(channel);
    let context = context(&mut pd, b"k").await;
    let opening = OpenSessionRequest {
        context: Some(context.clone()),
        ..Default::default()
    };
    let opened = clerk.open_session(opening.clone()).await.unwrap();
    let opened = opened.into_inner();
    assert!(opened.region_error.is_none() && opened.error.is_empty());
    assert_eq!(opened.session_id.len(), 20);
    let mut request = ExecuteRequest {
        context: Some(context.clone()),
        command: Some(DataCommand {
            session: Some(SessionOperation {
                session_id: opened.session_id,
                sequence: 1,
                ..SessionOperation::default()
            }),
            body: Some(Body::Append(AppendCommand {
                key: Bytes::from_static(b"k"),
                value: Bytes::from_static(b"v"),
                ..Default::default()
            })),
        }),
    };
    // A retry gets the same response and is not executed again.
    for _ in 0..2 {
        let response = clerk.execute(request.clone()).await.unwrap().into_inner();
        let executed = SessionAnswer {
            outcome: Some(session_answer::Outcome::Executed(Executed {})),
        };
        assert_eq!(
            response.outcome,
            Some(execute_response::Outcome::Answer(executed))
        );
    }
    let get = RawGetRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(b"k"),
        ..Default::default()
    };
    let response = tikv.raw_get(get).await.unwrap().into_inner();
    assert_eq!(&response.value[..], b"v");
    // Each error includes the details that a client needs to recover from it.
    let session = |request: &mut ExecuteRequest, change: &dyn Fn(&mut SessionOperation)| {
        let command = request.command.as_mut().unwrap();
        change(command.session.as_mut().unwrap());
    };
    session(&mut request, &|session| session.sequence = 7);
    let response = clerk.execute(request.clone()).await.unwrap().into_inner();
    let mismatch = SequenceMismatch {
        sequence: 7,
        last_sequence: 1,
    };
    assert_eq!(
        response.outcome,
        Some(execute_response::Outcome::SequenceMismatch(mismatch))
    );
    session(&mut request, &|session| {
        session.session_id = vec![9; 20].into();
    });
    let response = clerk.execute(request.clone()).await.unwrap().into_inner();
    assert_eq!(
        response.outcome,
        Some(execute_response::Outcome::SessionExpired(SessionExpired {}))
    );
    session(&mut request, &|session| session.session_id = Bytes::new());
    let response = clerk.execute(request.clone()).await.unwrap().into_inner();
    assert!(response.error.contains("20"), "{response:?}");
    request.command.as_mut().unwrap().session = None;
    let response = clerk.execute(request.clone()).await.unwrap().into_inner();
    assert!(response.error.contains("session"), "{response:?}");
    request.context.as_mut().unwrap().region_id = 1;
    request.command.as_mut().unwrap().session = Some(SessionOperation {
        session_id: vec![9; 20].into(),
        sequence: 1,
        ..SessionOperation::default()
    });
    let response = clerk.execute(request).await.unwrap().into_inner();
    assert!(response.region_error.unwrap().region_not_found.is_some());
    let mut elsewhere = opening;
    elsewhere.context.as_mut().unwrap().region_id = 4711;
    let response = clerk.open_session(elsewhere).await.unwrap().into_inner();
    assert!(response.region_error.unwrap().region_not_found.is_some());
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_serves_the_scheduler_calls() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let mut pd = PdClient::new(channel.clone());
    context(&mut pd, b"k").await;
    let members = pd.get_members(GetMembersRequest::default()).await.unwrap();
    let members = members.into_inner();
    assert_eq!(members.header.unwrap().cluster_id, served.cluster_id);
    assert_eq!(members.leader.as_ref(), members.members.first());
    let scan = pd
        .scan_regions(ScanRegionsRequest::default())
        .await
        .unwrap();
    let scan = scan.into_inner();
    assert_eq!(scan.regions.len(), 6);
    assert!(scan.regions.iter().all(|found| found.leader.is_some()));
    let by_id = |region_id| GetRegionByIdRequest {
        region_id,
        ..Default::default()
    };
    let hidden = pd.get_region_by_id(by_id(1)).await.unwrap().into_inner();
    assert_eq!((hidden.region, hidden.leader), (None, None));
    let ids: Vec<_> = [1, 3]
        .map(|count| AllocIdRequest {
            count,
            ..Default::default()
        })
        .into();
    let mut last = 0;
    for request in ids {
        let response = pd.alloc_id(request).await.unwrap().into_inner();
        assert!(response.id > last && response.id >= 1_000_000);
        last = response.id;
    }
    let store = |store_id| GetStoreRequest {
        store_id,
        ..Default::default()
    };
    let known = pd.get_store(store(1)).await.unwrap().into_inner();
    assert_eq!(known.store.unwrap().address, served.address);
    let unknown = pd.get_store(store(9)).await.unwrap().into_inner();
    assert!(unknown.header.unwrap().error.is_some());
    let requests = [1, 64, 5].map(|count| TsoRequest {
        count,
        ..Default::default()
    });
    let stream = tokio_stream::iter(requests);
    let mut responses = pd.tso(stream).await.unwrap().into_inner();
    let mut last = (0, 0);
    for count in [1, 64, 5] {
        let response = responses.message().await.unwrap().unwrap();
        let timestamp = response.timestamp.unwrap();
        assert_eq!(response.count, count);
        assert!((timestamp.physical, timestamp.logical - i64::from(count)) >= last);
        last = (timestamp.physical, timestamp.logical);
    }
    assert!(responses.message().await.unwrap().is_none());
    let mut tools = StrataClient::new(channel);
    let status = tools.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.stores.len(), status.scheduler_store_id), (1, 1));
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_serves_http_after_a_client_sends_garbage() {
    let served = TestNode::start().await;
    // Send bytes that are not HTTP at all.
    let mut garbage = TcpStream::connect(&served.address).await.unwrap();
    garbage.write_all(&[0xff; 64]).await.unwrap();
    let mut response = Vec::new();
    let _ = garbage.read_to_end(&mut response).await;
    let mut pd = PdClient::new(served.channel().await);
    context(&mut pd, b"k").await;
    for (path, holds) in [
        ("/healthz", "ok"),
        ("/status", "\"store_id\":1"),
        ("/metrics", "strata_store_applied_entries_total"),
        ("/debug/regions/2", "\"region_id\":2"),
        ("/debug/regions/77", "404"),
        ("/pd/api/v1/regions", "\"count\":6"),
        ("/pd/api/v1/stores", "\"count\":1"),
        ("/pd/api/v1/members", "client_urls"),
        ("/no/such/page", "404"),
    ] {
        let page = served.get_page(path).await;
        assert!(page.contains(holds), "{path}: {page}");
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connection_does_not_delay_a_shutdown() {
    let mut config = Config::default();
    config.server.shutdown_time = Duration::from_secs(60);
    let served = TestNode::start_with(config).await;
    let _silent = TcpStream::connect(&served.address).await.unwrap();
    // The node accepts connections in order, so it now has the silent one.
    served.get_page("/healthz").await;
    let stopped = tokio::time::timeout(Duration::from_secs(40), served.stop()).await;
    stopped.expect("the node stops before the connection times out");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_admit_each_other_and_refuse_a_wiped_node() {
    let ids = [1, 2, 3];
    let mut ports = Vec::new();
    for _ in ids {
        ports.push(port().await);
    }
    let addresses: BTreeMap<u64, String> = ids
        .into_iter()
        .zip(ports.iter().map(|(_, address)| address.clone()))
        .collect();
    let mut listeners: Vec<_> = ports.into_iter().map(|(listener, _)| listener).collect();
    // Keep this listener open while store 3 restarts, so that no other process takes its port.
    let reserved = listeners.pop().unwrap().into_std().unwrap();
    let third = TcpListener::from_std(reserved.try_clone().unwrap()).unwrap();
    let mut nodes = Vec::new();
    for (id, listener) in (1..).zip(listeners) {
        let dir = new_dir(&ids, id, id + 10);
        nodes.push(TestNode::start_store(id, listener, addresses.clone(), dir).await);
    }
    // Two of the three stores form a quorum, but a new cluster does not serve until all of its
    // stores have started.
    wait_for_page(&nodes[0], "/healthz", "[3]").await;
    let dir = new_dir(&ids, 3, 13);
    nodes.push(TestNode::start_store(3, third, addresses.clone(), dir).await);
    for node in &nodes {
        wait_for_page(node, "/healthz", "ok").await;
    }
    // Every node serves lookups, regardless of which node is the leader. A put that is sent to the
    // region's leader succeeds.
    for node in &nodes {
        let mut pd = PdClient::new(node.channel().await);
        let deadline = Instant::now() + Duration::from_secs(60);
        let response = loop {
            let context = context(&mut pd, b"k").await;
            let leader = context.peer.unwrap().store_id as usize;
            let mut tikv = TikvClient::new(nodes[leader - 1].channel().await);
            let put = RawPutRequest {
                context: Some(context),
                key: Bytes::from_static(b"k"),
                value: Bytes::from_static(b"v"),
                ..Default::default()
            };
            let response = tikv.raw_put(put).await.map(tonic::Response::into_inner);
            match response {
                Ok(response) if response.region_error.is_none() => break response,
                // Retry until the deadline, because the leader may change between the lookup and
                // the put.
                failed => assert!(Instant::now() < deadline, "{failed:?}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert_eq!(response, RawPutResponse::default());
    }
    // Store 3 restarts with an empty data directory, and therefore a new incarnation.
    nodes.pop().unwrap().stop().await;
    let third = TcpListener::from_std(reserved).unwrap();
    let wiped = new_dir(&ids, 3, 99);
    nodes.push(TestNode::start_store(3, third, addresses.clone(), wiped).await);
    let wiped_waits = "waiting for stores [1, 2]";
    wait_for_page(&nodes[2], "/healthz", wiped_waits).await;
    let mut pd = PdClient::new(nodes[0].channel().await);
    // The scheduler may still name store 3 as the region's leader until the new leader has sent a
    // report.
    let deadline = Instant::now() + Duration::from_secs(60);
    while context(&mut pd, b"k").await.peer.unwrap().store_id == 3 {
        assert!(Instant::now() < deadline, "store 3 is still the leader");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    wait_for_page(&nodes[2], "/healthz", wiped_waits).await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn port_in_use_is_reported_in_one_line() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let error = bind(&address).await.unwrap_err();
    assert!(matches!(error, NodeError::Refused(_)), "{error}");
    assert!(error.to_string().contains("in use by another process"));
    assert!(!error.to_string().contains('\n'));
}
