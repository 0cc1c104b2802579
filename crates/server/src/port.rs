//! Constructs the gRPC services of a node's port, and serves them.

use std::sync::Arc;

use axum::Router;
use futures::future::BoxFuture;
use strata_control::{Cluster, Control};
use strata_raftstore::StoreHandle;
use strata_txn::TxnService;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use crate::config::Config;
use crate::config::sizing::Budgets;
use crate::host::NodeHost;
use crate::metrics::ServerMetrics;
use crate::network::Network;
use crate::pd::PdService;
use crate::rpc::api_hook::ApiHook;
use crate::rpc::forwarding;
use crate::rpc::handlers::Handlers;
use crate::rpc::listener::PortServer;
use crate::rpc::request_memory::RequestMemory;
use crate::rpc::response_memory::ResponseMemory;
use crate::rpc::routing::{Pools, PortServices};
use crate::rpc::slots::Slots;
use crate::scrub::Scrubber;
use crate::security::Access;
use crate::services::health::HealthService;
use crate::services::stores;
use crate::services::tools::ToolService;
use crate::tikv::TikvService;
use crate::transport::SnapshotServer;

/// The running parts of a node, which its services call.
#[derive(Clone)]
pub struct Backend {
    /// The node's settings.
    pub config: Config,
    /// What the node knows about its cluster.
    pub cluster: Arc<Cluster>,
    /// The node's store.
    pub store: StoreHandle,
    /// The node's metrics.
    pub metrics: Arc<ServerMetrics>,
    /// The connections to other nodes.
    pub network: Network,
    /// The store and its disk.
    pub host: Arc<NodeHost>,
    /// The control plane.
    pub control: Arc<Control>,
    /// The transaction layer.
    pub txn: Arc<TxnService>,
    /// The verification of the engines' files.
    pub scrubber: Arc<Scrubber>,
    /// The limit on incoming connections.
    pub slots: Arc<Slots>,
    /// Becomes true when the node stops.
    pub stopping: watch::Receiver<bool>,
}

/// The services of a port that is not served yet. The node adds its own handlers and pages.
pub struct Port<'a> {
    /// The handlers of all calls that `server` implements.
    pub handlers: Handlers,
    /// PD's service, which pages also call.
    pub pd: PdService,
    /// The service of the command line, which pages also call.
    pub tools: ToolService,
    backend: &'a Backend,
    pools: Arc<Pools>,
    memory: Arc<RequestMemory>,
}

impl Backend {
    /// Builds the services of the node's port.
    pub fn port(&self) -> Port<'_> {
        let Backend {
            cluster,
            store,
            metrics,
            network,
            control,
            ..
        } = self;
        let connections = &network.connections;
        let waits = metrics.request_memory_waits.clone();
        let memory = Arc::new(RequestMemory::new(&self.config, waits));
        let tikv = TikvService {
            store: store.clone(),
            store_id: cluster.store_id,
            cluster: cluster.clone(),
            config: self.config.server.clone(),
            max_key_bytes: self.config.store.max_key_size.bytes(),
            metrics: metrics.clone(),
            control: control.clone(),
            connections: connections.clone(),
            txn: self.txn.clone(),
            memory: memory.clone(),
            responses: ResponseMemory::new(
                Budgets::of(&self.config).responses,
                metrics.response_memory_waits.clone(),
            ),
            stopping: self.stopping.clone(),
        };
        let pd = PdService {
            control: control.clone(),
            connections: connections.clone(),
            stopping: self.stopping.clone(),
            unserved: metrics.requests_unserved.clone(),
            logger: network.logger.clone(),
        };
        let tools = ToolService {
            control: control.clone(),
            tikv: tikv.clone(),
            scrubber: self.scrubber.clone(),
        };
        let snapshots = SnapshotServer {
            transport: network.raft.clone(),
            snapshots: network.snapshots.clone(),
        };
        let health = HealthService {
            control: control.clone(),
            stopping: self.stopping.clone(),
        };
        let pools = Pools::start();
        let mut handlers = Handlers::new(&self.config);
        Arc::new(tikv).register(&mut handlers, pools.calls.offload().clone());
        Arc::new(pd.clone()).register(&mut handlers);
        Arc::new(health).register(&mut handlers);
        stores::register(&mut handlers, control, snapshots);
        Arc::new(tools.clone()).register(&mut handlers);
        Port {
            handlers,
            pd,
            tools,
            backend: self,
            pools,
            memory,
        }
    }
}

impl Port<'_> {
    /// Serves calls, `pages` and the HTTP API until the node stops. `pipes` yields the connections of the
    /// HTTP API to its own node.
    ///
    /// # Panics
    /// If a row of the table of RPCs has no handler.
    pub fn serve(
        mut self,
        listener: TcpListener,
        pipes: mpsc::Receiver<DuplexStream>,
        pages: Router,
        api: ApiHook,
    ) -> BoxFuture<'static, ()> {
        let Backend {
            config, network, ..
        } = self.backend;
        forwarding::register_remaining(&self.backend.control, &mut self.handlers);
        for rpc in strata_proto::rpc::ALL {
            assert!(
                self.handlers.get(rpc.path).is_some(),
                "{} has no handler",
                rpc.path
            );
        }
        let server = PortServer {
            services: PortServices {
                handlers: Arc::new(self.handlers),
                pools: self.pools,
                memory: self.memory,
                router: pages,
                api: Some(api),
                forwarded_hosts: Some(network.connections.clone()),
                exchange: Some(network.raft.clone()),
                access: Access::All,
                is_identified: false,
                caller: None,
                slot: None,
                hangup: None,
            },
            slots: self.backend.slots.clone(),
            callers: Some(network.callers.clone()),
            security: network.connections.connector.security.clone(),
            server: config.server.clone(),
            transport: config.transport.clone(),
            metrics: network.metrics.clone(),
            logger: network.logger.clone(),
            stopping: self.backend.stopping.clone(),
        };
        Box::pin(server.run(listener, pipes))
    }
}
