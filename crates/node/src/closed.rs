//! Keeps a new cluster from being open by accident.
//!
//! * Beyond loopback, a node creates a cluster only with TLS, or with `--insecure`.
//! * With TLS, the cluster enforces grants from its first request. Its first users are `admin` and
//!   the initial nodes, whose names this module reads from the certificates at their addresses.
//!
//! Neither rule applies to a cluster that exists. `strata why` reports one that is open.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use slog::{Logger, warn};
use strata_control::Cluster;
use strata_server::config::{Config, Switch};
use strata_server::{Connector, NodeError, NodeOptions};
use tokio::task::spawn_blocking;

/// Pause between two attempts to see the certificates of the initial stores.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns whether a cluster that this node creates enforces grants.
pub(crate) fn begins_closed(config: &Config) -> bool {
    let security = &config.security;
    !security.ca_path.is_empty()
        && security.transition == Switch::Off
        && security.insecure == Switch::Off
}

/// Returns whether other machines can connect to a node that listens at this address.
pub(crate) fn is_exposed(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

/// Checks a node that is about to create a cluster, and listens beyond loopback.
///
/// # Errors
/// The node would create a cluster that is open to anyone, and the operator has not asked for that.
pub(crate) fn check_exposed(options: &NodeOptions) -> Result<(), NodeError> {
    let is_intended = options.config.security.insecure == Switch::On;
    if is_intended || begins_closed(&options.config) {
        return Ok(());
    }
    Err(NodeError::Usage(format!(
        "a new cluster at {} would give full access to anyone who can connect: prepare one with TLS \
         by `strata init cluster --nodes {}`, or repeat this command with --insecure \
         (STRATA_SECURITY_INSECURE=on)",
        options.addr,
        Vec::from_iter(options.initial_cluster.values().cloned()).join(",")
    )))
}

/// The users of the initial stores, by store ID.
pub(crate) struct InitialNames {
    cluster: Arc<Cluster>,
    connector: Connector,
    names: BTreeMap<u64, String>,
}

impl InitialNames {
    /// Records this node's own name, which must happen before it serves.
    ///
    /// # Errors
    /// The policy could not be persisted.
    pub(crate) async fn new(
        cluster: Arc<Cluster>,
        connector: Connector,
    ) -> Result<Self, NodeError> {
        let mut names = BTreeMap::new();
        if let Some(security) = &connector.security
            && cluster.has_provisional_policy()
            && cluster.ident().initial_stores.contains(&cluster.store_id)
        {
            let own = &security.credentials;
            let name = own.last_name().or_else(|| own.name()).unwrap_or_default();
            strata_access::check_user_name(&name).map_err(|rule| {
                NodeError::Refused(format!(
                    "the node's certificate names no user ({rule}): issue one with a common name"
                ))
            })?;
            names.insert(cluster.store_id, name);
        }
        let known = InitialNames {
            cluster,
            connector,
            names,
        };
        known.publish().await.map_err(NodeError::Refused)?;
        Ok(known)
    }

    /// Connects to the other initial stores until the policy is complete. A new cluster waits for
    /// all of them anyway, and the transport reports why one cannot be reached.
    pub(crate) async fn complete(mut self, logger: Logger) {
        while self.cluster.has_provisional_policy() {
            let mut missing = self.cluster.ident().initial_stores.clone();
            missing.retain(|id| !self.names.contains_key(id));
            let calls = missing.iter().map(|id| self.name_of(*id));
            let found = futures::future::join_all(calls).await;
            self.names.extend(found.into_iter().flatten());
            if let Err(reason) = self.publish().await {
                warn!(logger, "cannot store the access policy"; "reason" => reason);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the name in a store's certificate. The TLS handshake proves that the cluster's CA has
    /// issued it for the store's host, which is the reason to trust any node.
    async fn name_of(&self, store_id: u64) -> Option<(u64, String)> {
        let Connector { config, security } = &self.connector;
        let address = self.cluster.address(store_id)?;
        let socket = strata_net::dial(&address, config.handshake_time, security.as_deref());
        let socket = socket.await.ok()?;
        let name = socket.remote_last_name().or_else(|| socket.remote_name())?;
        strata_access::check_user_name(&name).ok()?;
        Some((store_id, name))
    }

    async fn publish(&self) -> Result<(), String> {
        let (cluster, names) = (
            self.cluster.clone(),
            Vec::from_iter(self.names.values().cloned()),
        );
        let published = spawn_blocking(move || cluster.name_initial_stores(&names)).await;
        published.map_err(|error| error.to_string())?
    }
}
