//! Helpers that run nodes in the test process, with in-memory engines and real sockets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use strata_proto::kvrpcpb::*;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::*;
use strata_proto::stratapb::clerk_client::ClerkClient;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::stratapb::{
    AppendCommand, DataCommand, ExecuteRequest, Executed, OpenSessionRequest, SequenceMismatch,
    SessionAnswer, SessionExpired, SessionOperation, StatusRequest, data_command::Body,
    execute_response, session_answer,
};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_raftstore::KNOWN_LEVEL;
use strata_raftstore::StoreHandle;
use strata_storage::bootstrap::ClusterSpec;
use strata_storage::snapshot::{MemFiles, SnapshotManager};
use strata_storage::{MemEngine, RaftEngineKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tonic::transport::Channel;

use super::*;

mod access;
mod batch;
mod forward;
mod fuzz;
mod fuzz_table;
mod fuzz_txn;
mod health;
mod keyspaces;
mod lookup;
mod memory;
mod metrics;
mod published_clients;
mod reset;
mod safe_points;
mod serving;
mod snapshot_fuzz;
mod stream;
mod transactions;

/// Returns the number of panics on any thread since this function was first called. Without this
/// count, a panic in a connection's task would go unnoticed, because it only closes that
/// connection.
fn panics() -> u64 {
    static PANICS: AtomicU64 = AtomicU64::new(0);
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            hook(panic);
        }));
    });
    PANICS.load(Ordering::Relaxed)
}

/// Returns whether this is a soak run. A soak run executes one test at a time, so its tests can
/// rely on timing.
fn is_soak() -> bool {
    std::env::var_os("STRATA_SOAK").is_some()
}

/// Returns settings under which a stalled thread does not break a connection.
fn stable_connections() -> Config {
    let mut config = Config::default();
    config.transport.handshake_time = Duration::from_secs(60);
    config.transport.keepalive = Duration::from_secs(60);
    config
}

/// Like [`stable_connections`], but also lets requests wait for a leader for as long as the
/// settings allow.
fn long_timeouts() -> Config {
    let mut config = stable_connections();
    config.server.park_time = Duration::from_secs(10);
    config.scheduler.forward_time = Duration::from_secs(10);
    config
}

/// A running node, with a handle for stopping it.
struct TestNode {
    address: String,
    cluster_id: u64,
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    store: StoreHandle,
    overview: Arc<Overview>,
    stop: oneshot::Sender<()>,
    serving: JoinHandle<Result<(), NodeError>>,
}

/// Binds a free port, and returns the listener and its address.
async fn port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns a freshly bootstrapped in-memory data directory for store `id` of a cluster of `stores`.
fn new_dir(stores: &[u64], id: u64, incarnation: u64) -> Opened<MemEngine> {
    let replicas = if stores.len() < 3 { 1 } else { 3 };
    let spec = ClusterSpec::new(stores, "test", 6, replicas).unwrap();
    let mut ident = spec.ident(id, incarnation);
    let engines = MemEngine::new_pair();
    let layout = spec.layout();
    strata_storage::bootstrap::write_bootstrap(&engines, &ident, &layout).unwrap();
    ident.admitted = stores.len() == 1;
    Opened {
        on_disk: Vec::new(),
        snapshots: SnapshotManager::open(MemFiles::new(), u64::MAX).unwrap(),
        records: Box::new(engines.clone()),
        engines,
        layout,
        ident,
        raft_engine: RaftEngineKind::default(),
        truncated_at: None,
    }
}

impl TestNode {
    async fn start() -> TestNode {
        TestNode::start_with(long_timeouts()).await
    }

    /// Starts a single-node cluster with these settings.
    async fn start_with(config: Config) -> TestNode {
        let (listener, address) = port().await;
        let addresses = BTreeMap::from([(1, address)]);
        let dir = new_dir(&[1], 1, 7);
        TestNode::start_configured(1, listener, addresses, dir, config).await
    }

    async fn start_store(
        id: u64,
        listener: TcpListener,
        addresses: BTreeMap<u64, String>,
        opened: Opened<MemEngine>,
    ) -> TestNode {
        TestNode::start_configured(id, listener, addresses, opened, stable_connections()).await
    }

