//! Checks that the cluster continues a known history.

use strata_proto::stratapb::{ErasRequest, ErasResponse, HistoryRequest, HistoryResponse};

use super::Admin;
use crate::error::Result;

impl Admin {
    /// Returns the eras that name versions.
    pub(crate) async fn eras(&self, request: ErasRequest) -> Result<ErasResponse> {
        let environment = self.scheduler.environment();
        let call = |connection, time| environment.eras(connection, request, time);
        let timeout = self.scheduler.options().attempt_timeout;
        self.call_tracking_loss(timeout, &mut false, call).await
    }

    /// Returns whether the cluster has lost the moment of an earlier call, because it was reverted
    /// or is another copy. That needs cluster level 12. An older node returns the same mark.
    ///
    /// # Errors
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time. Any other error
    /// is a refusal, for example by another cluster.
    pub async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse> {
        let environment = self.scheduler.environment();
        let call = |connection, time| async move {
            match environment.history(connection, request, time).await {
                // A cluster that has recorded an era has no older node.
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    Ok(tonic::Response::new(HistoryResponse {
                        mark: request.mark,
                        has_forked: request.mark.is_some_and(|mark| mark.era_id != 0),
                        ..HistoryResponse::default()
                    }))
                }
                result => result,
            }
        };
        let timeout = self.scheduler.options().attempt_timeout;
        self.call_tracking_loss(timeout, &mut false, call).await
    }
}
