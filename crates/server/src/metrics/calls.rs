//! Records the outcomes and durations of client calls.

use std::time::Duration;

use prometheus::core::Collector;
use prometheus::proto::{Metric, MetricFamily};
use prometheus::{HistogramOpts, HistogramVec, Registry};

use super::table::register;

/// Upper bounds of the buckets, in seconds.
const SECONDS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0, 60.0,
];

/// Outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The call was executed.
    Served,
    /// The client was told to try another replica, or to look up the region again.
    Redirected,
    /// The node had no capacity for the call, so the client retries later.
    Busy,
    /// The call failed or was invalid.
    Failed,
    /// The client cancelled the call before the response was ready.
    Cancelled,
}

impl Outcome {
    /// Returns the value of the `outcome` label.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Outcome::Served => "served",
            Outcome::Redirected => "redirected",
            Outcome::Busy => "busy",
            Outcome::Failed => "failed",
            Outcome::Cancelled => "given_up",
        }
    }
}

/// Totals of all calls since startup, across methods.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CallTotals {
    /// Calls that have ended.
    pub calls: u64,
    /// Calls that were neither served nor redirected.
    pub failures: u64,
    /// Latency of the served calls, as pairs of an upper bound in seconds and a cumulative count.
    pub served: Vec<(f64, u64)>,
}

impl CallTotals {
    /// Returns the 99th percentile latency of the calls served since `earlier`, or 0 if there were
    /// none.
    pub fn p99_since(&self, earlier: &CallTotals) -> f64 {
        let before = |place: usize| earlier.served.get(place).map_or(0, |(_, count)| *count);
        let counts = self.served.iter().enumerate();
        let counts =
            counts.map(|(place, (bound, count))| (*bound, count.saturating_sub(before(place))));
        let all = counts.clone().next_back().map_or(0, |(_, count)| count);
        let needed = all - all / 100;
        let found = counts
            .into_iter()
            .find(|(_, count)| all > 0 && *count >= needed);
        found.map_or(0.0, |(bound, _)| bound)
    }
}

/// Converts a latency to milliseconds. Nodes report 0 if they have no sample, which becomes NaN.
pub fn latency_ms(seconds: f64) -> f32 {
    match seconds > 0.0 {
        true => (seconds * 1000.0) as f32,
        false => f32::NAN,
    }
}

/// The histogram of all calls, labelled by call and outcome.
pub(super) struct CallMetrics {
    calls: HistogramVec,
}

impl CallMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let options = HistogramOpts::new(
            "strata_request_duration_seconds",
            "Request latency, by call and outcome. If many are busy or failed, run `strata why`; \
             some redirects are normal.",
        );
        let calls = HistogramVec::new(options.buckets(SECONDS.to_vec()), &["call", "outcome"]);
        CallMetrics {
            calls: register(registry, calls),
        }
    }

    pub(super) fn record(&self, call: &'static str, outcome: Outcome, took: Duration) {
        self.calls
            .with_label_values(&[call, outcome.name()])
            .observe(took.as_secs_f64());
    }

    pub(super) fn totals(&self) -> CallTotals {
        let mut totals = CallTotals {
            served: SECONDS.iter().map(|bound| (*bound, 0)).collect(),
            ..CallTotals::default()
        };
        for metric in self
            .calls
            .collect()
            .iter()
            .flat_map(MetricFamily::get_metric)
        {
            let histogram = metric.get_histogram();
            let count = histogram.get_sample_count();
            totals.calls += count;
            match value_of(metric, "outcome") {
                "served" => {
                    for (bucket, total) in histogram.get_bucket().iter().zip(&mut totals.served) {
                        total.1 += bucket.cumulative_count();
                    }
                }
                "redirected" => {}
                _ => totals.failures += count,
            }
        }
        totals
    }
}

fn value_of<'a>(metric: &'a Metric, name: &str) -> &'a str {
    let mut labels = metric.get_label().iter();
    labels
        .find(|label| label.name() == name)
        .map_or("", |label| label.value())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn totals_report_failures_and_p99_latency() {
        let metrics = CallMetrics::new(&Registry::new());
        metrics.record("a", Outcome::Served, millis(20_000));
        let earlier = metrics.totals();
        assert_eq!(earlier.p99_since(&CallTotals::default()), 30.0);
        assert_eq!(earlier.p99_since(&earlier), 0.0);
        for _ in 0..99 {
            metrics.record("a", Outcome::Served, millis(4));
        }
        metrics.record("b", Outcome::Served, millis(700));
        metrics.record("b", Outcome::Redirected, millis(1));
        metrics.record("b", Outcome::Busy, millis(1));
        metrics.record("b", Outcome::Cancelled, millis(1));
        let totals = metrics.totals();
        assert_eq!((totals.calls, totals.failures), (104, 2));
        assert_eq!(totals.p99_since(&earlier), 0.005);
    }
}
