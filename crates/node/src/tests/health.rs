//! Tests of the health service and of graceful shutdown.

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
    change.expect("the stream stays open").status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_reports_serving_until_it_stops() {
    let served = TestNode::start().await;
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
        "the watch must not delay the shutdown"
    );
    served.serving.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_unknown_health_service() {
    let served = TestNode::start().await;
    let mut client = HealthClient::new(served.channel().await);
    let refusal = client.check(of("etcdserverpb.KV")).await.unwrap_err();
    assert_eq!(refusal.code(), Code::NotFound);
    // The health protocol specifies that watching an unknown service is not an error, because the
    // service may be registered later.
    let changes = client.watch(of("etcdserverpb.KV")).await.unwrap();
    let mut changes = changes.into_inner();
    assert_eq!(next(&mut changes).await, ServingStatus::ServiceUnknown);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_does_not_serve_before_it_is_admitted() {
    let ids = [1, 2, 3];
    let (listener, address) = port().await;
    // Nothing listens at the other stores' addresses.
    let nowhere = |id| (id, format!("127.0.0.{id}:1"));
    let addresses = BTreeMap::from([(1, address), nowhere(2), nowhere(3)]);
    let dir = new_dir(&ids, 1, 11);
    let served = TestNode::start_store(1, listener, addresses, dir).await;
    wait_for_page(&served, "/healthz", "[2, 3]").await;
    let mut client = HealthClient::new(served.channel().await);
    let response = client.check(of("")).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::NotServing);
    // The node knows no leader, but must still respond to `GetMembers` before the deadline.
    let mut pd = PdClient::new(served.channel().await);
    let mut request = tonic::Request::new(GetMembersRequest::default());
    // The node sends its response only 100 ms before the caller's deadline, so a slow machine could
    // miss the deadline. Set a deadline only in soak runs, where timing is reliable. The tests in
    // the `deadline` module cover the 100 ms margin.
    if is_soak() {
        request.set_timeout(Duration::from_secs(2));
    }
    let members = pd.get_members(request).await.unwrap().into_inner();
    assert_eq!((members.leader, members.members.len()), (None, 3));
    served.stop().await;
}

/// Waits until some node leads a region, and returns that node's index.
async fn leads_one(nodes: &[TestNode]) -> usize {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let leads = |node: &TestNode| led(node) > 0;
        if let Some(place) = nodes.iter().position(leads) {
            return place;
        }
        assert!(Instant::now() < deadline, "no leader within 60 s");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the number of regions that the node leads.
fn led(node: &TestNode) -> usize {
    let regions = node.store.local_regions();
    regions.iter().filter(|region| region.leads()).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_transfers_all_its_leaders() {
    let nodes = TestNode::start_three().await;
    let node = &nodes[leads_one(&nodes).await];
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    // Repeat, because on a stalled machine the node may win another election in the meantime.
    while led(node) > 0 {
        node.control.leave(Duration::from_secs(60)).await;
        assert!(tokio::time::Instant::now() < end, "it still leads");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[test]
fn diagnosis_and_summaries_do_not_wait_for_an_evaluation() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let served = Arc::new(runtime.block_on(TestNode::start()));
    let evaluating = served.overview.state();
    let (sender, receiver) = std::sync::mpsc::channel();
    let node = served.clone();
    let requests = runtime.spawn(async move {
        node.overview.on_summary(Default::default());
        node.get_page("/").await;
        sender.send(node.get_page("/why").await).unwrap();
    });
    let why = receiver.recv_timeout(Duration::from_secs(60));
    drop(evaluating);
    runtime.block_on(requests).unwrap();
    runtime.block_on(Arc::into_inner(served).unwrap().stop());
    assert!(why.unwrap().contains("verdicts"));
}
