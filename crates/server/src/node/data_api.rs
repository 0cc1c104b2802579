//! Connects an implementation of the HTTP API to a node.

use std::sync::Arc;

use strata_net::Security;
use tokio::sync::watch;

use super::Node;
use crate::config::options::{NodeError, NodeOptions};
use crate::config::sizing::Budgets;
use crate::http::Browser;
use crate::rpc::data_api::{ApiRunner, DataApi};

/// Creates a node's HTTP API.
pub type NewApi = fn(ApiContext) -> Arc<dyn DataApi>;

/// What the HTTP API needs from its node.
pub struct ApiContext {
    /// The address at which the node reaches itself.
    pub endpoint: String,
    /// Returns the ID of the node's cluster.
    pub cluster_id: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The node's certificates.
    pub security: Option<Arc<Security>>,
    /// The budget for bodies, responses and watches.
    pub memory_bytes: usize,
    /// The advertised host and `server.http-hosts`, in lower case and without ports.
    pub hosts: Vec<String>,
    /// Returns the node's copy of the cluster setting `http-api`.
    pub is_enabled: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns whether the node cannot reach a majority.
    pub is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Becomes true when the node is stopping, so that the HTTP API must end its watches and its
    /// waiting requests.
    pub stopping: watch::Receiver<bool>,
}

impl Node {
    pub(super) fn start_api(
        &mut self,
        options: &NodeOptions,
        new_api: NewApi,
    ) -> Result<(), NodeError> {
        let cluster = self.control.cluster().clone();
        let (control, own) = (self.control.clone(), cluster.clone());
        let endpoint = options.advertised();
        let host = endpoint.rsplit_once(':').map(|(host, _)| host);
        let api = new_api(ApiContext {
            endpoint: endpoint.to_owned(),
            cluster_id: Arc::new(move || own.client_cluster_id()),
            security: self.host.connections.connector.security.clone(),
            memory_bytes: Budgets::of(&self.config).http_api as usize,
            hosts: self
                .config
                .http_hosts()
                .chain(host)
                .map(str::to_ascii_lowercase)
                .collect(),
            is_enabled: Arc::new(move || {
                cluster
                    .decisions()
                    .http_api
                    .is_some_and(|switch| switch.enabled)
            }),
            is_cut_off: Arc::new(move || {
                control.connectivity().is_some_and(|links| links.is_cut_off)
            }),
            stopping: self.stop_api.subscribe(),
        });
        let runner = ApiRunner::start(Arc::new(Browser::new(api)), &self.host.metrics)
            .map_err(|error| NodeError::Refused(format!("cannot start the HTTP API: {error}")))?;
        self.api = Some(Arc::new(runner));
        Ok(())
    }
}
