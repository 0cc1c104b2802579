//! What a gateway needs from its node.

use std::sync::Arc;

use strata_client::Security;
use strata_client::internal::OwnNode;

/// A lookup by a user's name.
type OfUser<T> = Arc<dyn Fn(&str) -> T + Send + Sync>;

/// What a gateway needs from its node.
pub struct Settings {
    /// The node, which the gateway calls in process.
    pub node: OwnNode,
    /// The node's certificates, if the cluster uses TLS.
    pub security: Option<Arc<Security>>,
    /// The memory for bodies and responses. That of watches is separate, and in proportion.
    pub memory_bytes: usize,
    /// The memory that waiting requests, watchers and their feeds take while nothing changes.
    pub wait_bytes: usize,
    /// The host names that a plaintext request may use, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Returns whether the cluster has enabled the API.
    pub is_enabled: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns whether the node cannot reach a majority.
    pub is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns the names of the keyspaces that the user with this name may read.
    pub keyspaces: Arc<dyn Fn(String) -> Vec<String> + Send + Sync>,
    /// Returns the keyspace of a request that names none: the user's only grant, if that is one.
    pub default_keyspace: OfUser<Option<String>>,
    /// Becomes true when the node stops.
    pub stopping: tokio::sync::watch::Receiver<bool>,
}
