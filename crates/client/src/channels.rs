//! Connections to nodes, by address.
//!
//! A [`Connection`] connects on its first call and reconnects after a failure, so a cached
//! connection never needs to be replaced. Multiple connections to one address are used round-robin.

use crate::connection::OwnNode;
use crate::{Connection, Error, Options, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use strata_net::Security;
use tonic::codegen::http::{HeaderValue, Uri};

/// Maximum number of connections to one address that carry *held calls*: requests that the node
/// keeps open until something changes, such as those of a watch.
const HELD_CONNECTIONS_MAX: usize = 16;
/// The lowest value of `server.max-connection-streams`.
const STREAMS_MIN: usize = 16;

/// A connection for held calls, and a token that counts them: each call keeps a clone of the token.
type Carrier = (Connection, Arc<()>);

/// All connections of one client.
#[derive(Clone, Default)]
pub(crate) struct Channels {
    /// The ID of the only cluster to which these connections may send calls. It is 0 until the
    /// first node has responded with its cluster's ID.
    pub(crate) cluster_id: Arc<AtomicU64>,
    by_address: Arc<Mutex<BTreeMap<String, Vec<Connection>>>>,
    carriers: Arc<Mutex<BTreeMap<String, Vec<Carrier>>>>,
    caller: Option<HeaderValue>,
    turn: Arc<AtomicUsize>,
    per_address: usize,
    connect_timeout: Duration,
    security: Option<Arc<Security>>,
    pub(crate) own_node: Option<OwnNode>,
}

impl Channels {
    pub(crate) fn new(options: &Options, security: Option<Arc<Security>>) -> Self {
        Self {
            per_address: options.connections_per_store.max(1),
            connect_timeout: options.connect_timeout,
            security,
            ..Self::default()
        }
    }

    /// Returns the same connections, for calls that name `user` as their caller.
    pub(crate) fn acting_for(&self, user: &str) -> Result<Self> {
        let caller = HeaderValue::from_bytes(user.as_bytes())
            .map_err(|_| Error::InvalidArgument(format!("{user:?} is not a user name")))?;
        Ok(Self {
            caller: Some(caller),
            turn: Arc::default(),
            ..self.clone()
        })
    }

    pub(crate) fn security(&self) -> Option<&Arc<Security>> {
        self.security.as_ref()
    }

    /// Returns the longest [`Connection::transfer_time_left`] of the connections to `address`,
    /// because the store's stream may use any of them.
    pub(crate) fn transfer_time_left(&self, address: &str, timeout: Duration) -> Duration {
        let by_address = self.by_address.lock();
        let connections = by_address.get(address).into_iter().flatten();
        connections
            .map(|connection| connection.transfer_time_left(timeout))
            .max()
            .unwrap_or_default()
    }

    /// Returns why the last attempt to connect to `address` has failed, if it has.
    pub(crate) fn failure(&self, address: &str) -> Option<Arc<std::io::Error>> {
        let by_address = self.by_address.lock();
        by_address
            .get(address)?
            .iter()
            .find_map(Connection::failure)
    }

    /// Returns a connection to `address`, which is `HOST:PORT`.
    pub(crate) fn to(&self, address: &str) -> Result<Connection> {
        let mut by_address = self.by_address.lock();
        if !by_address.contains_key(address) {
            let connections = (0..self.per_address).map(|_| self.create(address));
            by_address.insert(address.into(), connections.collect::<Result<_>>()?);
        }
        let connections = &by_address[address];
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        Ok(connections[turn % connections.len()].acting_for(self.caller.clone()))
    }

    /// Returns a connection for a call that the node may hold for long, and a token to keep until
    /// the call ends. Returns `None` if there are too many such calls.
    ///
    /// A connection allows only so many concurrent streams. If held calls took them all, ordinary
    /// calls would have to wait, so held calls may take at most half.
    pub(crate) fn for_held_call(&self, address: &str) -> Option<Carrier> {
        let has_space = |(connection, token): &Carrier| {
            Arc::strong_count(token) <= connection.streams_max().unwrap_or(STREAMS_MIN) / 2
        };
        let mut carriers = self.carriers.lock();
        let carriers = carriers.entry(address.into()).or_default();
        if !carriers.iter().any(has_space) && carriers.len() < HELD_CONNECTIONS_MAX {
            let connection = match carriers.is_empty() {
                true => self.to(address),
                false => self.create(address),
            };
            carriers.push((connection.ok()?, Arc::default()));
        }
        let (connection, token) = carriers.iter().find(|carrier| has_space(carrier))?;
        Some((connection.acting_for(self.caller.clone()), token.clone()))
    }

    fn create(&self, address: &str) -> Result<Connection> {
        let (security, cluster_id) = (self.security.clone(), self.cluster_id.clone());
        let own_node = self.own_node.clone().filter(|node| node.address == address);
        Connection::to_cluster(
            address,
            self.connect_timeout,
            security,
            own_node,
            cluster_id,
        )
        .map_err(|error| Error::BadEndpoint {
            endpoint: address.into(),
            reason: error.to_string(),
        })
    }
}

/// Converts an endpoint to `HOST:PORT` by removing surrounding whitespace, an `http://` or
/// `https://` prefix, and trailing slashes.
///
/// # Errors
/// [`Error::BadEndpoint`] if the result is not a valid `HOST:PORT`.
pub fn normalize(endpoint: &str) -> Result<String> {
    let bad = |reason: &str| Error::BadEndpoint {
        endpoint: endpoint.into(),
        reason: reason.into(),
    };
    let trimmed = endpoint.trim();
    let address = ["http://", "https://"]
        .iter()
        .find_map(|scheme| trimmed.strip_prefix(scheme))
        .unwrap_or(trimmed)
        .trim_end_matches('/');
    if address.contains("://") {
        return Err(bad("the scheme must be http:// or https://"));
    }
    let (host, port) = address
        .rsplit_once(':')
        .ok_or_else(|| bad("the port is missing"))?;
    if host.is_empty() {
        return Err(bad("the host is missing"));
    }
    if host.contains(':') && !host.starts_with('[') {
        return Err(bad("an IPv6 address must be in brackets, as in [::1]:2379"));
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => match format!("http://{address}").parse::<Uri>() {
            Ok(uri)
                if uri
                    .authority()
                    .is_some_and(|authority| authority == address) =>
            {
                Ok(address.into())
            }
            _ => Err(bad("the host is invalid")),
        },
        _ => Err(bad("the port is not a number from 1 to 65535")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::was_never_sent;

    #[test]
    fn endpoints_are_validated_and_normalized() {
        assert_eq!(normalize(" http://a:1/ ").unwrap(), "a:1");
        assert_eq!(normalize("https://a:1").unwrap(), "a:1");
        assert_eq!(normalize("[::1]:2379").unwrap(), "[::1]:2379");
        for bad in [
            "",
            "a",
            ":1",
            "a:",
            "a:0",
            "a:70000",
            "ftp://a:1",
            "a b:1",
            "a/b:1",
            "a\n:1",
            "a?:1",
            "::1:2379",
        ] {
            assert!(
                matches!(normalize(bad), Err(Error::BadEndpoint { .. })),
                "{bad:?} was accepted"
            );
        }
    }

    #[tokio::test]
    async fn call_on_a_refused_connection_counts_as_never_sent() {
        // A bound socket that does not listen refuses connections, and keeps the port reserved.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let channel = Channels::new(&Options::default(), None)
            .to(&address)
            .unwrap();
        let mut client = strata_proto::pdpb::pd_client::PdClient::new(channel);
        let status = client
            .get_members(strata_proto::pdpb::GetMembersRequest::default())
            .await
            .unwrap_err();
        assert!(was_never_sent(&status), "{status:?}");
        assert!(!was_never_sent(&tonic::Status::unavailable(
            "a server said so"
        )));
    }
}
