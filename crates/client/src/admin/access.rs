//! Manages users, their grants, and keyspaces.

use std::time::Duration;

use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{
    ChangeAccessRequest, ChangeAccessResponse, ChangeKeyspaceRequest, ChangeKeyspaceResponse,
    ChangeQuota, GetAccessRequest, GetAccessResponse, HttpApiRequest, HttpApiResponse,
};
use tokio::time::Instant;

use super::{Admin, Client};
use crate::error::{Error, Result, first_line};

/// Minimum timeout of an attempt. One change can take 6 s, because the scheduler may wait 3 s for
/// an unresponsive store, and may do so twice.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(8);
/// Interval between requests while a keyspace is being changed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a keyspace change may go without progress before the call fails. If the operation
/// timeout is longer than this, the client uses the operation timeout instead.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

impl Admin {
    pub(super) fn access_attempt_timeout(&self) -> Duration {
        ATTEMPT_TIMEOUT_MIN.max(self.scheduler.options().attempt_timeout)
    }

    /// Changes a user, grant or quota, or enables or disables access control. The response names
    /// the stores that have not confirmed the change.
    ///
    /// # Errors
    /// * [`Error::NotFound`] if the user, grant, quota or keyspace does not exist.
    /// * [`Error::Unknown`] if a removal finds nothing to remove after the response to an earlier
    ///   attempt was lost. That attempt may have succeeded.
    /// * [`Error::Refused`] if the change is not possible.
    /// * [`Error::Exhausted`] if no node responds in time. The change may still take effect.
    pub async fn change_access(&self, change: Change) -> Result<ChangeAccessResponse> {
        let is_removal = matches!(
            change,
            Change::RemoveUser(_)
                | Change::Revoke(_)
                | Change::RevokeToken(_)
                | Change::Quota(ChangeQuota {
                    limit_bytes: None,
                    ..
                })
        );
        let request = ChangeAccessRequest {
            caller: String::new(),
            caller_names: None,
            change: Some(change),
        };
        let mut was_lost = false;
        let response = self
            .call_any_node_within(
                self.access_attempt_timeout(),
                &mut was_lost,
                request,
                Client::change_access,
            )
            .await;
        response.map_err(|error| match name_missing(error) {
            Error::NotFound(name) if is_removal && was_lost => Error::Unknown {
                last: format!("{name} does not exist, but an attempt whose response was lost may have removed it"),
            },
            error => error,
        })
    }

    /// Returns the users, grants and keyspaces. If `with_stores` is set, also returns the access
    /// control state of each store.
    ///
    /// # Errors
    /// [`Error::Refused`] if the caller is not an administrator, and [`Error::Exhausted`] if no node
    /// responds in time.
    pub async fn access(&self, with_stores: bool) -> Result<GetAccessResponse> {
        let request = GetAccessRequest { with_stores };
        self.call_any_node_within(
            self.access_attempt_timeout(),
            &mut false,
            request,
            Client::get_access,
        )
        .await
    }

    /// Returns whether nodes serve the HTTP API.
    ///
    /// # Errors
    /// As for [`Admin::access`].
    pub async fn http_api(&self) -> Result<bool> {
        Ok(self.call_http_api(None).await?.enabled)
    }

    /// Enables or disables the HTTP API. Returns the stores that have not confirmed the change.
    ///
    /// # Errors
    /// As for [`Admin::access`]. After a timeout, the change may still take effect.
    pub async fn set_http_api(&self, enable: bool) -> Result<Vec<u64>> {
        Ok(self.call_http_api(Some(enable)).await?.unconfirmed)
    }

    async fn call_http_api(&self, enable: Option<bool>) -> Result<HttpApiResponse> {
        let request = HttpApiRequest { enable };
        self.call_any_node_within(
            self.access_attempt_timeout(),
            &mut false,
            request,
            Client::http_api,
        )
        .await
    }

    /// Creates, disables, enables or deletes a keyspace, and waits until that is complete. The
    /// operation timeout applies to each request.
    ///
    /// # Errors
    /// * [`Error::NotFound`] if the keyspace does not exist.
    /// * [`Error::Refused`] if the change is not possible.
    /// * [`Error::Exhausted`] if no node responds in time, or the change makes no progress for a
    ///   minute. Repeat the call to continue the change.
    pub async fn change_keyspace(
        &self,
        mut request: ChangeKeyspaceRequest,
    ) -> Result<ChangeKeyspaceResponse> {
        // Identify the keyspace to delete by its ID. The request is repeated until the deletion is
        // complete, and by then the name may be unknown or may belong to a new keyspace.
        if request.action() == Action::Delete && request.id.is_none() {
            let policy = self.access(false).await?.policy.unwrap_or_default();
            let found = policy.keyspaces.iter().find(|keyspace| {
                keyspace.name == request.name && keyspace.state() != KeyspaceState::Tombstone
            });
            // If the policy does not list the name, send ID 0 so that the node refuses the request.
            // Such a name is either `DEFAULT`, which has ID 0 but cannot be deleted, or an unknown
            // name, which does not match ID 0.
            request.id = Some(found.map_or(0, |keyspace| keyspace.id));
        }
        let step_timeout = STEP_TIMEOUT.max(self.scheduler.options().operation_timeout);
        let (mut waited_for, mut since, mut attempts) = (String::new(), Instant::now(), 0);
        loop {
            let response = self
                .call_any_node_within(
                    self.access_attempt_timeout(),
                    &mut false,
                    request.clone(),
                    Client::change_keyspace,
                )
                .await;
            let response = response.map_err(|error| match error {
                Error::NotFound(_) => Error::NotFound(format!("keyspace {:?}", request.name)),
                error => error,
            })?;
            if response.waits_for.is_empty() {
                return Ok(response);
            }
            if response.waits_for != waited_for {
                (waited_for, since, attempts) = (response.waits_for, Instant::now(), 0);
            }
            attempts += 1;
            if since.elapsed() >= step_timeout {
                return Err(Error::Exhausted {
                    attempts,
                    waited: since.elapsed(),
                    last: format!("still waiting: {}", first_line(&waited_for)),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Replaces the text of an [`Error::NotFound`] with just the name of the missing item. The variant
/// is meant to hold only a name, but a node sends the whole message "NAME does not exist". Only
/// the message for a missing grant has another form.
fn name_missing(error: Error) -> Error {
    let Error::NotFound(message) = &error else {
        return error;
    };
    let name = message.strip_suffix(" does not exist");
    Error::NotFound(name.unwrap_or("the grant").to_owned())
}
