//! Ends a watch whose cluster or keyspace is no longer the one that it has read.

use std::time::Duration;

use strata_proto::refusal::{REVERTED, WATCHED_REPLACED};
use strata_proto::stratapb::{HistoryRequest, HistoryResponse};

use super::attempts::Attempts;
use super::backend::Failure;
use super::{TxnClient, TxnError, TxnResult};
use crate::{Keyspace, Timestamp};

/// Timeout of a check during an outage, which must not delay the report of a stall much.
const BRIEF_TIME: Duration = Duration::from_secs(1);

/// What a watch has last confirmed.
pub(super) struct Continuity {
    request: HistoryRequest,
    /// Whether the keyspace is deleted. The next complete round reports its erasure.
    pub(super) is_deleted: bool,
}

impl Continuity {
    pub(super) fn new(client: &TxnClient) -> Self {
        let keyspace_id = client.api.keyspace().map_or(0, Keyspace::id);
        Continuity {
            request: HistoryRequest {
                mark: None,
                keyspace_id,
            },
            is_deleted: false,
        }
    }

    /// Fails if the keyspace has replaced another one after `since`.
    pub(super) async fn begin(client: &TxnClient, since: Option<Timestamp>) -> TxnResult<Self> {
        let mut this = Self::new(client);
        let first_ts = this.check(client, true).await?.keyspace_since_ts;
        if since.is_some_and(|since| since.version() < first_ts) {
            return Err(TxnError::Refused(WATCHED_REPLACED.then(format_args!(
                ": read its keys again, and start at {first_ts} or later"
            ))));
        }
        Ok(this)
    }

    /// Checks that all reads since the last call belong to one history. Unless it `retries`, the call
    /// makes one brief attempt.
    pub(super) async fn check(
        &mut self,
        client: &TxnClient,
        retries: bool,
    ) -> TxnResult<HistoryResponse> {
        let mut attempts = Attempts::new(client);
        let response = loop {
            let time = if retries { attempts.left() } else { BRIEF_TIME };
            match client.backend().history(self.request, time).await {
                Ok(response) => break response,
                Err(Failure::Retry(reason) | Failure::Unknown(reason)) if !retries => {
                    return Err(TxnError::Unavailable(reason));
                }
                Err(failure) => attempts.on_failure(failure).await?,
            }
        };
        if response.has_forked {
            return Err(TxnError::Refused(
                REVERTED.then(" or replaced by a copy, so reported changes may be lost: read the keys again, and start a new watch"),
            ));
        }
        (self.request.mark, self.is_deleted) = (response.mark, response.is_keyspace_deleted);
        Ok(response)
    }
}
