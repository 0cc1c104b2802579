//! Converts the store's metrics to Prometheus format.

use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};
use strata_raftstore::{HistogramSnapshot, StoreMetrics};

/// Returns all of the store's counters and histograms.
pub(super) fn families(store: &StoreMetrics) -> Vec<MetricFamily> {
    let counters = store.snapshot().into_iter();
    let counters = counters.map(|(name, help, value)| {
        let name = name.trim_suffix("_total");
        counter(&format!("strata_store_{name}_total"), help, value)
    });
    counters.chain([stages(store)]).collect()
}

/// Builds a counter without labels.
pub(super) fn counter(name: &str, help: &str, value: u64) -> MetricFamily {
    family(name, help, MetricType::COUNTER, vec![counted(value as f64)])
}

/// Returns a counter's sample, without labels.
pub(super) fn counted(value: f64) -> Metric {
    let (mut metric, mut counter) = (Metric::default(), Counter::default());
    counter.set_value(value);
    metric.set_counter(counter);
    metric
}

/// Returns a gauge's sample, without labels.
pub(super) fn gauged(value: f64) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(value);
    Metric::from_gauge(gauge)
}

pub(super) fn family(
    name: &str,
    help: &str,
    kind: MetricType,
    metrics: Vec<Metric>,
) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}

pub(super) fn label(name: &str, value: &str) -> LabelPair {
    let mut label = LabelPair::default();
    label.set_name(name.to_owned());
    label.set_value(value.to_owned());
    label
}

/// Returns the latency histograms of the write stages.
fn stages(store: &StoreMetrics) -> MetricFamily {
    let stages = store.write_stages.each().into_iter();
    let metrics = stages.map(|(stage, histogram)| {
        let mut metric = Metric::from_label(vec![label("stage", stage)]);
        metric.set_histogram(in_seconds(&histogram.snapshot()));
        metric
    });
    family(
        "strata_store_write_stage_seconds",
        "Latency of each stage of executed writes; log_queue and log_write are per log batch. \
         log_write above 0.1 indicates a slow disk.",
        MetricType::HISTOGRAM,
        metrics.collect(),
    )
}

fn in_seconds(found: &HistogramSnapshot) -> Histogram {
    let seconds = |micros: u64| micros as f64 / 1e6;
    let buckets = found.buckets.iter().map(|(bound_us, count)| {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(seconds(*bound_us));
        bucket.set_cumulative_count(*count);
        bucket
    });
    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(found.count);
    histogram.set_sample_sum(seconds(found.sum_us));
    histogram
}

#[cfg(test)]
mod tests {
    use super::super::ServerMetrics;
    use super::*;

    #[test]
    fn write_stage_histograms_form_one_metric_family() {
        let store = StoreMetrics::default();
        for (stage, histogram) in store.write_stages.each() {
            if stage == "commit" {
                histogram.record(17, 2);
                histogram.record(9_000_000, 1);
            }
        }
        let text = ServerMetrics::default().render(&store);
        let family: Vec<&str> = text
            .lines()
            .skip_while(|line| *line != "# TYPE strata_store_write_stage_seconds histogram")
            .collect();
        // Each of the nine stages has 23 lines: 20 buckets, `+Inf`, a sum and a count. No other
        // metric may appear between these lines.
        let family = &family[..1 + 9 * 23];
        let name = "strata_store_write_stage_seconds";
        assert!(family[1..].iter().all(|line| line.starts_with(name)));
        let of_commit: Vec<&str> = family
            .iter()
            .filter_map(|line| line.strip_prefix(name))
            .filter(|line| line.contains("stage=\"commit\""))
            .collect();
        let expected = [
            (0, "_bucket{stage=\"commit\",le=\"0.000016\"} 0"),
            (1, "_bucket{stage=\"commit\",le=\"0.000032\"} 2"),
            (19, "_bucket{stage=\"commit\",le=\"8.388608\"} 2"),
            (20, "_bucket{stage=\"commit\",le=\"+Inf\"} 3"),
            (21, "_sum{stage=\"commit\"} 9.000034"),
            (22, "_count{stage=\"commit\"} 3"),
        ];
        for (place, line) in expected {
            assert_eq!(of_commit[place], line);
        }
    }
}
