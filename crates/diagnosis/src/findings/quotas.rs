//! The finding for applications that have exceeded their quotas.

use strata_access::scope_name;
use strata_proto::stratapb::{NodeSummary, ScopeReport};

use super::{Finding, Kind, combined, lasting, size};

/// Maximum number of quotas that the finding names.
const NAMED_MAX: usize = 4;

pub(super) fn exceeded(summary: &NodeSummary) -> Option<Finding> {
    let over = summary
        .usage
        .as_ref()?
        .scopes
        .iter()
        .filter(|row| row.is_over_quota);
    let causes = over.take(NAMED_MAX).map(|row| {
        let used = row.figures.unwrap_or_default().bytes;
        format!(
            "{} holds {}, and its quota is {}{}",
            scope_name(row),
            size(used),
            size(row.quota_bytes()),
            describe_old_versions(row).map_or(String::new(), |old| format!(" ({old})"))
        )
    });
    combined(Kind::QuotaExceeded, causes)
}

/// Says how much of an exceeded quota is taken by old versions, and when they go.
#[must_use]
pub fn describe_old_versions(row: &ScopeReport) -> Option<String> {
    let end = match row.old_for_seconds {
        0 => "next, unless `strata why` says that it is behind".to_owned(),
        seconds => format!("in about {}", lasting(seconds.saturating_mul(1000))),
    };
    (row.is_over_quota && row.old_bytes > 0).then(|| {
        format!(
            "old versions take {}, and garbage collection removes them {end}",
            size(row.old_bytes)
        )
    })
}
