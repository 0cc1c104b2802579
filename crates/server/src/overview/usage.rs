//! Fetches the cluster's usage for the page, the findings and the metrics, while this node leads
//! region 1.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use strata_control::{Control, Origin, calls};
use strata_proto::stratapb::{ClusterUsage, ScopeUsage, UsageRequest};
use tokio::sync::watch;

use super::Overview;

/// Pause between two requests, and the timeout of each.
const INTERVAL: Duration = Duration::from_secs(5);
/// A summary holds this many of the largest scopes and regions, and as many of the busiest.
const ROWS_MAX: usize = 32;
/// Prefixes in a summary are truncated to this length, which is more than a name shows.
const PREFIX_BYTES_MAX: usize = 129;

pub(super) async fn watch_usage(
    overview: Arc<Overview>,
    control: Arc<Control>,
    mut stopping: watch::Receiver<bool>,
) {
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
        tokio::select! {
            usage = next => *overview.usage.lock() = usage.map(summarise),
            _ = stopping.changed() => return,
        }
    }
}

fn summarise(mut usage: ClusterUsage) -> ClusterUsage {
    let listed = usage.scopes.len();
    keep_main(&mut usage.scopes);
    usage.omitted_scopes = (listed - usage.scopes.len()) as u64;
    for scope in usage.scopes.iter_mut().flat_map(|row| &mut row.scope) {
        scope.prefix.truncate(PREFIX_BYTES_MAX);
    }
    usage
}

/// Keeps the largest and the busiest rows. Those near or over their quotas count as largest.
fn keep_main(rows: &mut Vec<ScopeUsage>) {
    let rate = |row: &ScopeUsage| {
        let figures = row.figures.unwrap_or_default();
        let is_near = row
            .quota_bytes
            .is_some_and(|limit| figures.bytes > limit / 2);
        ((row.is_over_quota, is_near), figures)
    };
    let (mut rated, mut kept) = (
        Vec::from_iter(rows.iter().map(rate).enumerate()),
        BTreeSet::new(),
    );
    rated.sort_by_key(|(_, (fullness, one))| Reverse((*fullness, one.bytes)));
    kept.extend(
        rated
            .drain(..ROWS_MAX.min(rated.len()))
            .map(|(position, _)| position),
    );
    rated.sort_by_key(|(_, (_, one))| {
        Reverse(one.reads_per_second.saturating_add(one.writes_per_second))
    });
    kept.extend(rated.iter().take(ROWS_MAX).map(|(position, _)| *position));
    let all = std::mem::take(rows).into_iter().enumerate();
    rows.extend(all.filter_map(|(position, row)| kept.contains(&position).then_some(row)));
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::UsageFigures;

    use super::*;

    #[test]
    fn summary_keeps_the_exceeded_largest_and_busiest_scopes() {
        let scopes = (0..1000).map(|bytes| ScopeUsage {
            is_over_quota: bytes == 7,
            figures: Some(UsageFigures {
                bytes,
                reads_per_second: (bytes == 9).into(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let usage = summarise(ClusterUsage {
            scopes: scopes.collect(),
            ..Default::default()
        });
        let kept = usage.scopes.iter().map(|row| row.figures.unwrap().bytes);
        assert!(kept.eq([7, 9].into_iter().chain(938..1000)));
        assert_eq!(usage.omitted_scopes, 936);
    }
}
