//! The finding for applications that have exceeded their quotas.

use strata_access::scope_name;
use strata_proto::stratapb::NodeSummary;

use super::{Finding, Kind, finding, size};

/// Maximum number of quotas that the finding names.
const NAMED_MAX: usize = 4;

pub(super) fn exceeded(summary: &NodeSummary) -> Option<Finding> {
    let over = summary
        .usage
        .as_ref()?
        .scopes
        .iter()
        .filter(|row| row.is_over_quota);
    let causes = Vec::from_iter(over.take(NAMED_MAX).map(|row| {
        let used = row.figures.unwrap_or_default().bytes;
        format!(
            "{} holds {}, and its quota is {}",
            scope_name(row),
            size(used),
            size(row.quota_bytes())
        )
    }));
    (!causes.is_empty()).then(|| finding(Kind::QuotaExceeded, None, causes.join("; ")))
}
