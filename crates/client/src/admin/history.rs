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
    /// or is another copy.
    ///
    /// # Errors
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time. Any other error
    /// is a refusal, for example by another cluster.
    pub async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse> {
        let environment = self.scheduler.environment();
        let call = |connection, time| environment.history(connection, request, time);
        let timeout = self.scheduler.options().attempt_timeout;
        self.call_tracking_loss(timeout, &mut false, call).await
    }
}