    async fn start_configured(
        id: u64,
        listener: TcpListener,
        addresses: BTreeMap<u64, String>,
        opened: Opened<MemEngine>,
        config: Config,
    ) -> TestNode {
        let address = addresses[&id].clone();
        let options = NodeOptions {
            peers: Vec::new(),
            vouch: Vec::new(),
            id,
            addr: address.clone(),
            advertise_addr: None,
            data_dir: PathBuf::from("."),
            initial_cluster: addresses,
            join: Vec::new(),
            labels: Vec::new(),
            cluster_token: None,
            regions: None,
            replicas: None,
            config,
            config_warnings: Vec::new(),
            config_file: None,
            build: String::new(),
        };
        options.check().unwrap();
        let metrics = Arc::new(ServerMetrics::default());
        let logger = Logger::root(slog::Discard, slog::o!());
        let security = open_security(&options.config.security, &address, &logger).unwrap();
        let mut node = Node::start(&options, opened, security, metrics, logger)
            .await
            .unwrap();
        node.start_overview(&options, None, false).unwrap();
        let (control, cluster) = (
            node.backend.control.clone(),
            node.backend.control.cluster().clone(),
        );
        let store = node.store.handle();
        let overview = node.overview.clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = tokio::spawn(async move {
            let stopped = async { drop(stopped.await) };
            node.serve(&options, listener, stopped).await
        });
        TestNode {
            address,
            cluster_id: cluster.cluster_id,
            cluster,
            control,
            store,
            overview,
            stop,
            serving,
        }
    }

    /// Starts a new cluster of three stores, and waits until they have admitted each other.
    async fn start_three() -> Vec<TestNode> {
        let ids = [1, 2, 3];
        let mut ports = Vec::new();
        for _ in ids {
            ports.push(port().await);
        }
        let addresses: BTreeMap<u64, String> = ids
            .into_iter()
            .zip(ports.iter().map(|(_, address)| address.clone()))
            .collect();
        let mut nodes = Vec::new();
        for (id, (listener, _)) in (1..).zip(ports) {
            let dir = new_dir(&ids, id, id + 10);
            nodes.push(TestNode::start_store(id, listener, addresses.clone(), dir).await);
        }
        for node in &nodes {
            wait_for_page(node, "/healthz", "ok").await;
        }
        nodes
    }

    async fn channel(&self) -> Channel {
        let uri = format!("http://{}", self.address);
        Channel::from_shared(uri).unwrap().connect().await.unwrap()
    }

    async fn get_page(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.serving.await.unwrap().unwrap();
    }
}

/// Returns the context for the region that holds a raw v1 key, once the region has a leader.
async fn context(pd: &mut PdClient<Channel>, key: &'static [u8]) -> Context {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let request = GetRegionRequest {
            region_key: Bytes::from_static(key),
            ..Default::default()
        };
        if let Ok(response) = pd.get_region(request).await {
            let response = response.into_inner();
            let header = response.header.expect("every response has a header");
            assert_eq!(header.error, None);
            let region = response.region.expect("the directory covers every key");
            assert_ne!(region.id, 1);
            if let Some(leader) = response.leader {
                return Context {
                    region_id: region.id,
                    region_epoch: region.region_epoch,
                    peer: Some(leader),
                    ..Default::default()
                };
            }
        }
        assert!(Instant::now() < deadline, "no leader within 60 s");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Retries `attempt` until it succeeds. Panics after a minute, which indicates a hang.
async fn until<T, E: std::fmt::Debug>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match attempt().await {
            Ok(result) => return result,
            Err(last) => assert!(Instant::now() < deadline, "{last:?}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns a new timestamp, once the node serves transactions.
async fn timestamp(served: &TestNode) -> u64 {
    wait_for_page(served, "/healthz", "ok").await;
    let mut pd = PdClient::new(served.channel().await);
    let granted = until(async || {
        let request = tokio_stream::iter([TsoRequest {
            count: 1,
            ..Default::default()
        }]);
        pd.tso(request).await?.into_inner().message().await
    });
    let granted = granted.await.unwrap().timestamp.unwrap();
    strata_txn::Timestamp::compose(granted.physical as u64, granted.logical as u64).0
}

/// Waits until the page at `path` contains `text`.
async fn wait_for_page(served: &TestNode, path: &str, text: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let page = served.get_page(path).await;
        if page.contains(text) {
            return;
        }
        assert!(Instant::now() < deadline, "{path} without {text}: {page}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
