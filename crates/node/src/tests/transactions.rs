//! Tests of transactional calls over a real socket: which replicas serve them, and how the API v1
//! mode is decided.

use strata_proto::metapb::Peer;
use strata_proto::stratapb::{SetApiV1Request, Version1Use};

use super::*;

/// A key whose plain and encoded forms are in the same region.
const KEY: Bytes = Bytes::from_static(b"k");

/// Builds a prewrite that locks [`KEY`] for a put.
pub(super) fn prewrite(context: &Context, start_version: u64) -> PrewriteRequest {
    PrewriteRequest {
        context: Some(context.clone()),
        mutations: vec![Mutation {
            key: KEY,
            value: "v".into(),
            ..Default::default()
        }],
        primary_lock: KEY,
        start_version,
        lock_ttl: 3_600_000,
        ..Default::default()
    }
}

/// Builds a read of [`KEY`].
pub(super) fn get(context: &Context, version: u64) -> GetRequest {
    GetRequest {
        context: Some(context.clone()),
        key: KEY,
        version,
        ..Default::default()
    }
}

/// Requests an API v1 mode, and returns the node's error message if it refuses.
pub(super) async fn set_api_v1(served: &TestNode, api_v1: Version1Use) -> Option<String> {
    let mut tools = StrataClient::new(served.channel().await);
    until(async || {
        match tools
            .set_api_v1(SetApiV1Request {
                api_v1: api_v1.into(),
            })
            .await
        {
            Ok(_) => Ok(None),
            Err(status) if status.code() == tonic::Code::InvalidArgument => {
                Ok(Some(status.message().to_owned()))
            }
            Err(status) => Err(status),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_reads_are_rejected_as_not_ready() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = Context {
        stale_read: true,
        ..context(&mut PdClient::new(channel.clone()), b"k").await
    };
    let mut tikv = TikvClient::new(channel);
    let response = tikv
        .kv_get(get(&context, timestamp(&served).await))
        .await
        .unwrap()
        .into_inner();
    assert!(response.region_error.unwrap().data_is_not_ready.is_some());
    let safe = tikv.get_store_safe_ts(StoreSafeTsRequest {}).await.unwrap();
    assert_eq!(safe.into_inner().safe_ts, 0);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_read_at_a_follower_is_redirected_to_the_leader() {
    let nodes = TestNode::start_three().await;
    let mut pd = PdClient::new(nodes[0].channel().await);
    // Retry, because the leader may change at any time. The test fails only if a follower serves
    // the read.
    until(async || {
        let led = context(&mut pd, b"k").await;
        let follower = &nodes[led.peer.unwrap().store_id as usize % nodes.len()];
        let state = || follower.store.region_state(led.region_id).unwrap();
        let before = state();
        let is_own = |peer: &Peer| peer.store_id == follower.cluster.store_id;
        let peer = before.region.peers.iter().copied().find(is_own);
        let context = Context {
            peer,
            replica_read: true,
            ..led.clone()
        };
        let response = TikvClient::new(follower.channel().await)
            .kv_get(get(&context, u64::MAX))
            .await;
        let response = response.map_err(|status| status.to_string())?.into_inner();
        let has_followed = before.leader == led.peer && state().term == before.term;
        assert!(
            response.region_error.is_some() || !has_followed,
            "{response:?}"
        );
        match response
            .region_error
            .as_ref()
            .and_then(|error| error.not_leader.as_ref())
        {
            Some(hint) if hint.leader == led.peer => Ok(()),
            _ => Err(format!("{response:?}")),
        }
    })
    .await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_transactions_are_permanently_refused_in_raw_api_v1_mode() {
    let served = TestNode::start().await;
    assert!(
        set_api_v1(&served, Version1Use::Undecided)
            .await
            .unwrap()
            .contains("raw or transactional")
    );
    for _ in 0..2 {
        assert_eq!(set_api_v1(&served, Version1Use::Raw).await, None);
    }
    assert!(
        set_api_v1(&served, Version1Use::Transactional)
            .await
            .unwrap()
            .contains("already raw")
    );
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let request = prewrite(&context, timestamp(&served).await);
    let response = TikvClient::new(channel)
        .kv_prewrite(request)
        .await
        .unwrap()
        .into_inner();
    assert!(
        response.errors[0].abort.contains("use API v2"),
        "{response:?}"
    );
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_invalid_prewrite_is_aborted_and_locks_nothing() {
    let served = TestNode::start().await;
    assert_eq!(set_api_v1(&served, Version1Use::Transactional).await, None);
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let (mut tikv, now) = (TikvClient::new(channel), timestamp(&served).await);
    type Change = fn(&mut PrewriteRequest);
    let cases: [(Change, &str); 5] = [
        (|request| request.start_version *= 2, "in the future"),
        (
            |request| request.primary_lock.clear(),
            "primary_lock is empty",
        ),
        (
            |request| request.mutations.push(request.mutations[0].clone()),
            "several mutations",
        ),
        (
            |request| request.mutations[0].key = vec![b'k'; 9000].into(),
            "9000",
        ),
        (
            |request| {
                request
                    .context
                    .as_mut()
                    .unwrap()
                    .set_api_version(ApiVersion::V2)
            },
            "not an API v2",
        ),
    ];
    for (change, expected) in cases {
        let mut request = prewrite(&context, now);
        change(&mut request);
        let errors = until(async || {
            let response = tikv
                .kv_prewrite(request.clone())
                .await
                .unwrap()
                .into_inner();
            response.region_error.map_or(Ok(response.errors), Err)
        });
        let errors = errors.await;
        assert!(
            errors.len() == 1 && errors[0].abort.contains(expected),
            "{expected}: {errors:?}"
        );
    }
    let response = tikv
        .kv_get(get(&context, u64::MAX))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        response,
        GetResponse {
            not_found: true,
            ..Default::default()
        }
    );
    served.stop().await;
}
