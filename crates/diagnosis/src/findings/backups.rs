//! The findings for incomplete restores, and continuous backups that have stopped or fallen behind.

use strata_proto::stratapb::{BackupLag, GcSummary, NodeSummary};

use super::{Finding, Kind, combined, finding, lasting};

pub(super) fn incomplete_restore(summary: &NodeSummary) -> Option<Finding> {
    let scheduling = summary.scheduling.as_ref()?;
    let cause = match (scheduling.restore_archive_id?, scheduling.undo_timestamp) {
        (id, 0) => format!("the restore of archive {id:016x} is incomplete"),
        (_, timestamp) => format!("the undo to timestamp {timestamp} is incomplete"),
    };
    Some(finding(Kind::RestoreIncomplete, None, cause))
}

pub(super) fn behind(gc: &GcSummary) -> Option<Finding> {
    combined(Kind::BackupBehind, gc.backups.iter().filter_map(cause))
}

/// Returns a line for each continuous backup, or one that says that there is none.
#[must_use]
pub fn describe_backups(backups: &[BackupLag]) -> Vec<String> {
    if backups.is_empty() {
        return vec!["no continuous backup runs".to_owned()];
    }
    let line = |BackupLag { report, lag_ms }: &BackupLag| {
        let report = report.as_ref()?;
        let state = match report.restorable_ts {
            0 => "has no restorable time".to_owned(),
            _ => format!("is restorable up to {} ago", lasting(*lag_ms)),
        };
        Some(format!(
            "backup {:016x} to {} {state}",
            report.repository_id,
            report.location.escape_debug()
        ))
    };
    backups.iter().filter_map(line).collect()
}

fn cause(BackupLag { report, lag_ms }: &BackupLag) -> Option<String> {
    let report = report
        .as_ref()
        .filter(|report| *lag_ms > report.max_lag_ms)?;
    let (location, lag) = (report.location.escape_debug(), lasting(*lag_ms));
    let mut cause = match report.restorable_ts {
        0 => format!("the backup to {location} began {lag} ago, and cannot be restored yet"),
        _ => format!("the backup to {location} is {lag} behind"),
    };
    if !report.blocker.is_empty() {
        cause += &format!(" ({})", report.blocker.replace(char::is_control, " "));
    }
    Some(cause)
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::BackupReport;

    use super::*;

    #[test]
    fn backups_beyond_their_own_limits_are_named() {
        let backup = |location: &str, restorable_ts, max_lag_ms, blocker: &str| BackupLag {
            lag_ms: 600_000,
            report: Some(BackupReport {
                location: location.into(),
                restorable_ts,
                max_lag_ms,
                blocker: blocker.into(),
                ..BackupReport::default()
            }),
        };
        let mut gc = GcSummary::default();
        gc.backups.push(backup("/daily", 1, 600_000, "ignored"));
        assert_eq!(behind(&gc), None);
        gc.backups
            .extend([backup("/a", 1, 9, "disk\nfull"), backup("/b", 0, 9, "")]);
        assert_eq!(
            behind(&gc).unwrap().cause,
            "the backup to /a is 10 min behind (disk full); the backup to /b began 10 min ago, and cannot be restored yet"
        );
    }
}
