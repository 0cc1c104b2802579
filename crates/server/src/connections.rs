//! The gRPC channels to the other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use strata_control::Cluster;
use strata_net::{Security, dial_as, unpinned};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::config::TransportConfig;

/// The settings with which this node connects to others.
#[derive(Clone)]
pub struct Connector {
    /// The timeouts.
    pub config: TransportConfig,
    /// The certificates, if the node uses TLS.
    pub security: Option<Arc<Security>>,
}

impl Connector {
    /// Returns a channel that connects on first use and reconnects automatically, or `None` if the
    /// address is invalid.
    pub fn channel(&self, address: &str) -> Option<Channel> {
        let endpoint = endpoint(unpinned(address), &self.config)?;
        Some(self.connect_lazily(&endpoint, address, address))
    }

    /// Returns a channel that uses the same dialing and TLS code as the transport. It connects to
    /// `address`, and the certificate must name the host of `advertised`.
    fn connect_lazily(&self, endpoint: &Endpoint, address: &str, advertised: &str) -> Channel {
        let target = (
            address.to_owned(),
            advertised.to_owned(),
            self.security.clone(),
        );
        let timeout = self.config.handshake_time;
        endpoint.connect_with_connector_lazy(service_fn(move |_| {
            let (address, advertised, security) = target.clone();
            async move {
                let socket = dial_as(&address, &advertised, timeout, security.as_deref()).await;
                socket.map(TokioIo::new)
            }
        }))
    }
}

/// The channels to the members of the cluster.
pub struct Connections {
    /// Knows the members and their addresses.
    pub cluster: Arc<Cluster>,
    /// Opens the channels.
    pub connector: Connector,
    /// The address on which this node listens.
    own_address: String,
    channels: Mutex<BTreeMap<u64, Channels>>,
}

/// Returns an address that leads to a local listener on `address`.
///
/// A connection to `[::]` goes to `[::1]`. Where IPv6 is disabled, that address does not exist, but a
/// listener on `[::]` still accepts IPv4.
fn reachable(address: &str) -> String {
    match address.strip_prefix("[::]:") {
        Some(port) if std::net::UdpSocket::bind("[::1]:0").is_err() => format!("127.0.0.1:{port}"),
        _ => address.to_owned(),
    }
}

/// The channels to one store.
#[derive(Clone)]
struct Channels {
    address: String,
    for_calls: Channel,
    for_clients: Channel,
}

impl Connections {
    pub(crate) fn new(cluster: Arc<Cluster>, connector: Connector, own_address: &str) -> Arc<Self> {
        Arc::new(Connections {
            cluster,
            connector,
            own_address: reachable(own_address),
            channels: Mutex::default(),
        })
    }

    /// Returns a node's address as a URL for clients. The scheme is `http` if plaintext connections
    /// are allowed, even when TLS is configured.
    pub fn url(&self, address: &str) -> String {
        let secure = self
            .connector
            .security
            .as_ref()
            .is_some_and(|with| !with.allow_plaintext);
        let scheme = if secure { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Returns the shared channel for unary calls to a store, or `None` if no handshake has shown that
    /// the store is at its address.
    pub(crate) fn channel(&self, store_id: u64) -> Option<Channel> {
        (self.channel_for_queries(store_id)).filter(|_| self.cluster.may_call(store_id))
    }

    /// Returns the same channel whoever listens at the address, for calls that are not commands.
    pub fn channel_for_queries(&self, store_id: u64) -> Option<Channel> {
        Some(self.channels(store_id)?.for_calls)
    }

    /// Returns the channel for forwarded client calls. These calls have their own channel, because
    /// a client that does not read its response can fill the HTTP/2 connection window. On a shared
    /// channel, that would block the node's own calls.
    pub(crate) fn channel_for_clients(&self, store_id: u64) -> Option<Channel> {
        let channel = self.channels(store_id)?.for_clients;
        self.cluster.may_call(store_id).then_some(channel)
    }

    fn channels(&self, store_id: u64) -> Option<Channels> {
        const CLIENT_WINDOW_BYTES: u32 = 256 << 20;
        let (address, mut all) = (self.cluster.address(store_id)?, self.channels.lock());
        if all.get(&store_id).is_none_or(|old| old.address != address) {
            // This node's own advertised address may be unreachable from here, or lead to another
            // cluster, and no handshake would notice that. To call itself, the node therefore dials
            // the address on which it listens.
            let dialed = match store_id == self.cluster.store_id {
                true => &self.own_address,
                false => &address,
            };
            let connect = |endpoint| self.connector.connect_lazily(&endpoint, dialed, &address);
            let endpoint = endpoint(&address, &self.connector.config)?;
            let channels = Channels {
                for_calls: connect(endpoint.clone()),
                for_clients: connect(endpoint.initial_connection_window_size(CLIENT_WINDOW_BYTES)),
                address,
            };
            all.insert(store_id, channels);
        }
        all.get(&store_id).cloned()
    }

    /// Closes the channels to stores that have been removed.
    pub(crate) fn close_removed(&self) {
        let mut all = self.channels.lock();
        all.retain(|store_id, _| self.cluster.is_member(*store_id));
    }
}

/// Returns the settings for a channel to a store, or `None` if the address is invalid.
pub(crate) fn endpoint(address: &str, config: &TransportConfig) -> Option<Endpoint> {
    const WINDOW_BYTES: u32 = 4 << 20;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    Some(
        endpoint
            .connect_timeout(config.handshake_time)
            .http2_keep_alive_interval(config.keepalive)
            .keep_alive_timeout(config.keepalive)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES),
    )
}

/// Returns the text of a failure's root cause. The errors that wrap the root cause add no
/// information.
pub fn root_cause(status: &Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(next) = cause.source() {
        cause = next;
    }
    match cause.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        // Omit the OS error number, because the error text already describes the failure.
        None => {
            let text = cause.to_string();
            match text.split_once(" (os error") {
                Some((system, _)) => system.to_lowercase(),
                None => text,
            }
        }
    }
}
