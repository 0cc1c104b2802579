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
        // A store of an earlier version would stop when applying this command.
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

    /// Returns the marker as of the last completed update. It is only for display, so it needs no
    /// quorum.
    pub(crate) fn restore_marker(&self) -> Option<RestoreMarker> {
        *self.restore.lock()
    }
}
