//! What a node says of its own health, and how it stops.

use tonic::{Code, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::*;

fn of(service: &str) -> HealthCheckRequest {
    HealthCheckRequest {
        service: service.to_owned(),
    }
}

async fn next(changes: &mut Streaming<HealthCheckResponse>) -> ServingStatus {
    let change = changes.message().await.unwrap();
    change.expect("the stream goes on").status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_says_that_it_serves_until_it_stops() {
    let served = Served::start().await;
    let mut client = HealthClient::new(served.channel().await);
    for service in ["", "tikvpb.Tikv", "pdpb.PD"] {
        let response = client.check(of(service)).await.unwrap().into_inner();
        assert_eq!(response.status(), ServingStatus::Serving, "{service}");
    }
    let mut changes = client.watch(of("")).await.unwrap().into_inner();
    assert_eq!(next(&mut changes).await, ServingStatus::Serving);
    served.stop.send(()).unwrap();
    assert_eq!(next(&mut changes).await, ServingStatus::NotServing);
    assert_eq!(
        changes.message().await.unwrap(),
        None,
        "it holds up no stop"
    );
    served.serving.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_unknown_health_service() {
    let served = Served::start().await;
    let mut client = HealthClient::new(served.channel().await);
    let refusal = client.check(of("etcdserverpb.KV")).await.unwrap_err();
    assert_eq!(refusal.code(), Code::NotFound);
    // The protocol has no error for a watcher, who may come before the service.
    let changes = client.watch(of("etcdserverpb.KV")).await.unwrap();
    let mut changes = changes.into_inner();
    assert_eq!(next(&mut changes).await, ServingStatus::ServiceUnknown);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_takes_no_part_yet_does_not_serve() {
    let ids = [1, 2, 3];
    let (listener, address) = port().await;
    // Nobody listens at the others.
    let nowhere = "127.0.0.1:1".to_owned();
    let addresses = BTreeMap::from([(1, address), (2, nowhere.clone()), (3, nowhere)]);
    let dir = new_dir(&ids, 1, 11);
    let served = Served::start_store(1, listener, addresses, dir).await;
    page_holds(&served, "/healthz", "[2, 3]").await;
    let mut client = HealthClient::new(served.channel().await);
    let response = client.check(of("")).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::NotServing);
    // It knows no leader and names none, also not itself, in time for the caller.
    let mut pd = PdClient::new(served.channel().await);
    let mut request = tonic::Request::new(GetMembersRequest::default());
    // The answer comes only 100 ms before the caller's deadline; `deadline` tests that margin.
    if is_soak() {
        request.set_timeout(Duration::from_secs(2));
    }
    let members = pd.get_members(request).await.unwrap().into_inner();
    assert_eq!((members.leader, members.members.len()), (None, 3));
    served.stop().await;
}

/// Waits until a store leads a region, and returns its place.
async fn leads_one(nodes: &[Served]) -> usize {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let leads = |node: &Served| led(node) > 0;
        if let Some(place) = nodes.iter().position(leads) {
            return place;
        }
        assert!(Instant::now() < deadline, "no leader within 60 s");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Regions that a store leads.
fn led(node: &Served) -> usize {
    let own = node.cluster.store_id;
    let regions = node.store.regions().into_iter();
    regions
        .filter(|region| region.leader.is_some_and(|leader| leader.store_id == own))
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_hands_over_all_that_it_leads() {
    let nodes = Served::start_three().await;
    let node = &nodes[leads_one(&nodes).await];
    let logger = Logger::root(slog::Discard, slog::o!());
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    // An election may bring it a region meanwhile, on a machine that stands still.
    while led(node) > 0 {
        transfer_leaders(&node.cluster, &node.store, &[].into(), end, &logger).await;
        assert!(tokio::time::Instant::now() < end, "it still leads");
    }
    for node in nodes {
        node.stop().await;
    }
}
