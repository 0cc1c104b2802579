//! The last report of each continuous backup. It stays until an administrator releases the backup,
//! so that the cluster does not forget one that has stopped.

use strata_proto::stratapb::BackupReport;

/// Maximum number of continuous backups that a cluster keeps reports of.
pub const BACKUPS_MAX: usize = 64;

/// Records or removes a report, or returns the reason for refusing it.
pub(crate) fn record(reports: &mut Vec<BackupReport>, mut new: BackupReport) -> Result<(), String> {
    match reports.binary_search_by_key(&new.repository_id, |report| report.repository_id) {
        Ok(place) if new.max_lag_ms == 0 => drop(reports.remove(place)),
        Err(_) if new.max_lag_ms == 0 => {}
        Ok(place) => {
            // A follower that keeps restarting must not look as if it made progress.
            let old = &mut reports[place];
            if new.restorable_ts <= old.restorable_ts {
                (new.restorable_ts, new.progress_ms) = (old.restorable_ts, old.progress_ms);
            }
            *old = new;
        }
        Err(_) if reports.len() >= BACKUPS_MAX => {
            return Err(format!(
                "there are already {BACKUPS_MAX} continuous backups: end one with `strata backup release`"
            ));
        }
        Err(place) => reports.insert(place, new),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(repository_id: u64, restorable_ts: u64, progress_ms: u64) -> BackupReport {
        BackupReport {
            repository_id,
            restorable_ts,
            progress_ms,
            max_lag_ms: 1,
            ..BackupReport::default()
        }
    }

    #[test]
    fn only_a_later_restorable_time_is_progress() {
        let mut reports = Vec::new();
        for (sent, kept) in [
            ((0, 10), (0, 10)),
            ((0, 20), (0, 10)),
            ((5, 30), (5, 30)),
            ((5, 40), (5, 30)),
            ((0, 50), (5, 30)),
        ] {
            record(&mut reports, report(7, sent.0, sent.1)).unwrap();
            assert_eq!(reports, [report(7, kept.0, kept.1)]);
        }
    }

    #[test]
    fn bad_input_number_of_reports_is_limited() {
        let mut reports = Vec::new();
        for id in (1..=BACKUPS_MAX as u64).rev() {
            record(&mut reports, report(id, 1, 1)).unwrap();
        }
        record(&mut reports, report(999, 1, 1)).unwrap_err();
        record(&mut reports, report(3, 2, 2)).unwrap();
        let removal = BackupReport {
            repository_id: 3,
            ..BackupReport::default()
        };
        record(&mut reports, removal).unwrap();
        record(&mut reports, report(999, 1, 1)).unwrap();
    }
}
