//! Keyspaces for API v2. Only DEFAULT exists.
//!
//! API v2 clients load their keyspace first, and fail if they cannot. Its ID is fixed, so every
//! node responds locally.

use std::sync::Arc;

use strata_proto::keyspacepb::keyspace_server::Keyspace;
use strata_proto::keyspacepb::{
    KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest, LoadKeyspaceResponse,
};
use strata_proto::pdpb::ErrorType;
use tonic::{Request, Response, Status};

use super::locate::Locator;
use super::response;

/// The keyspace for clients that specify none. Its ID is 0.
const DEFAULT_KEYSPACE: &str = "DEFAULT";

/// Serves `keyspacepb.Keyspace`.
pub(crate) struct KeyspaceService {
    pub(crate) locator: Arc<Locator>,
}

#[tonic::async_trait]
impl Keyspace for KeyspaceService {
    async fn load_keyspace(
        &self,
        request: Request<LoadKeyspaceRequest>,
    ) -> Result<Response<LoadKeyspaceResponse>, Status> {
        let deadline = self.locator.members_deadline(request.metadata());
        let cluster_id = self
            .locator
            .cluster
            .wait_for_client_cluster_id(deadline)
            .await?;
        let LoadKeyspaceRequest { header, name } = request.into_inner();
        response::check_header(header.as_ref(), cluster_id)?;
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
