//! This node's view of the other nodes: their IDs, their addresses and the channels to them.

#[path = "../../../control/src/membership/client_id.rs"]
mod client_id;
#[path = "../../../control/src/membership/decisions.rs"]
pub(crate) mod decisions;
pub(crate) mod health;
#[path = "../../../control/src/store/evacuation.rs"]
pub(crate) mod transfer_leaders;
#[path = "../../../control/src/store/wall_clocks.rs"]
pub(crate) mod wall_clocks;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::ClusterDecisions;
use strata_scheduler::{client_cluster_id, find_record};
use strata_socket::{Security, Socket, dial};
use tokio::sync::{SetOnce, watch};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::decisions::Decisions;
use crate::config::{Config, TransportConfig};
use crate::membership::{Standing, contradict, standing};

/// Part of the error message with which a removed store is refused. The refused node looks for this
/// text to recognize that error.
const REMOVED_MARKER: &str = "was left out of this cluster";

/// This node's identity and its address book.
pub(crate) struct Cluster {
    /// The cluster ID that nodes use among themselves. Clients see [`Cluster::client_cluster_id`].
    pub(crate) cluster_id: u64,
    client_id: SetOnce<u64>,
    pub(crate) store_id: u64,
    pub(crate) incarnation: u64,
    /// When this process started, in seconds since 1970.
    pub(crate) start_timestamp: i64,
    /// How long this store's replicas refuse to vote after a message from a leader.
    pub(crate) election_timeout: Duration,
    /// TLS settings for connections to other nodes.
    pub(crate) security: Option<Arc<Security>>,
    transport: TransportConfig,
    decisions: Decisions,
    /// Known nodes by store ID, excluding removed stores.
    nodes: Mutex<BTreeMap<u64, Node>>,
    members_changed: watch::Sender<()>,
    superseded: watch::Sender<bool>,
}

#[derive(Default)]
struct Node {
    address: String,
    /// The node's address in the store list.
    listed: Option<String>,
    is_lost: bool,
    /// The last handshake was refused, so the address may now belong to a node of another cluster.
    is_foreign: bool,
    /// Opened on first use; reconnects automatically.
    channel: Option<Channel>,
    /// Like `channel`, but for forwarded client calls.
    channel_for_clients: Option<Channel>,
}

impl Node {
    fn new(address: String) -> Self {
        Node {
            address,
            ..Node::default()
        }
    }
}

impl Cluster {
    pub(crate) fn new(
        cluster_id: u64,
        store_id: u64,
        incarnation: u64,
        start_timestamp: i64,
        addresses: BTreeMap<u64, String>,
        config: &Config,
    ) -> Self {
        let nodes = addresses
            .into_iter()
            .map(|(id, address)| (id, Node::new(address)))
            .collect();
        Cluster {
            cluster_id,
            client_id: SetOnce::new_with(Some(cluster_id)),
            store_id,
            incarnation,
            start_timestamp,
            election_timeout: config.raft.election_timeout(),
            security: None,
            transport: config.transport.clone(),
            decisions: Decisions::new(ClusterDecisions::default(), Box::new(|_| Ok(()))),
            nodes: Mutex::new(nodes),
            members_changed: watch::Sender::new(()),
            superseded: watch::Sender::new(false),
        }
    }

    /// Sets the certificates for connections to other nodes.
    pub(crate) fn with_security(self, security: Option<Arc<Security>>) -> Self {
        Cluster { security, ..self }
    }

    /// Sets the cluster-wide decisions (made by region 1) that this store had persisted.
    pub(crate) fn with_decisions(self, decisions: Decisions) -> Self {
        let cluster = Cluster {
            decisions,
            client_id: SetOnce::new(),
            ..self
        };
        cluster.follow_decisions();
        cluster
    }

    /// Returns this store's copy of the cluster-wide decisions, which region 1 makes.
    pub(crate) fn decisions(&self) -> &Decisions {
        &self.decisions
    }

