//! Tests of PD's safe point calls, and of the etcd calls that Go clients make.

use strata_proto::etcdserverpb::cluster_client::ClusterClient;
use strata_proto::etcdserverpb::kv_client::KvClient;
use strata_proto::etcdserverpb::{MemberListRequest, RangeRequest};

use super::*;

const HOUR: u64 = 3_600_000 << 18;

/// Starts a node with a GC life time of one minute. With this setting, the node reports GC progress
/// five times a second. Versions that are younger than a minute are collected only if a client
/// requests their collection.
async fn start() -> (TestNode, PdClient<Channel>) {
    let mut config = long_timeouts();
    config.gc.life_time = Duration::from_secs(60);
    let served = TestNode::start_with(config).await;
    let pd = PdClient::new(served.channel().await);
    (served, pd)
}

async fn request(pd: &mut PdClient<Channel>, safe_point: u64) -> UpdateGcSafePointResponse {
    let request = UpdateGcSafePointRequest {
        safe_point,
        ..Default::default()
    };
    until(async || pd.update_gc_safe_point(request.clone()).await)
        .await
        .into_inner()
}

async fn hold(
    pd: &mut PdClient<Channel>,
    id: &'static str,
    safe_point: u64,
    ttl: i64,
) -> UpdateServiceGcSafePointResponse {
    let request = UpdateServiceGcSafePointRequest {
        service_id: id.into(),
        safe_point,
        ttl,
        ..Default::default()
    };
    until(async || pd.update_service_gc_safe_point(request.clone()).await)
        .await
        .into_inner()
}

/// Waits until a GC round has completed with a safe point of at least `point`, and returns the GC
/// state.
async fn collected_to(pd: &mut PdClient<Channel>, point: u64) -> GcState {
    until(async || {
        let response = pd.get_gc_state(GetGcStateRequest::default()).await;
        match response
            .ok()
            .and_then(|response| response.into_inner().gc_state)
        {
            Some(state) if state.gc_safe_point >= point => Ok(state),
            other => Err(other),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gc_advances_to_the_highest_requested_safe_point() {
    let (served, mut pd) = start().await;
    let (earlier, later) = (timestamp(&served).await, timestamp(&served).await);
    assert_eq!(request(&mut pd, later).await.new_safe_point, later);
    assert_eq!(request(&mut pd, earlier).await.new_safe_point, later);
    let read = pd.get_gc_safe_point(GetGcSafePointRequest::default()).await;
    assert_eq!(read.unwrap().into_inner().safe_point, later);
    let target = timestamp(&served).await;
    let advance = AdvanceSafePointRequest {
        target,
        ..Default::default()
    };
    let advanced = pd
        .advance_txn_safe_point(advance)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (advanced.old_safe_point, advanced.new_safe_point),
        (later, target)
    );
    collected_to(&mut pd, target).await;
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_safe_point_blocks_gc_and_is_named_as_the_blocker() {
    let (served, mut pd) = start().await;
    let (held, target) = (timestamp(&served).await, timestamp(&served).await);
    let service = UpdateServiceGcSafePointRequest {
        service_id: "backup".into(),
        ttl: 3600,
        safe_point: held,
        ..Default::default()
    };
    pd.update_service_gc_safe_point(service).await.unwrap();
    let advance = || AdvanceSafePointRequest {
        target,
        ..Default::default()
    };
    let txn = pd.advance_txn_safe_point(advance()).await.unwrap();
    let gc = pd.advance_gc_safe_point(advance()).await.unwrap();
    for advanced in [txn.into_inner(), gc.into_inner()] {
        assert_eq!(advanced.new_safe_point, held);
        assert!(advanced.old_safe_point <= held, "{advanced:?}");
        assert!(
            advanced.blocker_description.contains("backup"),
            "{advanced:?}"
        );
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_future_safe_point_and_nameless_service_are_refused() {
    let (served, mut pd) = start().await;
    let now = timestamp(&served).await;
    for point in [now + HOUR, u64::MAX] {
        let error = request(&mut pd, point).await.header.unwrap().error.unwrap();
        assert!(error.message.contains("in the future"), "{error:?}");
    }
    assert_eq!(
        request(&mut pd, 1).await.new_safe_point,
        1,
        "a refused point is not recorded"
    );
    let error = hold(&mut pd, "", now, 60)
        .await
        .header
        .unwrap()
        .error
        .unwrap();
    assert!(error.message.contains("service ID"), "{error:?}");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_safe_point_holds_back_gc_until_removed() {
    let (served, mut pd) = start().await;
    let (held, wanted) = (timestamp(&served).await, timestamp(&served).await);
    assert!(hold(&mut pd, "backup", held, 3600).await.min_safe_point <= held);
    assert_eq!(request(&mut pd, wanted).await.new_safe_point, wanted);
    let state = collected_to(&mut pd, held).await;
    assert_eq!((state.txn_safe_point, state.gc_safe_point), (held, held));
    // This service requests a safe point that GC has already passed. The caller can detect that,
    // because the returned minimum is higher than the requested value.
    assert_eq!(
        hold(&mut pd, "late", held - 1, 3600).await.min_safe_point,
        held
    );
    let barriers = collected_to(&mut pd, held).await.gc_barriers;
    let barriers = barriers
        .iter()
        .map(|barrier| (barrier.barrier_id.as_str(), barrier.barrier_ts));
    assert_eq!(Vec::from_iter(barriers), [("backup", held)]);
    hold(&mut pd, "backup", held, 0).await;
    assert_eq!(collected_to(&mut pd, wanted).await.gc_barriers, []);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_calls_return_the_members_and_the_safe_point() {
    let (served, mut pd) = start().await;
    let channel = served.channel().await;
    let members = ClusterClient::new(channel.clone())
        .member_list(MemberListRequest {})
        .await;
    let members = members.unwrap().into_inner().members;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    assert_eq!(
        Vec::from_iter(urls),
        [&format!("http://{}", served.address)]
    );
    let point = timestamp(&served).await;
    hold(&mut pd, "keeps the point still", point, 3600).await;
    request(&mut pd, point).await;
    collected_to(&mut pd, point).await;
    let saved = vec![Bytes::from(point.to_string())];
    for (key, expected) in [
        ("/tidb/store/gcworker/saved_safe_point", saved.clone()),
        (
            "/keyspaces/tidb/0/tidb/store/gcworker/saved_safe_point",
            saved,
        ),
        ("/client/url-mapping/zone/127.0.0.1", Vec::new()),
        ("/tiflash/table/sync", Vec::new()),
        ("/tidb/server/minstartts", Vec::new()),
    ] {
        let range = KvClient::new(channel.clone())
            .range(RangeRequest { key: key.into() })
            .await;
        let range = range.unwrap().into_inner();
        assert_eq!(range.count, expected.len() as i64, "{key}");
        assert_eq!(
            Vec::from_iter(range.kvs.into_iter().map(|pair| pair.value)),
            expected,
            "{key}"
        );
    }
    served.stop().await;
}
