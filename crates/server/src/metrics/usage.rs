//! Converts the usage of prefixes and keyspaces to Prometheus format. Anyone may read the metrics,
//! so they identify a scope only by its ID.

use prometheus::proto::MetricType;
use strata_proto::stratapb::{ScopeReport, UsageReport};

use super::store::{family, gauged, label};

type Figure = fn(&ScopeReport) -> Option<u64>;

const GAUGES: [(&str, &str, Figure); 6] = [
    (
        "strata_usage_bytes",
        "Estimated size of one copy of a prefix or keyspace. `strata usage` lists the IDs.",
        |row| Some(row.figures?.bytes),
    ),
    (
        "strata_usage_keys",
        "Estimated number of keys in a prefix or keyspace.",
        |row| Some(row.figures?.keys),
    ),
    (
        "strata_usage_reads_per_second",
        "Keys read in a prefix or keyspace, from recent samples.",
        |row| Some(row.figures?.reads_per_second),
    ),
    (
        "strata_usage_writes_per_second",
        "Keys written in a prefix or keyspace, from recent samples.",
        |row| Some(row.figures?.writes_per_second),
    ),
    (
        "strata_quota_bytes",
        "Space quota of a prefix or keyspace.",
        |row| row.quota_bytes,
    ),
    (
        "strata_quota_exceeded",
        "1 while puts are refused because of this quota.",
        |row| row.quota_bytes.and(Some(row.is_over_quota.into())),
    ),
];

/// Renders the usage that the leader of region 1 has summarised.
pub fn render_usage(usage: &UsageReport) -> String {
    let families = GAUGES.into_iter().filter_map(|(name, help, figure)| {
        let metrics = Vec::from_iter(usage.scopes.iter().filter_map(|row| {
            let mut metric = gauged(figure(row)? as f64);
            metric.set_label(vec![label("scope", &row.id)]);
            Some(metric)
        }));
        (!metrics.is_empty()).then(|| family(name, help, MetricType::GAUGE, metrics))
    });
    super::encode(&Vec::from_iter(families))
}
