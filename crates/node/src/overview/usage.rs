//! Fetches the cluster's usage for the page, the findings and the metrics, while this node leads
//! region 1.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use strata_control::{Control, Origin, calls};
use strata_proto::stratapb::{ScopeReport, UsageFigures, UsageReport, UsageRequest};

use super::Overview;

/// Pause between two requests, and the timeout of each.
const INTERVAL: Duration = Duration::from_secs(5);
/// A summary holds this many scopes and regions for each reason to list them.
const ROWS_MAX: usize = 32;
/// Prefixes in a summary are truncated to this length, which is more than a name shows.
const PREFIX_BYTES_MAX: usize = 129;

pub(crate) async fn watch_usage(overview: Arc<Overview>, control: Arc<Control>) {
    loop {
        let next = async {
            tokio::time::sleep(INTERVAL).await;
            control.leading()?;
            let request = UsageRequest {
                scope: None,
                regions_max: ROWS_MAX as u32,
            };
            control
                .call(calls::Usage(request), Origin::Forwarded, INTERVAL)
                .await
                .ok()
        };
        let usage = next.await.map(summarise);
        *overview.usage.lock() = usage;
    }
}

fn summarise(mut usage: UsageReport) -> UsageReport {
    let listed = usage.scopes.len();
    keep_main(&mut usage.scopes);
    usage.omitted_scopes = (listed - usage.scopes.len()) as u64;
    for scope in usage.scopes.iter_mut().flat_map(|row| &mut row.scope) {
        scope.prefix.truncate(PREFIX_BYTES_MAX);
    }
    usage
}

/// Keeps the largest rows, the busiest, and those with the fullest quotas.
fn keep_main(rows: &mut Vec<ScopeReport>) {
    let scores: [fn(&ScopeReport, UsageFigures) -> u64; 3] = [
        |_, used| used.bytes,
        |_, used| used.reads_per_second.saturating_add(used.writes_per_second),
        |row, used| match row.quota_bytes {
            _ if row.is_over_quota => u64::MAX,
            Some(limit) => used.bytes / (limit / 100 + 1),
            None => 0,
        },
    ];
    let (mut rest, mut kept) = (Vec::from_iter(0..rows.len()), BTreeSet::new());
    for score in scores {
        rest.sort_by_key(|at| Reverse(score(&rows[*at], rows[*at].figures.unwrap_or_default())));
        kept.extend(rest.drain(..ROWS_MAX.min(rest.len())));
    }
    let all = std::mem::take(rows).into_iter().enumerate();
    rows.extend(all.filter_map(|(position, row)| kept.contains(&position).then_some(row)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_keeps_the_exceeded_largest_and_busiest_scopes() {
        let scopes = (0..1000).map(|bytes| ScopeReport {
            is_over_quota: bytes == 7,
            figures: Some(UsageFigures {
                bytes,
                reads_per_second: (bytes == 9).into(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let usage = summarise(UsageReport {
            scopes: scopes.collect(),
            ..Default::default()
        });
        let kept = usage.scopes.iter().map(|row| row.figures.unwrap().bytes);
        assert!(kept.eq([7, 9].into_iter().chain(906..1000)));
        assert_eq!(usage.omitted_scopes, 904);
    }
}
