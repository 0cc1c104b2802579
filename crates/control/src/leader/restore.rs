//! Updates the marker of an incomplete restore.

use strata_proto::stratapb::{UpdateRestore, UpdateRestoreResponse};
use strata_raftstore::{InvalidRequest, RESTORE_LEVEL};
use strata_scheduler::update_restore;

use super::Leader;
use crate::calls::CallError;

impl Leader {
    /// Returns the archive of the incomplete restore, if any. The result is only for display, because
    /// no quorum confirms it.
    #[must_use]
    pub fn restore_archive_id(&self) -> Option<u64> {
        self.restore.lock().map(|marker| marker.archive_id)
    }

    pub(super) async fn update_restore(
        &self,
        update: UpdateRestore,
    ) -> Result<UpdateRestoreResponse, CallError> {
        // Refuse until all stores are upgraded, because a store with an older binary would exit
        // when it applies this command.
        if self.decisions().in_use < RESTORE_LEVEL {
            return Err(CallError::unavailable(InvalidRequest::BackupsNotYet));
        }
        let written = self.write(update_restore(update)).await;
        let marker = written.map_err(CallError::Unavailable)?.restore;
        *self.restore.lock() = marker;
        self.state.lock().on_restore(marker.is_some());
        Ok(UpdateRestoreResponse { marker })
    }
}
