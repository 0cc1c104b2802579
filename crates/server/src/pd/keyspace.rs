//! Keyspaces for API v2. Only DEFAULT exists.
//!
//! API v2 clients load their keyspace first, and fail if they cannot. Its ID is fixed, so every
//! node responds locally.

use std::sync::Arc;

use strata_control::{Control, response};
use strata_proto::keyspacepb::keyspace_server::Keyspace;
use strata_proto::keyspacepb::{
    KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest, LoadKeyspaceResponse,
};
use strata_proto::pdpb::ErrorType;
use tonic::{Request, Response, Status};

use super::header::await_cluster_id;
use crate::rpc::deadline::election_time;

/// The keyspace for clients that specify none. Its ID is 0.
const DEFAULT_KEYSPACE: &str = "DEFAULT";

/// Serves `keyspacepb.Keyspace`.
pub(crate) struct KeyspaceService {
    pub(crate) control: Arc<Control>,
}

#[tonic::async_trait]
impl Keyspace for KeyspaceService {
    async fn load_keyspace(
        &self,
        request: Request<LoadKeyspaceRequest>,
    ) -> Result<Response<LoadKeyspaceResponse>, Status> {
        let time = election_time(request.metadata());
        let LoadKeyspaceRequest { header, name } = request.into_inner();
        let cluster_id = await_cluster_id(&self.control, header, time).await?;
        let response = if name == DEFAULT_KEYSPACE {
            LoadKeyspaceResponse {
                header: response::header(cluster_id),
                keyspace: Some(KeyspaceMeta {
                    name,
                    state: KeyspaceState::Enabled.into(),
                    ..Default::default()
                }),
            }
        } else {
            // The error must be set, or a Go client would use the missing keyspace.
            let message = format!("keyspace {name:?} does not exist; use {DEFAULT_KEYSPACE}");
            LoadKeyspaceResponse {
                header: response::error_header(cluster_id, ErrorType::EntryNotFound, message),
                keyspace: None,
            }
        };
        Ok(Response::new(response))
    }
}
