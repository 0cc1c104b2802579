//! Assembles the gRPC services and HTTP routes of a node's port.

use std::sync::Arc;

use strata_proto::etcdserverpb::cluster_server::ClusterServer;
use strata_proto::etcdserverpb::kv_server::KvServer;
use strata_proto::keyspacepb::keyspace_server::KeyspaceServer;
use strata_proto::pdpb::pd_server::PdServer;
use strata_proto::stratapb::bulk_server::BulkServer;
use strata_proto::stratapb::clerk_server::ClerkServer;
use strata_proto::stratapb::feed_server::FeedServer;
use strata_proto::stratapb::store_transport_server::StoreTransportServer;
use strata_proto::stratapb::strata_server::StrataServer;
use strata_proto::tikvpb::tikv_server::TikvServer;
use strata_raftstore::StoreHandle;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use super::Node;
use crate::config::sizing::Budgets;
use crate::http::{self, HttpState};
use crate::pd::{EtcdService, KeyspaceService, PdService};
use crate::rpc::forwarded_host::ForwardedHosts;
use crate::rpc::request_memory::RequestMemory;
use crate::rpc::response_memory::ResponseMemory;
use crate::rpc::routing::{Pools, PortServices, TSO_MESSAGE_BYTES_MAX, TSO_PATH};
use crate::security::Access;
use crate::services::clerk::ClerkService;
use crate::services::health::HealthService;
use crate::services::stores::TransportService;
use crate::services::tools::ToolService;
use crate::tikv::{TikvService, serve_batch};
use crate::transport::{ExchangeServer, HandshakeAcceptor, SnapshotServer};

impl Node {
    /// Builds all services and routes of the port.
    pub(super) fn services(&self) -> PortServices<TikvService> {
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
            config: self.config.server.clone(),
            metrics: metrics.clone(),
        };
        let pd = PdService {
            control: control.clone(),
            connections: connections.clone(),
            stopping: self.stop.subscribe(),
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
            config: self.config.server.clone(),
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
            config: self.config.server.clone(),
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
        /// Applies the size limit and compression settings that all services share.
        macro_rules! service {
            ($service:expr) => {
                $service
                    .max_decoding_message_size(limit)
                    .accept_compressed(Gzip)
                    .send_compressed(Gzip)
            };
        }
        let tso =
            service!(PdServer::new(pd.clone())).max_decoding_message_size(TSO_MESSAGE_BYTES_MAX);
        let router = Routes::new(service!(PdServer::new(pd)))
            .add_service(service!(KeyspaceServer::new(keyspaces)))
            .add_service(service!(KvServer::new(etcd.clone())))
            .add_service(service!(ClusterServer::new(etcd)))
            .add_service(service!(HealthServer::new(health)))
            .add_service(service!(StoreTransportServer::new(transport)))
            .add_service(service!(StrataServer::new(tools)))
            .add_service(service!(ClerkServer::new(clerk)))
            .add_service(service!(BulkServer::new(tikv.clone())))
            .add_service(service!(FeedServer::new(tikv.clone())))
            .into_axum_router()
            .route_service(TSO_PATH, tso)
            .fallback(http::unknown)
            .merge(http::routes(plain));
        let batch = Arc::new(tikv.clone());
        PortServices {
            batch: Some(Arc::new(move |offload, request| {
                serve_batch(batch.clone(), offload, request)
            })),
            pools: Pools::start(),
            memory,
            tikv: service!(TikvServer::new(tikv)),
            router,
            forwarded_hosts: Some(ForwardedHosts::new(connections.clone())),
            exchange: Some(exchange),
            access: Access::All,
            caller: None,
            slot: None,
        }
    }
}