    /// Merges the cluster-wide decisions received from another store into the local ones. Blocks
    /// while a change is synced to disk.
    ///
    /// # Errors
    /// The decisions belong to another cluster or could not be persisted. They then have no effect.
    pub(crate) fn merge(&self, remote: &ClusterDecisions) -> Result<(), String> {
        let version =
            |decisions: &ClusterDecisions| decisions.stores.as_ref().map(|list| list.version);
        let is_newer = version(remote) > version(&self.decisions.known());
        match standing(remote, self.store_id, self.incarnation) {
            Standing::Superseded => {
                self.superseded.send_replace(true);
                return Err(format!(
                    "the cluster knows store {} with another incarnation of its data directory",
                    self.store_id
                ));
            }
            Standing::Unlisted if is_newer => {
                return Err(format!(
                    "store {} is not in the cluster's store list",
                    self.store_id
                ));
            }
            _ if contradict(&self.decisions.known(), remote) => {
                return Err("the store list belongs to another cluster".to_owned());
            }
            Standing::Unlisted | Standing::Listed => {}
        }
        self.decisions.merge(remote)?;
        self.follow_decisions();
        Ok(())
    }

    /// Updates the client-facing cluster ID and the address book from the decisions. The store list
    /// learns of a node's new address with a delay, so it overrides an address from the command
    /// line or a handshake only when the listed address changes.
    fn follow_decisions(&self) {
        let mut nodes = self.nodes.lock();
        let known = self.decisions.known();
        if let Some(id) = client_cluster_id(&known, self.cluster_id) {
            // If the ID is already set, later decisions yield the same value.
            let _ = self.client_id.set(id);
        }
        let before: Vec<u64> = nodes.keys().copied().collect();
        let records = known.stores.iter().flat_map(|list| &list.records);
        for (store, is_lost) in
            records.filter_map(|record| Some((record.store.as_ref()?, record.lost)))
        {
            let node = nodes
                .entry(store.id)
                .or_insert_with(|| Node::new(store.address.clone()));
            if node
                .listed
                .as_ref()
                .is_some_and(|old| *old != store.address)
                && store.id != self.store_id
            {
                *node = Node::new(store.address.clone());
            }
            (node.listed, node.is_lost) = (Some(store.address.clone()), is_lost);
        }
        nodes.retain(|id, _| *id == self.store_id || !known.left_out.contains(id));
        if !nodes.keys().eq(&before) {
            self.members_changed.send_replace(());
        }
    }

    /// Records the outcome of a handshake. `refusal` is the remote store's reason for refusing it.
    pub(crate) fn on_handshake(&self, store_id: u64, refusal: Option<&str>) {
        if let Some(node) = self.nodes.lock().get_mut(&store_id) {
            node.is_foreign = refusal.is_some_and(|refusal| !refusal.contains(REMOVED_MARKER));
        }
    }

    /// Returns false if a different store, possibly of another cluster, may be listening at this
    /// store's address.
    pub(crate) fn is_at_its_address(&self, store_id: u64) -> bool {
        let address = self
            .nodes
            .lock()
            .get(&store_id)
            .filter(|node| !node.is_foreign)
            .map(|node| node.address.clone());
        address.is_some_and(|address| self.store_at(&address) == Some(store_id))
    }

    /// Returns the IDs of the other stores, except those that are lost or have never started.
    pub(crate) fn active_others(&self) -> Vec<u64> {
        let known = self.decisions.known();
        let mut others = self.others();
        others.retain(|id| {
            let record = known
                .stores
                .as_ref()
                .and_then(|list| find_record(list, *id));
            record.is_none_or(|(store, record)| {
                !record.lost && store.node_state() != NodeState::Preparing
            })
        });
        others
    }

    /// Returns a receiver that is notified when a store is added or removed.
    pub(crate) fn member_changes(&self) -> watch::Receiver<()> {
        self.members_changed.subscribe()
    }

    /// Waits until another store reports that this store's ID belongs to another data directory.
    pub(crate) async fn superseded(&self) {
        let _ = self.superseded.subscribe().wait_for(|is| *is).await;
    }

