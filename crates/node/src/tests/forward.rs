//! Tests of call forwarding when the scheduler's leader returns incorrect responses.
//!
//! The node is store 4 of four, so it has no peer of region 1. The other stores are mock servers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use strata_mutator::Mutator;
use strata_proto::metapb::{Peer, Region, Store};
use strata_proto::pdpb::pd_server::{Pd, PdServer};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use super::*;

/// A call that takes this long is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);
const KNOWN: u64 = 77;

/// Decides whether a mock server fails a call, and with which status.
type Lie = Arc<dyn Fn() -> Option<Status> + Send + Sync>;

/// A mock PD server that returns mutated responses. If `lie` returns an error, the server returns
/// that error instead.
#[derive(Clone)]
struct Liar {
    lie: Lie,
    mutator: Arc<Mutex<Mutator>>,
}

impl Liar {
    fn response<T: prost::Message + Default>(&self, honest: T) -> Result<Response<T>, Status> {
        if let Some(refusal) = (self.lie)() {
            return Err(refusal);
        }
        let mut mutator = self.mutator.lock();
        let changed = mutator.message(&honest.encode_to_vec());
        Ok(Response::new(T::decode(&changed[..]).unwrap_or(honest)))
    }
}

#[tonic::async_trait]
impl Pd for Liar {
    async fn get_members(
        &self,
        _: Request<GetMembersRequest>,
    ) -> Result<Response<GetMembersResponse>, Status> {
        self.response(GetMembersResponse::default())
    }
    async fn alloc_id(
        &self,
        _: Request<AllocIdRequest>,
    ) -> Result<Response<AllocIdResponse>, Status> {
        self.response(AllocIdResponse::default())
    }
    async fn get_store(
        &self,
        _: Request<GetStoreRequest>,
    ) -> Result<Response<GetStoreResponse>, Status> {
        let store = Store {
            id: KNOWN,
            ..Store::default()
        };
        self.response(GetStoreResponse {
            store: Some(store),
            ..GetStoreResponse::default()
        })
    }
    async fn get_all_stores(
        &self,
        _: Request<GetAllStoresRequest>,
    ) -> Result<Response<GetAllStoresResponse>, Status> {
        self.response(GetAllStoresResponse::default())
    }
    async fn get_region(
        &self,
        _: Request<GetRegionRequest>,
    ) -> Result<Response<GetRegionResponse>, Status> {
        let region = Region {
            id: KNOWN,
            peers: vec![Peer::default()],
            ..Region::default()
        };
        self.response(GetRegionResponse {
            region: Some(region),
            ..GetRegionResponse::default()
        })
    }
    async fn get_prev_region(
        &self,
        request: Request<GetRegionRequest>,
    ) -> Result<Response<GetRegionResponse>, Status> {
        self.get_region(request).await
    }
    async fn get_region_by_id(
        &self,
        _: Request<GetRegionByIdRequest>,
    ) -> Result<Response<GetRegionResponse>, Status> {
        self.response(GetRegionResponse::default())
    }
    async fn scan_regions(
        &self,
        _: Request<ScanRegionsRequest>,
    ) -> Result<Response<ScanRegionsResponse>, Status> {
        self.response(ScanRegionsResponse::default())
    }
    async fn batch_scan_regions(
        &self,
        _: Request<BatchScanRegionsRequest>,
    ) -> Result<Response<BatchScanRegionsResponse>, Status> {
        self.response(BatchScanRegionsResponse::default())
    }
    async fn split_regions(
        &self,
        _: Request<SplitRegionsRequest>,
    ) -> Result<Response<SplitRegionsResponse>, Status> {
        self.response(SplitRegionsResponse::default())
    }
    async fn get_cluster_info(
        &self,
        _: Request<GetClusterInfoRequest>,
    ) -> Result<Response<GetClusterInfoResponse>, Status> {
        self.response(GetClusterInfoResponse::default())
    }
}

/// Starts store 4, with a mock server in place of each other store.
async fn node_among(lie: Lie) -> (TestNode, Vec<JoinHandle<()>>) {
    node_among_each([lie.clone(), lie.clone(), lie]).await
}

async fn node_among_each(lies: [Lie; 3]) -> (TestNode, Vec<JoinHandle<()>>) {
    let mutator = Arc::new(Mutex::new(Mutator::new(1)));
    let (mut addresses, mut liars) = (BTreeMap::new(), Vec::new());
    for (id, lie) in (1..).zip(lies) {
        let mutator = mutator.clone();
        let liar = Liar { lie, mutator };
        let (listener, address) = port().await;
        addresses.insert(id, address);
        let server = tonic::transport::Server::builder().add_service(PdServer::new(liar));
        liars.push(tokio::spawn(async move {
            let _ = server
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await;
        }));
    }
    let (listener, address) = port().await;
    addresses.insert(4, address);
    let dir = new_dir(&[1, 2, 3, 4], 4, 14);
    let has_peer = |region: &Region| region.peers.iter().any(|peer| peer.store_id == 4);
    assert!(
        !dir.layout
            .iter()
            .any(|region| region.id == 1 && has_peer(region))
    );
    let node =
        TestNode::start_configured(4, listener, addresses.clone(), dir, long_timeouts()).await;
    // The mocks make no handshakes, and a node calls only the stores that it has met.
    for id in 1..=3 {
        let mut hello = node.cluster.hello(4, 0);
        (hello.store_id, hello.address) = (id, addresses[&id].clone());
        let cluster = node.cluster.clone();
        let reply = tokio::task::spawn_blocking(move || cluster.on_hello(&hello, &[], 0));
        assert_eq!(reply.await.unwrap().refusal, "");
    }
    (node, liars)
}

