//! Resolves the names of keyspaces. API v2 clients load their keyspace first, and fail if they
//! cannot.
//!
//! Like PD, this service also returns a keyspace that is disabled, and includes its state. The Go
//! client then refuses to connect. The Rust client ignores the state, but the stores refuse its
//! writes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use strata_control::{CallError, Control, response};
use strata_proto::keyspacepb::{LoadKeyspaceRequest, LoadKeyspaceResponse};
use strata_proto::pdpb::ErrorType;
use strata_proto::rpc;
use tonic::{Request, Response};

use super::header::await_cluster_id;
use crate::add_handlers;
use crate::rpc::forwarding::status;
use crate::rpc::handlers::{Handlers, RpcResult};

/// Serves `keyspacepb.Keyspace`.
pub(crate) struct KeyspaceService {
    pub(crate) control: Arc<Control>,
}

impl KeyspaceService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(&self),
            rpc::keyspace::LoadKeyspace => load_keyspace,
        );
    }

    async fn load_keyspace(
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
