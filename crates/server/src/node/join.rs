//! Implements `--join`: connects a new node to the nodes that the option lists.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slog::Logger;
use strata_control::membership::{Dialer, Joined, Joiner, Process};
use strata_control::{CallError, Clock, Control};
use strata_proto::metapb::Store;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{
    ClusterDecisions, JoinRequest, JoinResponse, ReplaceStoreRequest, ReplaceStoreResponse,
    StoreIdent,
};
use strata_raftstore::KNOWN_LEVEL;
use strata_scheduler::set_level;
use strata_storage::bootstrap::token_hash;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::open::random_number;
use crate::config::options::{DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions};
use crate::connections::{Connector, root_cause};
use crate::pd::TIKV_VERSION;

/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// Returns the description of this process that is sent to other stores.
pub(super) fn process(options: &NodeOptions) -> Process {
    let address = options.advertised().to_owned();
    let mut store = Store {
        id: options.id,
        peer_address: address.clone(),
        status_address: address.clone(),
        address,
        labels: options.labels.clone(),
        version: TIKV_VERSION.to_owned(),
        ..Store::default()
    };
    set_level(&mut store, KNOWN_LEVEL);
    Process {
        store,
        election_timeout: options.config.raft.election_timeout(),
        // Drawn when the store starts. A join does not need it.
        boot: 0,
    }
}

pub(super) fn joiner(
    options: &NodeOptions,
    connector: Connector,
    logger: Logger,
) -> Joiner<GrpcDialer> {
    let mut others = options.join.clone();
    others.retain(|address| address != options.advertised());
    let token = options.cluster_token.as_deref();
    Joiner {
        dialer: GrpcDialer::new(connector),
        others,
        process: process(options),
        token_hash: token_hash(token.unwrap_or(DEFAULT_CLUSTER_TOKEN)),
        restart_time: options.config.transport.handshake_time,
        logger,
    }
}

/// Runs [`Joiner::join`]. The node's port is already bound, but is not served yet. While a new node
/// is joining, it sends its incarnation number on every incoming connection. This lets a cluster
/// member probe the new node's address.
pub(super) async fn join(
    joiner: &Joiner<GrpcDialer>,
    listener: &TcpListener,
    (own, known): (Option<&StoreIdent>, &ClusterDecisions),
    interrupted: impl Future<Output = ()>,
) -> Result<Option<Joined>, NodeError> {
    let incarnation = own.map_or_else(random_number, |own| Ok(own.incarnation))?;
    tokio::select! {
        joined = joiner.join(incarnation, own, known) => joined.map_err(NodeError::Refused),
        never = respond_to_probes(listener, incarnation), if own.is_none() => match never {},
        () = interrupted, if known.stores.is_none() => {
            Err(NodeError::Refused("interrupted: run the same command to join".to_owned()))
        }
    }
}

pub(super) async fn respond_to_probes(listener: &TcpListener, incarnation: u64) -> Infallible {
    loop {
        match listener.accept().await {
            // Eight bytes always fit in a new socket's buffer, so this does not block.
            Ok((mut socket, _)) => _ = socket.write_u64(incarnation).await,
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Searches for members at new addresses, through the `seeds` from the command line.
pub(super) async fn discover(control: Arc<Control>, connector: Connector, seeds: Vec<String>) {
    let (time, dialer) = (connector.config.handshake_time, GrpcDialer::new(connector));
    control.cluster().discover(&dialer, &seeds, time).await;
}

pub(super) struct GrpcDialer {
    connector: Connector,
    started: Instant,
}

impl GrpcDialer {
    pub(super) fn new(connector: Connector) -> Self {
        let started = Instant::now();
        GrpcDialer { connector, started }
    }

    fn call<T, F: Future<Output = Result<Response<T>, Status>> + Send>(
        &self,
        address: &str,
        send: impl FnOnce(StoreTransportClient<Channel>) -> F + Send + 'static,
    ) -> BoxFuture<'_, Result<T, CallError>> {
        let channel = self.connector.channel(address);
        Box::pin(async move {
            let channel = channel.ok_or(CallError::Invalid("invalid address".to_owned()))?;
            let response = send(StoreTransportClient::new(channel)).await;
            let response = response.map_err(|status| match status.code() {
                Code::Unimplemented => CallError::Invalid(
                    "it runs an older version: upgrade all nodes first".to_owned(),
                ),
                Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied => {
                    CallError::Invalid(status.message().to_owned())
                }
                _ => CallError::Unreachable(root_cause(&status)),
            });
            Ok(response?.into_inner())
        })
    }
}

impl Clock for GrpcDialer {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep_until(self.started + at))
    }
}

impl Dialer for GrpcDialer {
    fn join(
        &self,
        address: &str,
        request: JoinRequest,
    ) -> BoxFuture<'_, Result<JoinResponse, CallError>> {
        self.call(address, |mut node| async move { node.join(request).await })
    }

    fn replace_store(
        &self,
        address: &str,
        request: ReplaceStoreRequest,
    ) -> BoxFuture<'_, Result<ReplaceStoreResponse, CallError>> {
        self.call(address, move |mut node| async move {
            node.replace_store(request).await
        })
    }
}