/// Returns a "not the leader" error with `leader` as its hint.
fn not_leader(leader: &str) -> Status {
    let mut status = Status::unavailable("not the leader");
    let leader = MetadataValue::try_from(leader).unwrap();
    status.metadata_mut().insert("strata-leader", leader);
    status
}

async fn look_up(served: &TestNode) -> Result<Option<Store>, Code> {
    let mut pd = PdClient::new(served.channel().await);
    let request = GetStoreRequest {
        store_id: KNOWN,
        ..GetStoreRequest::default()
    };
    let response = tokio::time::timeout(TIMEOUT, pd.get_store(request)).await;
    match response.expect("a response in time") {
        Ok(response) => Ok(response.into_inner().store),
        Err(status) => Err(status.code()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_recovers_from_invalid_leader_hints() {
    for wrong in ["999", "4", "0", "none", "18446744073709551616"] {
        let left = Arc::new(AtomicU64::new(2));
        let count = left.clone();
        let lie: Lie = Arc::new(move || {
            let before = count.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            });
            before.is_ok().then(|| not_leader(wrong))
        });
        let (served, liars) = node_among(lie).await;
        // The first call may fail because of the invalid hints, but later calls must succeed.
        let _ = look_up(&served).await;
        let found = look_up(&served).await;
        assert!(found.is_ok(), "{wrong}: {found:?}");
        served.stop().await;
        liars.into_iter().for_each(|liar| liar.abort());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_call_fails_with_the_error_message_from_the_leader() {
    const REASON: &str = "the scheduler is starting; try again";
    // The leader returns `REASON` only for the first attempt of each call. The node then tries the
    // followers. The followers' errors must not replace `REASON` in the node's response.
    let reasons_left = Arc::new(AtomicU64::new(0));
    let left = reasons_left.clone();
    let leader: Lie = Arc::new(move || match left.swap(0, Ordering::Relaxed) {
        0 => Some(Status::internal("the connection broke")),
        _ => Some(Status::unavailable(REASON)),
    });
    let follower: Lie = Arc::new(|| Some(not_leader("1")));
    let (served, liars) = node_among_each([leader, follower.clone(), follower]).await;
    let mut pd = PdClient::new(served.channel().await);
    // Repeat, because on a stalled machine a call may time out before any store has responded.
    let refused = async {
        loop {
            reasons_left.store(1, Ordering::Relaxed);
            let mut request = tonic::Request::new(GetStoreRequest::default());
            request.set_timeout(Duration::from_millis(500));
            if pd.get_store(request).await.unwrap_err().message() == REASON {
                return;
            }
        }
    };
    let refused = tokio::time::timeout(TIMEOUT, refused).await;
    refused.expect("a refusal with the leader's reason");
    served.stop().await;
    liars.into_iter().for_each(|liar| liar.abort());
}

/// Each call succeeds or fails in time, whatever the leader returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzz_responses_to_forwarded_calls() {
    let draws = Arc::new(Mutex::new(Mutator::new(7)));
    let lie: Lie = Arc::new(move || {
        let mut mutator = draws.lock();
        match mutator.number() % 4 {
            0 => Some(not_leader(&mutator.number().to_string())),
            1 => {
                let code = Code::from_i32((1 + mutator.number() % 16) as i32);
                Some(Status::new(code, mutator.text(&["a\nb", "no"])))
            }
            _ => None,
        }
    });
    let (served, liars) = node_among(lie).await;
    let mut pd = PdClient::new(served.channel().await);
    let mut passed = 0;
    for _ in 0..60 {
        let key = Bytes::from_static(b"k");
        let request = GetRegionRequest {
            region_key: key,
            ..GetRegionRequest::default()
        };
        let calls = async {
            let _ = pd.scan_regions(ScanRegionsRequest::default()).await;
            let members = pd.get_members(GetMembersRequest::default()).await;
            members.expect("every node knows the members");
            pd.get_region(request).await.is_ok()
        };
        let ended = tokio::time::timeout(TIMEOUT, calls).await;
        passed += u64::from(ended.expect("responses in time"));
    }
    assert!(passed > 20, "{passed} of 60 were forwarded");
    served.stop().await;
    liars.into_iter().for_each(|liar| liar.abort());
}
