//! The node's metrics, and the response to `GET /metrics`.
//!
//! [`table`] declares the metrics that the server itself updates.
//! The node's `overview` sets most of their gauges. [`calls`] measures client calls.
//! [`store`], [`txn`] and [`usage`] convert the figures of other crates to Prometheus format.

mod calls;
mod gauge_set;
mod http_api;
mod slow_log;
mod store;
mod table;
mod txn;
mod usage;

use std::time::Duration;

use prometheus::TextEncoder;
use prometheus::proto::MetricFamily;
use strata_diagnosis::pages::region::SampledCall;
use strata_proto::stratapb::{BackupLag, RoundTrip};
use strata_raftstore::StoreMetrics;

use calls::CallMetrics;
pub(crate) use calls::Outcome;
pub use calls::{CallTotals, latency_ms};
use slow_log::SlowLog;
pub(crate) use slow_log::SlowRate;
pub use table::ServerMetrics;
pub use txn::render_txn;
pub use usage::render_usage;

impl ServerMetrics {
    /// Replaces the lags of all continuous backups.
    pub fn set_backup_lags<'a>(&self, lags: impl Iterator<Item = &'a BackupLag>) {
        self.backup_lag.replace(lags.map(|lag| {
            let id = lag.report.as_ref().map_or(0, |report| report.repository_id);
            (vec![format!("{id:016x}")], lag.lag_ms as f64 / 1e3)
        }));
    }

    /// Replaces the round trips between all zones.
    pub fn set_round_trips<'a>(&self, trips: impl Iterator<Item = &'a RoundTrip>) {
        self.round_trips.replace(trips.map(|trip| {
            (
                vec![trip.zone.clone(), trip.other_zone.clone()],
                f64::from(trip.distance_us) / 1e6,
            )
        }));
    }

    /// Sets whether there is a finding of this kind.
    pub fn set_finding(&self, kind: &str, is_present: bool) {
        let gauge = self.findings.with_label_values(&[kind]);
        gauge.set(i64::from(is_present));
    }

    /// Records a call that has just ended.
    pub(crate) fn ended(
        &self,
        call: &'static str,
        region_id: u64,
        outcome: Outcome,
        took: Duration,
    ) {
        self.calls.record(call, outcome, took);
        let sample = || (region_id, (call, took));
        self.samples.note(1, took, sample);
    }

    /// Returns the sampled calls for a region, oldest first.
    pub fn samples_of(&self, region_id: u64) -> Vec<SampledCall> {
        let samples = self.samples.of_region(region_id).into_iter();
        Vec::from_iter(samples.map(|(call, took)| SampledCall {
            call: call.to_owned(),
            us: took.as_micros() as u64,
        }))
    }

    /// Returns the totals of all calls since startup.
    ///
    /// In an outage, a client may already fail to look up its region, and never send the call for
    /// its key. Such failures count too, or the node would seem idle instead of unavailable.
    pub fn call_totals(&self) -> CallTotals {
        let (mut totals, unserved) = (self.calls.totals(), self.requests_unserved.get());
        totals.calls += unserved;
        totals.failures += unserved;
        totals
    }

    /// Renders all metrics in Prometheus text format.
    pub fn render(&self, store: &StoreMetrics) -> String {
        let mut families = self.registry.gather();
        families.extend(store::families(store));
        families.push(store::counter(
            "strata_log_lines_dropped_total",
            "Log lines dropped because the log reader is too slow.",
            self.log_lines_dropped.get(),
        ));
        encode(&families)
    }
}

fn encode(families: &[MetricFamily]) -> String {
    let mut text = String::new();
    // Ignore the result: encoding into memory fails only if a family has no name or no metric.
    let _ = TextEncoder::new().encode_utf8(families, &mut text);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_counter_is_exported_once_with_a_total_suffix() {
        let text = ServerMetrics::default().render(&StoreMetrics::default());
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let counters: Vec<_> = types
            .filter_map(|line| line.strip_suffix(" counter"))
            .collect();
        assert!(counters.contains(&"strata_log_lines_dropped_total"));
        for name in &counters {
            assert!(name.ends_with("_total"), "{name}");
            assert_eq!(counters.iter().filter(|other| *other == name).count(), 1);
        }
        assert!(!text.contains("_total_total") && !text.contains("strata_regions_total"));
    }

    #[test]
    fn network_and_store_counters_are_rendered() {
        let metrics = ServerMetrics::default();
        metrics.ended("raw_get", 2, Outcome::Served, Duration::ZERO);
        metrics.ended("raw_put", 2, Outcome::Cancelled, Duration::ZERO);
        metrics.transport_frames.inc_by(3);
        metrics.set_round_trips(std::iter::once(&RoundTrip {
            zone: "a".into(),
            other_zone: "b".into(),
            distance_us: 2500,
        }));
        let store = StoreMetrics::default();
        store.proposals.add(7);
        let text = metrics.render(&store);
        for line in [
            "strata_request_duration_seconds_count{call=\"raw_get\",outcome=\"served\"} 1",
            "strata_request_duration_seconds_count{call=\"raw_put\",outcome=\"given_up\"} 1",
            "# HELP strata_store_proposals_total Non-empty entries proposed by leaders on this store.",
            "strata_transport_frames_total 3",
            "strata_store_proposals_total 7",
            "strata_zone_round_trip_seconds{other_zone=\"b\",zone=\"a\"} 0.0025",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("strata_certificate_expiry"), "TLS is off");
    }
}
