//! Records the progress of continuous backups.

use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{BackupLag, BackupReport, ReportBackupResponse, UpdateGc};
use strata_scheduler::BACKUPS_MAX;
use strata_txn::{SystemHost, Timestamp};

use super::Leader;
use crate::calls::CallError;

/// A report's texts are truncated to this many characters, so that all reports fit in a summary.
const TEXT_MAX: usize = 300;

impl Leader {
    pub(super) async fn report_backup(
        &self,
        mut report: BackupReport,
    ) -> Result<ReportBackupResponse, CallError> {
        for text in [&mut report.location, &mut report.blocker] {
            *text = text.chars().take(TEXT_MAX).collect();
        }
        if report.repository_id == 0 {
            let state = self.read_gc_state().await.map_err(CallError::Unavailable)?;
            // A new repository may have replaced a deleted one. The stopped backup is meant.
            let same = state
                .backups
                .iter()
                .filter(|known| known.location == report.location);
            let Some(known) = same.min_by_key(|known| known.progress_ms) else {
                return Ok(ReportBackupResponse::default());
            };
            report.repository_id = known.repository_id;
        }
        let now = self.timestamp().await.map_err(CallError::Unavailable)?;
        if report.restorable_ts > now.0 {
            return Err(CallError::Invalid(format!(
                "timestamp {} is in the future",
                report.restorable_ts
            )));
        }
        // Timestamps may be ahead of the wall clock, so only their difference is used.
        let lag_ms = match report.restorable_ts {
            0 => 0,
            ts => now
                .physical_ms()
                .saturating_sub(Timestamp(ts).physical_ms()),
        };
        report.progress_ms = self.context.host.wall_ms().saturating_sub(lag_ms);
        let repository_id = report.repository_id;
        let record = |report| {
            self.update_gc(UpdateGc {
                now_ms: now.physical_ms(),
                change: Some(Change::Backup(report)),
            })
        };
        // Damage can lower the restorable time. A record keeps its highest one, so it must be replaced.
        let is_ahead = |known: &&BackupReport| {
            known.repository_id == repository_id && known.restorable_ts > report.restorable_ts
        };
        let ahead = self.backups.lock().iter().find(is_ahead).cloned();
        if let Some(known) = ahead.filter(|_| report.max_lag_ms > 0) {
            report.progress_ms = report.progress_ms.min(known.progress_ms);
            record(BackupReport {
                max_lag_ms: 0,
                ..known
            })
            .await
            .map_err(CallError::Unavailable)?;
        }
        record(report).await.map_err(|reason| {
            if self.backups.lock().len() >= BACKUPS_MAX {
                CallError::Invalid(reason)
            } else {
                CallError::Unavailable(reason)
            }
        })?;
        Ok(ReportBackupResponse { repository_id })
    }

    /// Returns how far each continuous backup is behind.
    pub fn backup_lags(&self) -> Vec<BackupLag> {
        let now_ms = self.context.host.wall_ms();
        let lag = |report: &BackupReport| BackupLag {
            lag_ms: now_ms.saturating_sub(report.progress_ms),
            report: Some(report.clone()),
        };
        self.backups.lock().iter().map(lag).collect()
    }
}
