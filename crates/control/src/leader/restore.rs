//! Updates the markers of incomplete restores.

use strata_proto::stratapb::{RestoreList, ScopedRestore, UpdateRestores};
use strata_scheduler::update_restores;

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

    pub(super) async fn update_restores(
        &self,
        update: UpdateRestores,
    ) -> Result<RestoreList, CallError> {
        let command = update_restores(update);
        if command.len() > RESTORE_BYTES_MAX {
            return Err(CallError::invalid("the prefix is too long"));
        }
        let restores = self.write(command).await?.restores;
        *self.restore.lock() = restores.first().cloned();
        self.state.lock().on_restore(!restores.is_empty());
        Ok(RestoreList { restores })
    }
}
