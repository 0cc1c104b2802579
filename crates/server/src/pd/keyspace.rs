//! Resolves the names of keyspaces. API v2 clients load their keyspace first, and fail if they
//! cannot.
//!
//! Like PD, this service also returns a keyspace that is disabled, and includes its state. The Go
//! client then refuses to connect. The Rust client ignores the state, but the stores refuse its
//! writes.

use std::time::{Duration, Instant};

use strata_control::{CallError, response};
use strata_proto::keyspacepb::{LoadKeyspaceRequest, LoadKeyspaceResponse};
use strata_proto::pdpb::ErrorType;
use tonic::{Request, Response};

use super::PdService;
use super::header::await_cluster_id;
use crate::rpc::forwarding::status;
use crate::rpc::handlers::RpcResult;

impl PdService {
    /// Serves the only call of `keyspacepb.Keyspace`.
    pub(super) async fn load_keyspace(
        &self,
        request: Request<LoadKeyspaceRequest>,
        time: Duration,
    ) -> RpcResult<LoadKeyspaceResponse> {
        let started = Instant::now();
        let LoadKeyspaceRequest { header, name } = request.into_inner();
        let cluster_id = await_cluster_id(&self.control, header, time).await?;
        let left = time.saturating_sub(started.elapsed());
        let response = match self.control.load_keyspace(&name, left).await {
            Ok(keyspace) => LoadKeyspaceResponse {
                header: response::header(cluster_id),
                keyspace: Some(keyspace),
            },
            // Set the error field. Without it, a Go client would proceed as if the keyspace
            // existed.
            Err(CallError::NotFound(message)) => LoadKeyspaceResponse {
                header: response::error_header(cluster_id, ErrorType::EntryNotFound, message),
                keyspace: None,
            },
            Err(error) => return Err(status(error)),
        };
        Ok(Response::new(response))
    }
}
