//! Reports whether this node serves clients. `grpc.health.v1.Health` and `/healthz` always agree.
//!
//! Published clients consider a store dead if it does not respond with SERVING, and poll it until it
//! does.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, Stream};
use strata_control::Control;
use strata_proto::healthpb::health_check_response::ServingStatus;
use strata_proto::healthpb::{HealthCheckRequest, HealthCheckResponse};
use strata_proto::keyspacepb::keyspace_server;
use strata_proto::pdpb::pd_server;
use strata_proto::rpc;
use strata_proto::stratapb::{bulk_server, clerk_server, store_transport_server, strata_server};
use strata_proto::tikvpb::tikv_server;
use tokio::sync::watch;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use crate::add_handlers;
use crate::rpc::handlers::{Handlers, RpcResult};

/// The services that can be checked by name. The empty name refers to the whole node.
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
/// How often a watch checks whether the status has changed.
const WATCH_POLL: Duration = Duration::from_millis(100);

/// Serves `grpc.health.v1.Health`.
#[derive(Clone)]
pub(crate) struct HealthService {
    pub(crate) control: Arc<Control>,
    /// Becomes true when the node is stopping and its streams must end.
    pub(crate) stopping: watch::Receiver<bool>,
}

impl HealthService {
    fn status(&self, service: &str) -> ServingStatus {
        if !SERVICES.contains(&service) {
            return ServingStatus::ServiceUnknown;
        }
        match self.control.unready_reason() {
            None => ServingStatus::Serving,
            Some(_) => ServingStatus::NotServing,
        }
    }

    /// Streams the current status and every change, until the node closes its streams.
    fn changes(self, service: String) -> impl Stream<Item = Result<HealthCheckResponse, Status>> {
        stream::unfold((self, None), move |(mut this, last_sent)| {
            let service = service.clone();
            async move {
                loop {
                    let status = this.status(&service);
                    if last_sent != Some(status) {
                        return Some((Ok(response(status)), (this, Some(status))));
                    }
                    // Check for shutdown only after sending the status, so that a watcher still
                    // receives NOT_SERVING.
                    if *this.stopping.borrow() {
                        return None;
                    }
                    tokio::select! {
                        () = tokio::time::sleep(WATCH_POLL) => {}
                        stopping = this.stopping.wait_for(|stopping| *stopping) => {
                            // An error means that the node has already stopped.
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

impl HealthService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(&self),
            rpc::health::Check => check,
        );
        add_handlers!(handlers.server_streaming(&self),
            rpc::health::Watch => watch,
        );
    }

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
        _: Duration,
    ) -> RpcResult<HealthCheckResponse> {
        match self.status(&request.into_inner().service) {
            ServingStatus::ServiceUnknown => {
                Err(Status::not_found("this node has no such service"))
            }
            status => Ok(Response::new(response(status))),
        }
    }

    /// Streams the status of a service. As the protocol specifies, an unknown service is reported
    /// as a status rather than an error.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
        _: Duration,
    ) -> RpcResult<BoxStream<HealthCheckResponse>> {
        let changes = self.clone().changes(request.into_inner().service);
        Ok(Response::new(Box::pin(changes)))
    }
}
