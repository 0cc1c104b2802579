//! Connects the [`TxnService`] to this node's store, clock and connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_proto::metapb::{Peer, Region};
use strata_proto::pdpb::pd_server::Pd;
use strata_proto::pdpb::{GetAllStoresRequest, GetRegionRequest};
use strata_proto::stratapb::{CoordinateResponse, Version1Use, coordinate_request};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_raftstore::{
    Error, ReadClass, ReadJob, ReplyFn, SYSTEM_REGION_ID, StoreHandle, StoreMetrics,
    TRANSACTION_LEVEL,
};
use strata_scheduler::level_of;
use strata_storage::Cf;
use strata_txn::{GcOptions, Host, Request, Response, TxnOptions, TxnService};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::config::Config;
use crate::overview::Overview;
use crate::pd::{Locator, PdService};

struct NodeHost {
    service: Weak<TxnService>,
    store: StoreHandle,
    metrics: Arc<StoreMetrics>,
    cluster: Arc<Cluster>,
    locator: Arc<Locator>,
    pd: PdService,
    overview: Weak<Overview>,
    /// Maximum size of a response from another store, in bytes.
    message_bytes_max: usize,
}

/// Creates the node's transaction service.
pub(crate) fn txn_service(
    locator: Arc<Locator>,
    pd: PdService,
    overview: Arc<Overview>,
    config: &Config,
) -> Arc<TxnService> {
    let options = TxnOptions {
        max_key_bytes: config.store.max_key_size.bytes(),
        max_entry_bytes: config.raft.max_entry_size.bytes(),
        max_response_bytes: config.store.max_answer_size.bytes(),
        gc: GcOptions {
            life_time: config.gc.life_time,
        },
    };
    Arc::new_cyclic(|service| {
        let host = NodeHost {
            service: service.clone(),
            store: locator.store.clone(),
            metrics: locator.store.metrics(),
            cluster: locator.cluster.clone(),
            locator,
            pd,
            overview: Arc::downgrade(&overview),
            message_bytes_max: config.server.max_message_size.bytes(),
        };
        TxnService::new(Arc::new(host), options)
    })
}

impl NodeHost {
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
        let mut client = TikvClient::new(self.cluster.channel(store_id)?)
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

    /// Executes a request without using the port, because a node may be unable to reach its own
    /// advertised address.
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

impl Host for NodeHost {
    fn store_id(&self) -> u64 {
        self.cluster.store_id
    }

    fn now(&self) -> Duration {
        self.store.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(sleep(self.left(at)))
    }

    fn execute(&self, request: strata_raftstore::Request, reply: ReplyFn) {
        self.store.execute(request, reply).detach();
    }

    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), Error> {
        self.store.run_read(class, job)
    }

    fn sample_keys(&self, region: &Region, keys: &[Bytes], is_write: bool) {
        self.metrics
            .key_samples
            .note_transactional(region, keys, is_write);
    }

    fn led_regions(&self) -> Vec<(Region, u64)> {
        let is_own = |leader: Peer| leader.store_id == self.cluster.store_id;
        let regions = self.store.regions().into_iter();
        let led = regions.filter(|summary| {
            summary.region.id != SYSTEM_REGION_ID && summary.leader.is_some_and(is_own)
        });
        led.map(|summary| (summary.region, summary.term)).collect()
    }

    fn cluster_level(&self) -> u64 {
        self.cluster.decisions().in_use().get()
    }

    fn outdated_store(&self, deadline: Duration) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move {
            let request = GetAllStoresRequest {
                exclude_tombstone_stores: true,
                ..GetAllStoresRequest::default()
            };
            let stores = self
                .pd
                .get_all_stores(self.until(deadline, request))
                .await
                .ok()?
                .into_inner()
                .stores;
            // Skip stores without a version, which have not reported yet.
            let outdated = stores
                .iter()
                .find(|store| !store.version.is_empty() && level_of(store) < TRANSACTION_LEVEL);
            outdated.map(|store| store.id)
        })
    }

    fn v1_use(&self) -> Version1Use {
        self.cluster.decisions().known().v1()
    }

    /// Estimates the size of the cluster's raw API v1 data. Uses the sizes of all stores, because
    /// this store may have just joined; its own size is only a lower bound.
    fn raw_v1_bytes(&self) -> u64 {
        let stores = self.cluster.addresses().len() as u64;
        let listed = self
            .cluster
            .decisions()
            .known()
            .stores
            .as_ref()
            .map(|list| list.replicas);
        let replicas = u64::from(listed.unwrap_or(self.locator.settings().bootstrap_replicas));
        let own = self.store.family_bytes(Cf::Raw);
        let others = self
            .overview
            .upgrade()
            .map_or(0, |overview| overview.others_raw_v1_bytes());
        own.max(own.saturating_add(others) / replicas.min(stores).max(1))
    }

    fn request_transactional_v1(&self) {
        self.cluster
            .decisions()
            .request_v1(Version1Use::Transactional);
    }

    fn coordinate(
        &self,
        request: coordinate_request::Body,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<CoordinateResponse, String>> {
        Box::pin(async move {
            let response = self
                .locator
                .coordinate(request, Instant::now() + self.left(deadline), false)
                .await;
            response.map_err(|status| status.message().to_owned())
        })
    }

    fn locate(&self, boundary: Bytes, deadline: Duration) -> BoxFuture<'_, Option<(Region, Peer)>> {
        Box::pin(async move {
            let request = GetRegionRequest {
                region_key: boundary,
                ..GetRegionRequest::default()
            };
            let found = self
                .pd
                .get_region(self.until(deadline, request))
                .await
                .ok()?
                .into_inner();
            found.region.zip(found.leader)
        })
    }

    fn send(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move {
            match store_id == self.cluster.store_id {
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
