//! Constructs a node's connections to the other nodes.

use std::sync::Arc;

use slog::Logger;
use strata_control::{Cluster, Control};
use strata_proto::raft_serverpb::RaftMessage;
use strata_raftstore::{StoreHandle, Transport};
use strata_storage::snapshot::{FileStore, SnapshotManager};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::config::Config;
use crate::connections::{Connections, Connector};
use crate::metrics::ServerMetrics;
use crate::security::Callers;
use crate::transport::{Attached, AttachedStore, RaftTransport, SnapshotLink, SnapshotStreams};

/// The part of a node that exists before its store, because the store sends through it.
#[derive(Clone)]
pub struct Network {
    /// The channels for calls to other nodes.
    pub connections: Arc<Connections>,
    /// The snapshots that are being sent and received.
    pub snapshots: Arc<dyn SnapshotStreams>,
    /// The users of incoming connections.
    pub callers: Arc<Callers>,
    /// The node's metrics.
    pub metrics: Arc<ServerMetrics>,
    pub(crate) raft: Arc<RaftTransport>,
    pub(crate) logger: Logger,
}

impl Network {
    /// Creates the network of a node that listens on `address`. It sends nothing until it is started.
    pub fn new<F: FileStore>(
        cluster: &Arc<Cluster>,
        (connector, address): (Connector, &str),
        config: &Config,
        snapshots: SnapshotManager<F>,
        metrics: Arc<ServerMetrics>,
        logger: Logger,
    ) -> Self {
        let (security, refusals) = (connector.security.clone(), metrics.access_refusals.clone());
        let connections = Connections::new(cluster.clone(), connector, address);
        Network {
            callers: Callers::new(cluster.clone(), security, refusals, logger.clone()),
            raft: RaftTransport::new(
                connections.clone(),
                config.server.max_message_size.bytes(),
                metrics.clone(),
                logger.clone(),
                Handle::current(),
            ),
            snapshots: SnapshotLink::new(
                connections.clone(),
                &config.snapshot,
                snapshots,
                metrics.clone(),
                logger.clone(),
                Handle::current(),
            ),
            connections,
            metrics,
            logger,
        }
    }

    /// Connects the running store to the other stores, until `stopping` changes.
    pub fn start(
        &self,
        store: StoreHandle,
        control: Arc<Control>,
        stopping: watch::Receiver<bool>,
    ) {
        self.snapshots.attach(Attached {
            store: Arc::new(AttachedStore {
                store_id: control.cluster().store_id,
                handle: store.clone(),
            }),
            stopping: stopping.clone(),
        });
        self.raft.start(store, control, stopping);
    }
}

impl Transport for Network {
    fn send(&self, to_store_id: u64, messages: Vec<RaftMessage>) {
        self.raft.send(to_store_id, messages);
    }

    fn send_snapshot(&self, to_store_id: u64, message: RaftMessage) {
        self.snapshots.clone().send(to_store_id, message);
    }
}
