//! Whether this node serves clients, by `grpc.health.v1.Health` and by `/healthz`: one answer for
//! both.
//!
//! It does once its store takes part in the cluster and knows its ID, until the node begins to stop. Published
//! clients take a store that does not answer SERVING for dead, and ask until it does.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, Stream};
use strata_proto::keyspacepb::keyspace_server;
use strata_proto::pdpb::pd_server;
use strata_proto::stratapb::{bulk_server, clerk_server, store_transport_server, strata_server};
use strata_proto::tikvpb::tikv_server;
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health as HealthCalls;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::Cluster;
use super::client_id::BOOTSTRAPPING;
use crate::transport::Admission;

/// The services that can be asked for by name; the empty name is the node itself.
const SERVICES: [&str; 8] = [
    "",
    tikv_server::SERVICE_NAME,
    pd_server::SERVICE_NAME,
    keyspace_server::SERVICE_NAME,
    strata_server::SERVICE_NAME,
    clerk_server::SERVICE_NAME,
    bulk_server::SERVICE_NAME,
    store_transport_server::SERVICE_NAME,
];
/// Pause between two checks whether the status has changed since a watcher's last answer.
const WATCH_POLL: Duration = Duration::from_millis(100);

/// Whether this node serves clients.
pub(crate) struct Health {
    admission: Arc<Admission>,
    cluster: Arc<Cluster>,
    leaving: AtomicBool,
}

impl Health {
    pub(crate) fn new(admission: Arc<Admission>, cluster: Arc<Cluster>) -> Self {
        Health {
            admission,
            cluster,
            leaving: AtomicBool::new(false),
        }
    }

    /// The node begins to stop: it reports that it does not serve, and still answers calls.
    pub(crate) fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.admission.is_admitted()
    }

    /// Why the node does not serve; `None`: it does.
    pub(crate) fn fault(&self) -> Option<String> {
        if self.is_leaving() {
            return Some("this node is stopping".to_owned());
        }
        // Read before the admission: once the store is admitted, no store is missing.
        let missing = self.admission.missing();
        if !self.admission.is_admitted() {
            return Some(format!(
                "waiting for stores {missing:?} to record this store's data directory"
            ));
        }
        (self.cluster.client_cluster_id() == 0).then(|| BOOTSTRAPPING.to_owned())
    }
}

/// Serves `grpc.health.v1.Health`.
#[derive(Clone)]
pub(crate) struct HealthService {
    pub(crate) health: Arc<Health>,
    /// Set when streams have to end.
    pub(crate) stopping: watch::Receiver<bool>,
}

impl HealthService {
    fn status(&self, service: &str) -> ServingStatus {
        if !SERVICES.contains(&service) {
            return ServingStatus::ServiceUnknown;
        }
        match self.health.fault() {
            None => ServingStatus::Serving,
            Some(_) => ServingStatus::NotServing,
        }
    }

    /// The status now and whenever it has changed, until the node ends its streams.
    fn changes(self, service: String) -> impl Stream<Item = Result<HealthCheckResponse, Status>> {
        stream::unfold((self, None), move |(mut asked, told)| {
            let service = service.clone();
            async move {
                loop {
                    let status = asked.status(&service);
                    if told != Some(status) {
                        return Some((Ok(response(status)), (asked, Some(status))));
                    }
                    // Checked after the status, so that a watcher still learns that the node stops.
                    if *asked.stopping.borrow() {
                        return None;
                    }
                    tokio::select! {
                        () = tokio::time::sleep(WATCH_POLL) => {}
                        stopping = asked.stopping.wait_for(|stopping| *stopping) => {
                            // An error: the node is gone already.
                            if stopping.is_err() {
                                return None;
                            }
                        }
                    }
                }
            }
        })
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl HealthCalls for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.into_inner().service) {
            ServingStatus::ServiceUnknown => {
                Err(Status::not_found("this node has no such service"))
            }
            status => Ok(Response::new(response(status))),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    /// A service that is unknown is no error here but a status, as the protocol has it.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let changes = self.clone().changes(request.into_inner().service);
        Ok(Response::new(Box::pin(changes)))
    }
}
