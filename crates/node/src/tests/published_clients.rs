//! Tests of behaviour that published clients rely on: request forwarding, compression, and the
//! exact text of certain errors.

use strata_proto::metapb::Peer;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Request};

use super::*;

/// Wraps `message` in a request with one metadata header.
fn with<T>(message: T, name: &'static str, value: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.parse().unwrap());
    request
}

fn get(context: &Context) -> RawGetRequest {
    RawGetRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(b"k"),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_forwarded_to_the_store_that_the_client_names() {
    const FORWARDED: &str = "tikv-forwarded-host";
    let nodes = TestNode::start_three().await;
    let mut pd = PdClient::new(nodes[0].channel().await);
    let context = context(&mut pd, b"k").await;
    let leader = context.peer.unwrap().store_id as usize - 1;
    let target = &nodes[leader].address;
    let other = &nodes[(leader + 1) % 3];
    let mut tikv = TikvClient::new(other.channel().await);
    let refused = tikv.raw_get(get(&context)).await.unwrap().into_inner();
    assert!(refused.region_error.unwrap().store_not_match.is_some());
    let request = with(get(&context), FORWARDED, target);
    let response = tikv.raw_get(request).await.unwrap().into_inner();
    // The read may fail because the leader has changed. However, it must not fail with
    // `StoreNotMatch`, which would mean that it was not forwarded to the named store.
    let error = response.region_error.unwrap_or_default();
    assert!(error.store_not_match.is_none(), "{error:?}");
    let request = with(get(&context), FORWARDED, "127.0.0.1:1");
    let refusal = tikv.raw_get(request).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    assert!(refusal.message().contains(FORWARDED), "{refusal}");
    for node in nodes {
        node.stop().await;
    }
}

/// Returns the first response of a timestamp stream.
async fn timestamp(
    node: &TestNode,
    permit: Option<&str>,
) -> Result<Option<TsoResponse>, tonic::Status> {
    let one = TsoRequest {
        count: 1,
        ..Default::default()
    };
    let mut request = Request::new(tokio_stream::iter([one]));
    if let Some(host) = permit {
        let headers = request.metadata_mut();
        headers.insert("pd-forwarded-host", host.parse().unwrap());
    }
    let mut pd = PdClient::new(node.channel().await);
    pd.tso(request).await?.into_inner().message().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamp_requests_are_forwarded_if_the_client_allows_it() {
    let nodes = TestNode::start_three().await;
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut refused = 0;
    // The scheduler's leader may change at any time. With the forwarding header, every node must
    // eventually return a timestamp. Without the header, a node may refuse the request, but its
    // error must say that it is not the leader.
    for node in &nodes {
        // The node never contacts the address in the header. Only the presence of the header
        // matters.
        while !matches!(
            timestamp(node, Some("http://127.0.0.1:1")).await,
            Ok(Some(_))
        ) {
            assert!(Instant::now() < deadline, "no timestamp within 60 s");
        }
        if let Err(refusal) = timestamp(node, None).await {
            let text = refusal.message();
            assert!(text.contains("is not leader"), "{text}");
            refused += 1;
        }
    }
    assert!(refused > 0, "at most one of three leads");
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_members_names_the_same_leader_on_every_node() {
    let nodes = TestNode::start_three().await;
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let mut named = Vec::new();
        for node in &nodes {
            let mut pd = PdClient::new(node.channel().await);
            let mut request = Request::new(GetMembersRequest::default());
            request.set_timeout(Duration::from_secs(60));
            let members = pd.get_members(request).await.unwrap().into_inner();
            named.push(members.leader.map(|leader| leader.member_id));
        }
        if named[0].is_some() && named.iter().all(|leader| *leader == named[0]) {
            break;
        }
        assert!(Instant::now() < deadline, "{named:?} after 60 s");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_compressed_only_for_compressed_requests() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let mut pd = PdClient::new(channel.clone())
        .send_compressed(Gzip)
        .accept_compressed(Gzip);
    let members = pd.get_members(GetMembersRequest::default()).await.unwrap();
    assert_eq!(members.into_inner().members.len(), 1);
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let value = Bytes::from(vec![b'v'; 100_000]);
    let put = RawPutRequest {
        context: Some(context.clone()),
        key: Bytes::from_static(b"k"),
        value: value.clone(),
        ..Default::default()
    };
    let accepts = TikvClient::new(channel.clone()).accept_compressed(Gzip);
    let mut compresses = accepts.clone().send_compressed(Gzip);
    let written = compresses.raw_put(put).await.unwrap().into_inner();
    assert_eq!(written, RawPutResponse::default());
    // Clients advertise support for compressed responses even when they do not want compression.
    // The node therefore compresses a response only if the request was compressed.
    for (mut client, kind) in [(accepts, None), (compresses, Some("gzip"))] {
        let response = client.raw_get(get(&context)).await.unwrap();
        let encoding = response.metadata().get("grpc-encoding");
        assert_eq!(encoding.map(|kind| kind.to_str().unwrap()), kind);
        assert_eq!(response.into_inner().value, value);
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_request_with_the_id_of_another_cluster_is_refused() {
    let served = TestNode::start().await;
    let mut pd = PdClient::new(served.channel().await);
    let header = Some(RequestHeader {
        cluster_id: served.cluster_id ^ 1,
        ..Default::default()
    });
    let store = GetStoreRequest {
        header: header.clone(),
        store_id: 1,
    };
    let members = GetMembersRequest { header };
    let refusals = [
        pd.get_store(store).await.unwrap_err(),
        pd.get_members(members).await.unwrap_err(),
    ];
    for refusal in refusals {
        assert_eq!(refusal.code(), Code::FailedPrecondition);
        let text = refusal.message();
        assert!(text.contains("mismatch cluster id"), "{text}");
    }
    served.stop().await;
}

/// Decompression stops at the size limit, so the rest of the message is never held in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_message_that_decompresses_beyond_the_limit_is_refused() {
    let served = TestNode::start().await;
    let mut tikv = TikvClient::new(served.channel().await).send_compressed(Gzip);
    let limit = Config::default().server.max_message_size.bytes();
    let put = RawPutRequest {
        context: Some(Context {
            peer: Some(Peer::default()),
            ..Default::default()
        }),
        value: Bytes::from(vec![0; limit + 1]),
        ..Default::default()
    };
    let refusal = tikv.raw_put(put).await.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    served.stop().await;
}
