//! A production client that a test calls directly, from any number of tasks.

use std::time::Duration;

use futures::FutureExt;
use futures::future::RemoteHandle;
use strata_client::{Options, RawClient};

use super::Client;
use super::attempts::Attempt;
use super::transport::Transport;
use crate::cluster::Cluster;

/// A [`RawClient`] with the default options. The history records its requests.
pub struct SharedClient {
    transport: Transport,
    client: RawClient,
}

impl SharedClient {
    /// Runs the cluster until a new client has connected.
    ///
    /// # Panics
    /// If no store responds.
    pub fn connect(cluster: &mut Cluster) -> Self {
        let id = Client::default().register(cluster);
        let transport = Transport::new(cluster, id);
        let stores = cluster.store_ids();
        let options = Options {
            seed: id,
            ..Options::default()
        };
        let connecting = async move {
            let client = transport.connect(&stores, options).await.ok()?;
            Some(SharedClient { transport, client })
        };
        let connected = cluster.run_task_until(Duration::MAX, connecting);
        connected.flatten().expect("a store responds")
    }

    /// Starts a caller, which runs while the cluster does. Dropping the handle cancels it.
    pub fn spawn<F>(&self, caller: impl FnOnce(RawClient) -> F) -> RemoteHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (task, handle) = caller(self.client.clone()).remote_handle();
        self.transport.port.spawn(Box::pin(task));
        handle
    }

    /// Returns the requests that the client has sent, in order.
    #[must_use]
    pub fn attempts<'a>(&self, cluster: &'a Cluster) -> &'a [Attempt] {
        &cluster.clients[&self.transport.client].attempts
    }
}
