//! Updates the markers of incomplete restores.

use bytes::Bytes;
use strata_proto::stratapb::{
    RestoreList, ScopedRestore, UpdateRestore, UpdateRestoreResponse, UpdateRestores,
};
use strata_raftstore::{InvalidRequest, RESTORE_LEVEL, SCOPED_RESTORE_LEVEL};
use strata_scheduler::{update_restore, update_restores};

use super::Leader;
use crate::calls::CallError;

/// Maximum size of the record of one restore.
const RESTORE_BYTES_MAX: usize = 64 << 10;

impl Leader {
    /// Returns the oldest incomplete restore, if any. The result is only for display, because
    /// no quorum confirms it.
    #[must_use]
    pub fn oldest_restore(&self) -> Option<ScopedRestore> {
        self.restore.lock().clone()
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
        let list = self.write_restores(update_restore(update)).await?;
        // The caller knows of only one marker, so its own takes precedence.
        let own_id = update.marker.map(|own| own.archive_id);
        let markers = list.restores.iter().filter_map(|known| known.marker);
        let marker = markers.min_by_key(|known| Some(known.archive_id) != own_id);
        Ok(UpdateRestoreResponse { marker })
    }

    pub(super) async fn update_restores(
        &self,
        update: UpdateRestores,
    ) -> Result<RestoreList, CallError> {
        self.require_level(SCOPED_RESTORE_LEVEL)?;
        let command = update_restores(update);
        if command.len() > RESTORE_BYTES_MAX {
            return Err(CallError::invalid("the prefix is too long"));
        }
        self.write_restores(command).await
    }

    async fn write_restores(&self, command: Bytes) -> Result<RestoreList, CallError> {
        let restores = self
            .write(command)
            .await
            .map_err(CallError::Unavailable)?
            .restores;
        *self.restore.lock() = restores.first().cloned();
        self.state.lock().on_restore(!restores.is_empty());
        Ok(RestoreList { restores })
    }
}
