//! Connects the [`TxnService`] to this node's store, clock and connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_control::Control;
use strata_keys::Space;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{CoordinateResponse, coordinate_request};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_raftstore::{
    Error, ReadClass, ReadJob, ReplyFn, RequestBody, StoreHandle, StoreMetrics,
};
use strata_txn::{ClusterView, Host, Request, Response, TxnOptions, TxnService, Wait};
use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::connections::Connections;
use crate::trace::Stages;

struct NodeTxnHost {
    service: Weak<TxnService>,
    store: StoreHandle,
    metrics: Arc<StoreMetrics>,
    control: Arc<Control>,
    connections: Arc<Connections>,
    /// Maximum size of a response from another store, in bytes.
    message_bytes_max: usize,
}

/// Creates the node's transaction service.
pub fn txn_service(
    store: StoreHandle,
    control: Arc<Control>,
    connections: Arc<Connections>,
    config: &Config,
) -> Arc<TxnService> {
    let options = TxnOptions {
        max_key_bytes: config.store.max_key_size.bytes(),
        max_entry_bytes: config.raft.max_entry_size.bytes(),
        max_response_bytes: config.store.max_answer_size.bytes(),
        gc: control.options().gc,
    };
    Arc::new_cyclic(|service| {
        let host = NodeTxnHost {
            service: service.clone(),
            metrics: store.metrics(),
            store,
            control,
            connections,
            message_bytes_max: config.server.max_message_size.bytes(),
        };
        TxnService::new(Arc::new(host), options)
    })
}

impl NodeTxnHost {
    fn left(&self, deadline: Duration) -> Duration {
        deadline.saturating_sub(self.store.now())
    }

    fn until<T>(&self, deadline: Duration, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.left(deadline));
        request
    }

    async fn send_remote(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> Option<Response> {
        let mut client = TikvClient::new(self.connections.channel(store_id)?)
            .max_decoding_message_size(self.message_bytes_max);
        macro_rules! send {
            ($($command:ident => $call:ident,)*) => {
                match request {
                    $(Request::$command(message) => {
                        let response = client.$call(self.until(deadline, message)).await.ok()?.into_inner();
                        response.region_error.is_none().then_some(Response::$command(response))
                    })*
                    other => unreachable!("stores do not send {other:?}"),
                }
            };
        }
        send! {
            CheckTxnStatus => kv_check_txn_status,
            CheckSecondaryLocks => kv_check_secondary_locks,
            DeleteRange => kv_delete_range,
        }
    }

    /// Executes a request on this store directly instead of over the network, because a node may be
    /// unable to reach its own advertised address.
    async fn send_local(&self, request: Request, deadline: Duration) -> Option<Response> {
        match self.service.upgrade()?.execute(request, deadline).await {
            Ok(response) => Some(response),
            Err(refused) => match refused.refusal.clone() {
                strata_txn::Refusal::Abort(text) => Some(refused.into_response(|_| Err(text))),
                _ => None,
            },
        }
    }
}

impl Host for NodeTxnHost {
    fn store_id(&self) -> u64 {
        self.control.cluster().store_id
    }

    fn now(&self) -> Duration {
        self.store.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(sleep(self.left(at)))
    }

    fn execute(&self, request: strata_raftstore::Request, reply: ReplyFn) {
        let is_write = matches!(request.body, RequestBody::Changes(_));
        let token = self.store.execute(request, reply);
        if is_write {
            Stages::with_polled(|stages| stages.timeline = token.timeline());
        }
        token.detach();
    }

    fn note_wait(&self, wait: Option<Wait>) {
        Stages::with_polled(|stages| stages.note_wait(wait, self.store.now()));
    }

    fn note_skipped(&self, versions: u64) {
        Stages::with_polled(|stages| {
            stages.skipped_versions = versions.try_into().unwrap_or(u32::MAX)
        });
    }

    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), Error> {
        self.store.run_read(class, job)
    }

    fn sample_keys(&self, region: &Region, space: Space, keys: &[Bytes], is_write: bool) {
        self.metrics
            .key_samples
            .note_transactional(region, space, keys, is_write);
    }

    fn cluster(&self) -> &dyn ClusterView {
        &*self.control
    }

    fn coordinate(
        &self,
        request: coordinate_request::Body,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<CoordinateResponse, String>> {
        Box::pin(self.control.coordinate(request, deadline))
    }

    fn send(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move {
            match store_id == self.store_id() {
                true => self.send_local(request, deadline).await,
                false => timeout(
                    self.left(deadline),
                    self.send_remote(store_id, request, deadline),
                )
                .await
                .ok()?,
            }
        })
    }
}