    /// Returns whether this store has been drained or forgotten.
    pub(crate) fn is_removed(&self) -> bool {
        self.decisions.is_removed(self.store_id)
    }

    /// Returns a store's incarnation according to the store list.
    pub(crate) fn listed_incarnation(&self, store_id: u64) -> Option<u64> {
        let known = self.decisions.known();
        let (_, record) = find_record(known.stores.as_ref()?, store_id)?;
        Some(record.incarnation).filter(|incarnation| *incarnation != 0)
    }

    /// Like [`Cluster::addresses`], but omits removed stores and stores whose address was taken
    /// over by another store.
    pub(crate) fn client_addresses(&self) -> BTreeMap<u64, String> {
        let nodes = self.nodes.lock();
        let is_unavailable = |node: &Node| node.is_lost || node.is_foreign;
        let is_displaced = |node: &Node| {
            is_unavailable(node)
                && nodes
                    .values()
                    .any(|other| other.address == node.address && !is_unavailable(other))
        };
        let members = nodes
            .iter()
            .filter(|(id, node)| !self.decisions.is_removed(**id) && !is_displaced(node));
        members
            .map(|(id, node)| (*id, node.address.clone()))
            .collect()
    }

    /// Returns the reason to refuse a store that supports cluster levels up to `level`, or `None`
    /// if the store is accepted.
    pub(crate) fn refusal(&self, store_id: u64, level: u64) -> Option<String> {
        let known = self.decisions.known();
        if known.left_out.contains(&store_id) {
            return Some(format!(
                "store {store_id} {REMOVED_MARKER} with `strata store forget` or `drain` and \
                 cannot come back; join it again with an empty data directory"
            ));
        }
        (level < known.level).then(|| {
            format!(
                "store {store_id} supports only cluster level {level}, but the cluster is at {}; \
                 run the same version as the other nodes",
                known.level
            )
        })
    }

