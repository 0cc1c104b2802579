//! Implements `--join`: connects a new node to the nodes that the option lists.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slog::{Logger, warn};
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
use strata_server::{
    Connector, DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions, TIKV_VERSION, root_cause,
};

/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// How long a new node waits for its host name to lead to it. DNS servers commonly cache a missing
/// or outdated record for 30 s.
const NAME_TIME: Duration = Duration::from_secs(120);
/// Pause between two attempts to join during that time.
const NAME_PAUSE: Duration = Duration::from_secs(2);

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
        vouched: options.vouch.clone(),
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
        joined = join_when_resolved(joiner, incarnation, own, known) => joined.map_err(NodeError::Refused),
        never = respond_to_probes(listener, incarnation), if own.is_none() => match never {},
        () = interrupted, if known.stores.is_none() => {
            Err(NodeError::Refused("interrupted: run the same command to join".to_owned()))
        }
    }
}

/// Repeats [`Joiner::join`] while the members cannot find this node by its host name.
///
/// A container often starts before its DNS record is published, or while the members still get the
/// IP address of its predecessor. An exit would then count as a crash, and delay the next start. So
/// the node waits for up to [`NAME_TIME`]. Every other refusal is returned at once.
async fn join_when_resolved(
    joiner: &Joiner<impl Dialer>,
    incarnation: u64,
    own: Option<&StoreIdent>,
    known: &ClusterDecisions,
) -> Result<Option<Joined>, String> {
    let has_name = joiner.process.store.address.parse::<SocketAddr>().is_err();
    let deadline = Instant::now() + NAME_TIME;
    loop {
        match joiner.join(incarnation, own, known).await {
            Err(CallError::NotFound(reason)) if has_name && Instant::now() < deadline => {
                warn!(joiner.logger, "waiting for the members to reach this node by its name";
                    "reason" => reason);
                sleep(NAME_PAUSE).await;
            }
            joined => return joined.map_err(|error| error.to_string()),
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
                Code::Unimplemented => {
                    CallError::Invalid("it is not a node of StrataKV 0.8.0 or later".to_owned())
                }
                Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied => {
                    CallError::Invalid(status.message().to_owned())
                }
                Code::NotFound => CallError::NotFound(status.message().to_owned()),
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
    fn expand<'a>(&'a self, listed: &'a [String]) -> BoxFuture<'a, Vec<String>> {
        Box::pin(strata_net::expand(listed))
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    /// A cluster that refuses every join for this reason.
    struct Refusing(CallError, Instant);

    impl Clock for Refusing {
        fn now(&self) -> Duration {
            self.1.elapsed()
        }

        fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
            Box::pin(tokio::time::sleep_until(self.1 + at))
        }
    }

    impl Dialer for Refusing {
        fn join(&self, _: &str, _: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, CallError>> {
            Box::pin(async { Err(self.0.clone()) })
        }

        fn replace_store(
            &self,
            _: &str,
            _: ReplaceStoreRequest,
        ) -> BoxFuture<'_, Result<ReplaceStoreResponse, CallError>> {
            unreachable!("a join replaces no store")
        }
    }

    /// Returns how long a node at `address` waits before it reports the refusal.
    async fn waited(address: &str, refusal: CallError) -> Duration {
        let joiner = Joiner {
            dialer: Refusing(refusal.clone(), Instant::now()),
            others: vec!["member:1".to_owned()],
            process: Process {
                store: Store {
                    address: address.to_owned(),
                    ..Store::default()
                },
                election_timeout: Duration::ZERO,
                boot: 0,
                vouched: Vec::new(),
            },
            token_hash: 0,
            restart_time: Duration::ZERO,
            logger: Logger::root(slog::Discard, slog::o!()),
        };
        let known = ClusterDecisions::default();
        let joined = join_when_resolved(&joiner, 1, None, &known).await;
        assert!(joined.unwrap_err().ends_with(&refusal.to_string()));
        joiner.dialer.now()
    }

    #[tokio::test(start_paused = true)]
    async fn join_waits_only_for_a_name_that_leads_nowhere_and_only_for_a_limited_time() {
        let absent = || CallError::NotFound("nobody".to_owned());
        // A member of release 0.8.0 has no code for this.
        let probe = |cause| {
            CallError::Invalid(format!(
                "store 1 cannot reach the new node at an address ({cause})"
            ))
        };
        for refusal in [
            absent(),
            probe("failed to lookup address information"),
            probe("no response"),
        ] {
            let time = waited("new:1", refusal).await;
            assert!((NAME_TIME..=NAME_TIME + NAME_PAUSE).contains(&time));
        }
        for (address, refusal) in [
            ("127.0.0.1:1", absent()),
            ("[::1]:1", probe("no response")),
            ("new:1", probe("Connection refused (os error 111)")),
            ("new:1", probe("another process responds")),
            (
                "new:1",
                CallError::Invalid("wrong cluster token".to_owned()),
            ),
        ] {
            assert_eq!(
                waited(address, refusal.clone()).await,
                Duration::ZERO,
                "{refusal}"
            );
        }
    }
}
