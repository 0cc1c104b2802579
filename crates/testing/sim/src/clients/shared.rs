//! A production client that a test calls directly, from any number of tasks.

use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::RemoteHandle;
use strata_client::{Options, RawClient};

use super::Client;
use super::attempts::Attempt;
use super::calls::AttemptResult;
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

    /// Holds the client's next request back, as a proxy might, and breaks its connection. The returned
    /// future delivers the request.
    ///
    /// # Panics
    /// The future panics if another request was held instead.
    pub fn hold_next_request(&self) -> impl Future<Output = AttemptResult> + use<> {
        let ((diversion, held), transport) = (oneshot::channel(), self.transport.clone());
        *transport.diversion.lock().expect("no panic") = Some(diversion);
        async move { transport.attempt(held.await.expect("a request")).await }
    }

    /// Returns the requests that the client has sent, in order.
    #[must_use]
    pub fn attempts<'a>(&self, cluster: &'a Cluster) -> &'a [Attempt] {
        &cluster.clients[&self.transport.client].attempts
    }
}
