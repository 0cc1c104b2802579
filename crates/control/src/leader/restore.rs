//! Updates the marker of an incomplete restore on the leader of region 1.

use strata_proto::stratapb::{RestoreMarker, UpdateRestore, UpdateRestoreResponse};
use strata_raftstore::{InvalidRequest, RESTORE_LEVEL};
use strata_scheduler::update_restore;
use tonic::Status;

use super::leader::SchedulerLeader;

impl SchedulerLeader {
    pub(crate) async fn update_restore(
        &self,
        update: UpdateRestore,
    ) -> Result<UpdateRestoreResponse, Status> {
        // Wait until all stores are upgraded, because an earlier version would stop when applying
        // this command.
        if self.decisions().in_use < RESTORE_LEVEL {
            return Err(Status::unavailable(
                InvalidRequest::BackupsNotYet.to_string(),
            ));
        }
        let written = self.write(update_restore(update)).await;
        let marker = written.map_err(Status::unavailable)?.restore;
        *self.restore.lock() = marker;
        Ok(UpdateRestoreResponse { marker })
    }

    /// Returns the marker of an incomplete restore, as of the last completed update. It is only
    /// displayed, so it is read without a quorum.
    pub(crate) fn restore_marker(&self) -> Option<RestoreMarker> {
        *self.restore.lock()
    }
}
