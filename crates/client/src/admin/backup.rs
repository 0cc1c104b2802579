//! Records the progress of restores and continuous backups in the cluster.

use strata_proto::stratapb;

use super::{Admin, Client};
use crate::error::Result;

impl Admin {
    /// Reads or updates the marker that flags a restore as incomplete, and returns all incomplete restores.
    ///
    /// # Errors
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time.
    pub async fn update_restores(
        &self,
        update: stratapb::UpdateRestores,
    ) -> Result<Vec<stratapb::ScopedRestore>> {
        Ok(self.call_any_node(update, Client::restores).await?.restores)
    }

    /// Returns the last report of each continuous backup.
    ///
    /// # Errors
    /// Same as [`Self::update_restores`].
    pub async fn backups(&self) -> Result<Vec<stratapb::BackupLag>> {
        let request = stratapb::BackupsRequest {};
        Ok(self.call_any_node(request, Client::backups).await?.backups)
    }

    /// Records the progress of a continuous backup. The cluster reports a finding whenever the
    /// backup is further behind than `max_lag_ms`, until [`Self::forget_backup`].
    ///
    /// # Errors
    /// Same as [`Self::update_restores`].
    pub async fn report_backup(&self, mut report: stratapb::BackupReport) -> Result<()> {
        report.max_lag_ms = report.max_lag_ms.max(1);
        self.send_backup_report(report).await.map(drop)
    }

    /// Removes the report of a backup. If the ID is 0, the report is found by its location. Returns
    /// the ID, if it is known.
    ///
    /// # Errors
    /// Same as [`Self::update_restores`].
    pub async fn forget_backup(&self, repository_id: u64, location: &str) -> Result<Option<u64>> {
        let removal = stratapb::BackupReport {
            repository_id,
            location: location.to_owned(),
            ..Default::default()
        };
        let id = self.send_backup_report(removal).await?;
        Ok((id != 0).then_some(id))
    }

    async fn send_backup_report(&self, report: stratapb::BackupReport) -> Result<u64> {
        let response = self.call_any_node(report, Client::report_backup).await?;
        Ok(response.repository_id)
    }
}