    /// Returns a node's address as a URL for clients. The scheme remains `http` as long as
    /// plaintext connections are allowed.
    pub(crate) fn url(&self, address: &str) -> String {
        let secure = self
            .security
            .as_ref()
            .is_some_and(|with| !with.allow_plaintext);
        let scheme = if secure { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Returns the address of a store, if it is known.
    pub(crate) fn address(&self, store_id: u64) -> Option<String> {
        let nodes = self.nodes.lock();
        nodes.get(&store_id).map(|node| node.address.clone())
    }

    /// Returns the store at `address`, which clients may write as a URL.
    pub(crate) fn store_at(&self, address: &str) -> Option<u64> {
        let address = ["http://", "https://"]
            .iter()
            .find_map(|scheme| address.strip_prefix(scheme))
            .unwrap_or(address);
        let nodes = self.nodes.lock();
        let found = nodes.iter().filter(|(_, node)| node.address == address);
        found
            .min_by_key(|(id, node)| (**id != self.store_id, node.is_foreign, node.is_lost))
            .map(|(id, _)| *id)
    }

    /// Returns all known addresses by store ID, including this store's.
    pub(crate) fn addresses(&self) -> BTreeMap<u64, String> {
        let nodes = self.nodes.lock();
        nodes
            .iter()
            .map(|(id, node)| (*id, node.address.clone()))
            .collect()
    }

    /// Returns the IDs of the other stores.
    pub(crate) fn others(&self) -> Vec<u64> {
        let nodes = self.nodes.lock();
        nodes
            .keys()
            .copied()
            .filter(|id| *id != self.store_id)
            .collect()
    }

    /// Returns whether the store belongs to the cluster.
    pub(crate) fn is_member(&self, store_id: u64) -> bool {
        self.nodes.lock().contains_key(&store_id)
    }

    /// Records the address that a store has advertised. Ignores unknown stores and this store.
    pub(crate) fn set_address(&self, store_id: u64, address: &str) {
        if store_id == self.store_id || address.is_empty() {
            return;
        }
        if let Some(node) = self.nodes.lock().get_mut(&store_id)
            && node.address != address
        {
            node.address = address.to_owned();
            node.channel = None;
            node.channel_for_clients = None;
        }
    }

    /// Returns the channel for forwarded client calls. It is separate from the channel for the
    /// node's own calls, because a client that does not read its response would fill the HTTP/2
    /// connection window and block them.
    pub(crate) fn channel_for_clients(&self, store_id: u64) -> Option<Channel> {
        const WINDOW_BYTES: u32 = 256 << 20;
        let mut nodes = self.nodes.lock();
        let node = nodes.get_mut(&store_id)?;
        if node.channel_for_clients.is_none() {
            let endpoint = endpoint(&node.address, &self.transport)?;
            let endpoint = endpoint.initial_connection_window_size(WINDOW_BYTES);
            let dialer = self.dialer(&node.address);
            node.channel_for_clients = Some(endpoint.connect_with_connector_lazy(dialer));
        }
        node.channel_for_clients.clone()
    }

    /// Returns the shared channel for unary calls to a store, or `None` if the store is unknown or
    /// its address is invalid.
    pub(crate) fn channel(&self, store_id: u64) -> Option<Channel> {
        let mut nodes = self.nodes.lock();
        let node = nodes.get_mut(&store_id)?;
        if node.channel.is_none() {
            let endpoint = endpoint(&node.address, &self.transport)?;
            let dialer = self.dialer(&node.address);
            node.channel = Some(endpoint.connect_with_connector_lazy(dialer));
        }
        node.channel.clone()
    }

    /// Opens a dedicated channel to `address`, and waits until it is connected.
    pub(crate) async fn connect(&self, address: &str) -> Result<Channel, ConnectError> {
        let endpoint = endpoint(address, &self.transport).ok_or(ConnectError::InvalidAddress)?;
        let connected = endpoint.connect_with_connector(self.dialer(address)).await;
        connected.map_err(ConnectError::Failed)
    }

    fn dialer(&self, address: &str) -> Dialer {
        Dialer {
            address: address.to_owned(),
            timeout: self.transport.handshake_time,
            security: self.security.clone(),
        }
    }
}

/// Why a channel could not be opened.
pub(crate) enum ConnectError {
    InvalidAddress,
    Failed(tonic::transport::Error),
}

/// A connector that makes tonic's channels use the same dialing and TLS code as the transport.
#[derive(Clone)]
struct Dialer {
    address: String,
    timeout: Duration,
    security: Option<Arc<Security>>,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Socket>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Dialer {
            address,
            timeout,
            security,
        } = self.clone();
        async move {
            let socket = dial(&address, timeout, security.as_deref()).await?;
            Ok(TokioIo::new(socket))
        }
        .boxed()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_members_can_update_their_address() {
        let addresses = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        let cluster = Cluster::new(9, 1, 7, 0, addresses, &Config::default());
        cluster.set_address(2, "c:1");
        cluster.set_address(1, "d:1");
        cluster.set_address(3, "e:1");
        assert_eq!(cluster.address(2).as_deref(), Some("c:1"));
        assert_eq!(cluster.address(1).as_deref(), Some("a:1"));
        assert!(!cluster.is_member(3));
        assert_eq!(cluster.others(), [2]);
    }

    #[test]
    fn removed_and_outdated_stores_are_refused() {
        let address = |id: u64| (id, format!("{id}:1"));
        let addresses = BTreeMap::from([1, 2, 3].map(address));
        let cluster = Cluster::new(9, 1, 7, 0, addresses, &Config::default());
        assert_eq!(cluster.refusal(2, 0), None);
        let remote = ClusterDecisions {
            level: 1,
            // Store 1 is this store, so it stays in its own address book although it was removed.
            left_out: vec![1, 3],
            in_use: 0,
            ..ClusterDecisions::default()
        };
        cluster.merge(&remote).unwrap();
        assert_eq!(cluster.others(), [2]);
        assert!(cluster.is_member(1) && !cluster.is_member(3));
        assert!(cluster.refusal(2, 0).unwrap().contains("level 0"));
        assert_eq!(cluster.refusal(2, 1), None);
        assert!(cluster.refusal(3, 1).unwrap().contains("store forget"));
    }
}
