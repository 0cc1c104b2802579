//! Tests of access control for forwarded calls, open streams and the transport between stores.

use prost::Message;
use strata_net::{ReadHalf, WriteHalf, dial};
use strata_proto::stratapb::{StoreHello, StoreReply};
use strata_proto::tikvpb::batch_commands_request::request::Cmd;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as Reply;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::*;
use strata_server::internal::{FrameReader, PREFACE, put_frame};

/// Returns a put request that names no region. If the request passes the access check, the store
/// responds with `RegionNotFound`.
fn put(key: &'static str) -> RawPutRequest {
    RawPutRequest {
        key: key.into(),
        value: "v".into(),
        ..Default::default()
    }
}

fn is_denied(response: &RawPutResponse) -> bool {
    let error = response.region_error.as_ref().unwrap();
    assert!(error.region_not_found.is_some() || error.raft_entry_too_large.is_some());
    error.message.starts_with(PERMISSION_DENIED) && response.error == error.message
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_call_is_checked_against_the_rights_of_its_original_caller() {
    let cluster = Secured::start_enabled(3).await;
    for (user, key, denied) in [
        ("app", "a/", false),
        ("app", "b/", true),
        ("admin", "b/", false),
    ] {
        let mut request = Request::new(put(key));
        let target = cluster.nodes[1].address.parse().unwrap();
        request.metadata_mut().insert("tikv-forwarded-host", target);
        let mut tikv = TikvClient::new(cluster.channel(user, 1).await);
        let response = tikv.raw_put(request).await.unwrap().into_inner();
        assert_eq!(is_denied(&response), denied, "{user} {key}");
    }
    let mut node = TikvClient::new(cluster.channel("node", 2).await);
    for target in &cluster.nodes[1..] {
        for (user, denied) in [("app", false), ("reader", true)] {
            let mut request = Request::new(put("a/"));
            let headers = request.metadata_mut();
            headers.insert("tikv-forwarded-host", target.address.parse().unwrap());
            headers.insert("strata-caller", user.parse().unwrap());
            let response = node.raw_put(request).await.unwrap().into_inner();
            assert_eq!(is_denied(&response), denied, "a node acts for {user}");
        }
    }
    let mut request = Request::new(put("a/"));
    let target = cluster.nodes[0].address.parse().unwrap();
    request.metadata_mut().insert("tikv-forwarded-host", target);
    let mut stranger = TikvClient::new(cluster.channel("stranger", 2).await);
    let refusal = stranger.raw_put(request).await.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied);
    let (first, security) = (&cluster.nodes[0].address, cluster.security("admin"));
    let metrics = strata_net::http_get(first, "/metrics", TIMEOUT, Some(&security));
    let (_, page) = metrics.await.unwrap();
    assert!(
        page.contains("strata_access_refusals_total 0\n"),
        "store 1 has only forwarded"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_changes_apply_to_streams_that_are_already_open() {
    let cluster = Secured::start(1).await;
    cluster.add_users().await;
    let mut batch = Batch::open(cluster.channel("app", 1).await).await;
    // While access control is disabled, any caller can open a stream with a forged header that
    // names an administrator as the original caller.
    let channel = cluster.channel("app", 1).await;
    let mut forged = Request::new(tokio_stream::pending());
    (forged.metadata_mut()).insert("strata-caller", "admin".parse().unwrap());
    let forged = TikvClient::new(channel).batch_commands(forged).await;
    let mut forged = forged.unwrap().into_inner();
    let mut denies = async |key| {
        batch.send([(1, Cmd::RawPut(put(key)))]).await;
        match batch.responses(1).await.remove(&1) {
            Some(Some(Reply::RawPut(response))) => is_denied(&response),
            other => panic!("{other:?}"),
        }
    };
    let mut pd = PdClient::new(cluster.channel("app", 1).await);
    let request = TsoRequest {
        count: 1,
        ..Default::default()
    };
    let mut timestamps = until(async || {
        let requests = tokio_stream::iter([request.clone()]).chain(tokio_stream::pending());
        let mut stream = pd.tso(requests).await?.into_inner();
        stream.message().await.map(|_| stream)
    })
    .await;
    assert!(!denies("b/").await);

    cluster.change(Change::Enable(true)).await;
    assert!(denies("b/").await && !denies("a/").await);
    assert!(timeout(TIMEOUT, forged.message()).await.unwrap().is_err());

    cluster
        .change(Change::Revoke(prefix_grant("app", "a/")))
        .await;
    assert!(denies("a/").await);
    assert!(
        timestamps.message().now_or_never().is_none(),
        "a client keeps its stream"
    );
    cluster.change(Change::RemoveUser("app".to_owned())).await;
    assert!(
        timeout(TIMEOUT, timestamps.message())
            .await
            .unwrap()
            .is_err()
    );
    cluster.change(Change::Enable(false)).await;
    assert!(!denies("b/").await);
    drop(batch);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_fails_if_its_user_is_removed_before_the_body_is_sent() {
    let cluster = Secured::start_enabled(1).await;
    cluster.change(add_user("leaving", Role::Admin)).await;
    let channel = cluster.channel("leaving", 1).await;
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let path = "/stratapb.Strata/ChangeAccess".parse().unwrap();
    let held = grpc.streaming(Request::new(tokio_stream::pending::<Bytes>()), path, Raw);
    let mut held = std::pin::pin!(held);
    assert!(held.as_mut().now_or_never().is_none());
    // The node reads the headers of a connection's calls in order. So once this later call returns,
    // the node has also started the `held` call.
    let later = call(
        &channel,
        "/pdpb.PD/GetClusterInfo",
        Request::new(Vec::new()),
    );
    later.await.unwrap();
    cluster
        .change(Change::RemoveUser("leaving".to_owned()))
        .await;
    assert!(timeout(TIMEOUT, held).await.unwrap().is_err());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_change_reaches_the_stores_even_if_its_call_is_cancelled() {
    use strata_raftstore::{RegionResponse, RequestBody, RequestHeader, SYSTEM_REGION_ID};
    let cluster = Secured::start(1).await;
    cluster.change(add_user("first", Role::Client)).await;
    let node = &cluster.nodes[0];
    let request = calls::ChangeAccess(ChangeAccessRequest {
        caller: "node".to_owned(),
        caller_names: None,
        change: Some(add_user("second", Role::Client)),
    });
    let mut change = Box::pin(node.control.call(request, Origin::Direct, TIMEOUT).fuse());
    // Stop polling the call as soon as its write has committed. Detect the commit by reading region
    // 1 directly, so that the scheduler's leader does not learn of the commit.
    until(async || {
        let read = strata_raftstore::Request {
            header: RequestHeader {
                region_id: SYSTEM_REGION_ID,
                deadline: node.store.now() + TIMEOUT,
                ..RequestHeader::default()
            },
            body: RequestBody::SystemRead,
        };
        let read = strata_server::internal::call(&node.store, read).await;
        if let Ok(RegionResponse::System(view)) = read
            && strata_scheduler::read_access(&*view).unwrap().version == 2
        {
            return Ok(());
        }
        Err(change.as_mut().now_or_never())
    })
    .await;
    drop(change);
    let has_changed = |cluster: &Cluster| cluster.access_version() == 2;
    let changed = timeout(TIMEOUT, node.cluster.wait_until(has_changed));
    changed.await.unwrap();
    cluster.stop().await;
}

/// Opens a stream of Raft messages to store 1, with store 2's handshake. Returns the refusal, which
/// is empty on success, and both halves of the stream.
async fn handshake(cluster: &Secured, user: &str) -> (String, FrameReader<ReadHalf>, WriteHalf) {
    let hello = StoreHello {
        // This test sends no pings, so use a long keepalive to keep the stream from being closed as
        // idle.
        keepalive_ms: 600_000,
        ..cluster.nodes[1].cluster.hello(1, 0)
    };
    let security = cluster.security(user);
    let socket = dial(&cluster.nodes[0].address, TIMEOUT, Some(&security));
    let (from, mut to) = socket.await.unwrap().into_split();
    let (mut bytes, mut frames) = (PREFACE.to_vec(), FrameReader::new(from));
    put_frame(&mut bytes, &hello);
    to.write_all(&bytes).await.unwrap();
    to.flush().await.unwrap();
    let reply = StoreReply::decode(frames.next(1 << 20).await.unwrap()).unwrap();
    (reply.refusal, frames, to)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_node_may_send_raft_messages() {
    let cluster = Secured::start(3).await;
    cluster.add_users().await;
    let (refusal, mut early, _open) = handshake(&cluster, "admin").await;
    assert_eq!(refusal, "");
    cluster.change(Change::Enable(true)).await;
    let closed = async { while early.next(1 << 20).await.is_ok() {} };
    timeout(TIMEOUT, closed).await.unwrap();
    for user in ["stranger", "app", "admin"] {
        let (refusal, ..) = handshake(&cluster, user).await;
        assert!(refusal.starts_with(PERMISSION_DENIED), "{user}: {refusal}");
    }
    assert_eq!(handshake(&cluster, "node").await.0, "");
    cluster.stop().await;
}
