//! Assembles the gRPC services and HTTP routes of a node's port.

use std::sync::Arc;

use strata_raftstore::StoreHandle;

use super::Node;
use crate::config::sizing::Budgets;
use crate::http::{self, HttpState};
use crate::pd::{EtcdService, KeyspaceService, PdService};
use crate::rpc::forwarding;
use crate::rpc::handlers::Handlers;
use crate::rpc::request_memory::RequestMemory;
use crate::rpc::response_memory::ResponseMemory;
use crate::rpc::routing::{Pools, PortServices};
use crate::security::Access;
use crate::services::clerk::ClerkService;
use crate::services::health::HealthService;
use crate::services::stores::TransportService;
use crate::services::tools::ToolService;
use crate::tikv::TikvService;
use crate::transport::{ExchangeServer, HandshakeAcceptor, SnapshotServer};

impl Node {
    /// Builds all services and routes of the port.
    pub(super) fn services(&self) -> PortServices {
        let store: StoreHandle = self.store.handle();
        let limit = self.config.server.max_message_size.bytes();
        let (control, cluster) = (&self.control, self.control.cluster());
        let (connections, metrics) = (&self.host.connections, &self.host.metrics);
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
            txn: self.txn.clone(),
            memory: memory.clone(),
            responses: ResponseMemory::new(
                Budgets::of(&self.config).responses,
                metrics.response_memory_waits.clone(),
            ),
            stopping: self.stop.subscribe(),
        };
        let clerk = ClerkService {
            cluster: cluster.clone(),
            store: store.clone(),
            store_id: cluster.store_id,
            metrics: metrics.clone(),
        };
        let pd = PdService {
            control: control.clone(),
            connections: connections.clone(),
            stopping: self.stop.subscribe(),
            unserved: metrics.requests_unserved.clone(),
            logger: self.logger.clone(),
        };
        let etcd = EtcdService { pd: pd.clone() };
        let keyspaces = KeyspaceService {
            control: control.clone(),
        };
        let tools = ToolService {
            connections: connections.clone(),
            store: store.clone(),
            tikv: tikv.clone(),
            watchers: self.host.watchers.clone(),
            scrubber: self.scrubber.clone(),
            stopping: self.stop.subscribe(),
            control: control.clone(),
        };
        let acceptor = HandshakeAcceptor {
            cluster: cluster.clone(),
            transport: self.transport.clone(),
            logger: self.logger.clone(),
            refusals: Arc::default(),
        };
        let handshake_time = self.config.transport.handshake_time;
        let exchange = ExchangeServer {
            acceptor: acceptor.clone(),
            store: store.clone(),
            control: control.clone(),
            metrics: metrics.clone(),
            logger: self.logger.clone(),
            handshake_time,
            frame_bytes_max: limit,
            stopping: self.stop.subscribe(),
        };
        let transport = TransportService {
            snapshots: SnapshotServer {
                acceptor,
                snapshots: self.snapshots.clone(),
                handshake_time,
            },
            control: control.clone(),
            overview: self.overview.clone(),
        };
        let plain = HttpState {
            overview: self.overview.clone(),
            store_id: cluster.store_id,
            address: cluster.address(cluster.store_id).unwrap_or_default(),
            cluster: cluster.clone(),
            store,
            snapshots: self.snapshots.clone(),
            control: control.clone(),
            metrics: metrics.clone(),
            txn: self.txn.clone(),
            disk: self.host.disk.clone(),
            raft_engine: self.raft_engine,
            started: self.started,
            pd: pd.clone(),
            tools: tools.clone(),
            config: self.config.clone(),
        };
        let health = HealthService {
            control: control.clone(),
            stopping: self.stop.subscribe(),
        };
        let pools = Pools::start(self.api.clone());
        let mut handlers = Handlers::new(&self.config);
        Arc::new(tikv).register(&mut handlers, pools.calls.offload().clone());
        Arc::new(pd).register(&mut handlers);
        Arc::new(keyspaces).register(&mut handlers);
        Arc::new(etcd).register(&mut handlers);
        Arc::new(health).register(&mut handlers);
        Arc::new(transport).register(&mut handlers);
        Arc::new(tools).register(&mut handlers);
        Arc::new(clerk).register(&mut handlers);
        forwarding::register_remaining(control, &mut handlers);
        for rpc in strata_proto::rpc::ALL {
            assert!(
                handlers.get(rpc.path).is_some(),
                "{} has no handler",
                rpc.path
            );
        }
        PortServices {
            handlers: Arc::new(handlers),
            pools,
            memory,
            router: http::routes(plain).fallback(http::unknown),
            forwarded_hosts: Some(connections.clone()),
            exchange: Some(exchange),
            access: Access::All,
            has_certificate: false,
            caller: None,
            slot: None,
        }
    }
}
