//! The node's metrics, and the response to `GET /metrics`.
//!
//! [`calls`] measures client calls, [`store`] converts the store's counters to Prometheus format,
//! and [`txn`] does the same for transactions. Node-wide gauges are set by the
//! [`overview`](crate::overview). Metric names must stay compatible with earlier versions.

mod calls;
mod gauge_set;
mod http_api;
mod slow_log;
mod store;
mod txn;
mod usage;

use crate::metrics::gauge_set::GaugeSet;
use std::sync::Arc;
use std::time::Duration;

use prometheus::process_collector::ProcessCollector;
use prometheus::proto::{MetricFamily, MetricType};
use prometheus::{
    CounterVec, Encoder, Gauge, GaugeVec, IntCounter, IntGaugeVec, Opts, Registry, TextEncoder,
};
use strata_proto::stratapb::{BackupLag, RoundTrip};
use strata_raftstore::{Counter, Samples, StoreMetrics};

use calls::CallMetrics;
pub(crate) use calls::{CallTotals, Outcome};
use slow_log::SlowLog;
pub(crate) use slow_log::SlowRate;
pub(crate) use txn::render_txn;
pub(crate) use usage::render_usage;

/// Names and help texts of the node-wide gauges.
const NODE_GAUGES: [(&str, &str); 12] = [
    ("strata_regions", "Regions with a replica on this node."),
    (
        "strata_leaders",
        "Regions led by this node. If 0 while other nodes lead many, it has just started or its \
         disk is unresponsive.",
    ),
    (
        "strata_regions_without_leader",
        "Regions on this node with no known leader. Requests are blocked if this stays above 0 \
         for several seconds.",
    ),
    (
        "strata_replicas_lagging",
        "Followers of regions led by this node that need a snapshot or are 100,000 entries \
         behind; they reduce fault tolerance.",
    ),
    (
        "strata_replica_lag_entries",
        "Largest follower lag, in committed entries, among regions led by this node. If it grows \
         for minutes, the follower's node is too slow.",
    ),
    ("strata_disk_bytes", "Capacity of the data disk."),
    (
        "strata_disk_free_bytes",
        "Free space on the data disk. It counts as full below strata_disk_reserve_bytes.",
    ),
    (
        "strata_disk_reserve_bytes",
        "Disk space reserved by store.reserve-space.",
    ),
    (
        "strata_memory_limit_bytes",
        "Memory limit of the process. It may be killed when process_resident_memory_bytes approaches this value.",
    ),
    (
        "strata_elections_lately",
        "Elections won by this node's replicas in the last five minutes. Above six per region, \
         check for slow disks, packet loss and pauses.",
    ),
    (
        "strata_measured_seconds_ago",
        "Age of the disk and process measurements. 10 or more means that the disk is unresponsive.",
    ),
    (
        "strata_timestamps_ahead_seconds",
        "Offset of timestamps from the wall clock on the scheduler's leader; 0 on other nodes. Above \
         120, a clock is or was wrong, and locks take twice as long to expire.",
    ),
];

/// Names and help texts of the per-engine gauges.
const ENGINE_GAUGES: [(&str, &str); 4] = [
    ("strata_engine_flushes", "Memtable flushes in progress."),
    ("strata_engine_compactions", "Compactions in progress."),
    ("strata_engine_memtable_bytes", "Bytes in memtables."),
    (
        "strata_engine_pending_compaction_bytes",
        "Estimated bytes pending compaction. If it grows for an hour, the disk cannot keep up with writes.",
    ),
];

fn index_of(gauges: &[(&str, &str)], name: &str) -> usize {
    let place = gauges.iter().position(|(known, _)| *known == name);
    place.unwrap_or_else(|| panic!("{name} is not a gauge"))
}

/// One sampled call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallSample {
    pub(crate) call: &'static str,
    /// Time until the response was ready.
    pub(crate) took: Duration,
}

/// Counters and histograms of the services and of the transport.
pub(crate) struct ServerMetrics {
    registry: Registry,
    calls: CallMetrics,
    samples: Samples<CallSample>,
    pub(crate) slow: SlowLog,
    /// Bytes that this process has written to disk.
    pub(crate) disk_written: prometheus::Counter,
    /// Total time that each engine has spent in write stalls.
    pub(crate) engine_stalled: CounterVec,
    /// Bytes of the tables that each engine has written, by reason.
    pub(crate) engine_written: CounterVec,
    /// Node-wide gauges, in the order of [`NODE_GAUGES`].
    node: Vec<Gauge>,
    /// Per-engine gauges, in the order of [`ENGINE_GAUGES`].
    engines: Vec<GaugeVec>,
    /// One gauge per kind of finding, which is 1 while such a finding is present.
    findings: IntGaugeVec,
    backup_lag: GaugeSet,
    round_trips: GaugeSet,
    /// Raft messages dropped because the queue to a store was full.
    pub(crate) transport_dropped_full: IntCounter,
    /// Raft messages dropped because the connection to a store was lost.
    pub(crate) transport_dropped_lost: IntCounter,
    /// Raft messages rejected because their sender or recipient did not match the connection.
    pub(crate) transport_refused: IntCounter,
    /// Frames sent to other stores.
    pub(crate) transport_frames: IntCounter,
    /// Snapshots that another store received completely.
    pub(crate) snapshots_sent: IntCounter,
    /// Snapshot transfers that were abandoned.
    pub(crate) snapshots_send_failed: IntCounter,
    /// Snapshot chunks sent, including those on interrupted streams.
    pub(crate) snapshot_chunks_sent: IntCounter,
    /// Snapshot streams that were interrupted and retried.
    pub(crate) snapshot_streams_broken: IntCounter,
    /// Snapshots that this store received completely.
    pub(crate) snapshots_received: IntCounter,
    /// Snapshot streams that this node rejected.
    pub(crate) snapshots_refused: IntCounter,
    /// Connections that failed, and connections that used a protocol other than HTTP or the store
    /// protocol.
    pub(crate) connections_failed: IntCounter,
    /// Connections closed because too many were open.
    pub(crate) connections_refused: IntCounter,
    /// Calls that access control refused.
    pub(crate) access_refusals: IntCounter,
    /// Access policy changes that this node has made while it was the scheduler's leader.
    pub(crate) access_changes: IntCounter,
    /// Requests that had to wait for memory before the node could read them.
    pub(crate) request_memory_waits: IntCounter,
    /// Reads that had to wait until memory was available for their responses.
    pub(crate) response_memory_waits: IntCounter,
    /// The write rate limit in bytes per second, or 0 if writes are not throttled.
    pub(crate) write_rate_limit: Gauge,
    /// Number of times that the wall clock has jumped by more than 2 s.
    pub(crate) wall_clock_steps: IntCounter,
    /// How far this node's wall clock is ahead of the clocks of most other stores, in seconds.
    pub(crate) wall_clock_ahead: Gauge,
    /// Latency of Raft log syncs, in seconds.
    pub(crate) log_sync_seconds: Gauge,
    /// The expiry time of the TLS certificate. This is a `GaugeVec` without labels, so that a node
    /// without TLS exports no series. A plain gauge would export 0.
    pub(crate) certificate_expiry: GaugeVec,
    /// Log lines dropped because the reader of the log was too slow.
    pub(crate) log_lines_dropped: Arc<Counter>,
}

impl ServerMetrics {
    pub(crate) fn new() -> Self {
        let registry = Registry::new();
        let calls = CallMetrics::new();
        let register = |collector: Box<dyn prometheus::core::Collector>| {
            registry
                .register(collector)
                .expect("metric names are unique");
        };
        register(Box::new(calls.clone()));
        register(Box::new(ProcessCollector::for_self()));
        let counter = |name: &str, help: &str| {
            let counter =
                IntCounter::with_opts(Opts::new(name, help)).expect("the counter is well-formed");
            registry
                .register(Box::new(counter.clone()))
                .expect("counter names are unique");
            counter
        };
        let gauge = |name: &str, help: &str| {
            let gauge = Gauge::new(name, help).expect("the gauge is well-formed");
            registry
                .register(Box::new(gauge.clone()))
                .expect("metric names are unique");
            gauge
        };
        let wall_clock_ahead = gauge(
            "strata_wall_clock_ahead_seconds",
            "Offset of this machine's wall clock from most other stores (negative if behind). \
             Synchronize the clock if it is off by more than 2.",
        );
        let log_sync_seconds = gauge(
            "strata_log_sync_seconds",
            "Mean duration of recent Raft log syncs, or of the current sync if longer. Writes \
             wait for syncs; 0.1 or more indicates a slow disk.",
        );
        let disk_written = prometheus::Counter::new(
            "strata_disk_written_bytes_total",
            "Bytes written to disk by this process.",
        );
        let disk_written = disk_written.expect("the counter is well-formed");
        register(Box::new(disk_written.clone()));
        let stalled = Opts::new(
            "strata_engine_stalled_seconds_total",
            "Time that writes were stalled or throttled by flushes and compactions. Above 0.3 per \
             second, the disk cannot keep up.",
        );
        let engine_stalled = CounterVec::new(stalled, &["engine"]);
        let engine_stalled = engine_stalled.expect("the counter is well-formed");
        register(Box::new(engine_stalled.clone()));
        let written = Opts::new(
            "strata_engine_written_bytes_total",
            "Bytes of data files written by flushes, by compactions, and by the reclamation of space. \
             If the Raft engine flushes most of its log, a follower lags or memory is small.",
        );
        let engine_written = CounterVec::new(written, &["engine", "reason"]);
        let engine_written = engine_written.expect("the counter is well-formed");
        register(Box::new(engine_written.clone()));
        let node = NODE_GAUGES.iter().map(|(name, help)| gauge(name, help));
        let node = node.collect();
        let engines = ENGINE_GAUGES.iter().map(|(name, help)| {
            let gauge = GaugeVec::new(Opts::new(*name, *help), &["engine"]);
            let gauge = gauge.expect("the gauge is well-formed");
            register(Box::new(gauge.clone()));
            gauge
        });
        let engines = engines.collect();
        let findings = Opts::new(
            "strata_finding",
            "1 while this node reports a finding of this kind. Run `strata why` for the cause and \
             the fix.",
        );
        let findings = IntGaugeVec::new(findings, &["kind"]).expect("the gauge is well-formed");
        register(Box::new(findings.clone()));
        let lag = Opts::new(
            "strata_backup_lag_seconds",
            "Age of the latest restorable time of a continuous backup, by repository ID. Only the scheduler's node reports it.",
        );
        let backup_lag = GaugeVec::new(lag, &["repository"]).expect("the gauge is well-formed");
        register(Box::new(backup_lag.clone()));
        let trips = Opts::new(
            "strata_zone_round_trip_seconds",
            "Shortest recent round trip between two zones, as the median over their links. Only the scheduler's node reports it.",
        );
        let round_trips =
            GaugeVec::new(trips, &["zone", "other_zone"]).expect("the gauge is well-formed");
        register(Box::new(round_trips.clone()));
        let expiry = Opts::new(
            "strata_certificate_expiry_timestamp_seconds",
            "Earliest expiry of the TLS certificate in use and its issuers, as Unix time; renew before then.",
        );
        let certificate_expiry = GaugeVec::new(expiry, &[]).expect("the gauge is well-formed");
        register(Box::new(certificate_expiry.clone()));
        ServerMetrics {
            certificate_expiry,
            transport_dropped_full: counter(
                "strata_transport_dropped_full_total",
                "Raft messages dropped because the queue to a store was full.",
            ),
            transport_dropped_lost: counter(
                "strata_transport_dropped_lost_total",
                "Raft messages dropped because the connection to a store was lost.",
            ),
            transport_refused: counter(
                "strata_transport_refused_total",
                "Raft messages rejected because they named the wrong store.",
            ),
            transport_frames: counter(
                "strata_transport_frames_total",
                "Raft message frames sent to other stores.",
            ),
            snapshots_sent: counter(
                "strata_snapshots_sent_total",
                "Snapshots sent successfully.",
            ),
            snapshots_send_failed: counter(
                "strata_snapshots_send_failed_total",
                "Snapshots that could not be sent.",
            ),
            snapshot_chunks_sent: counter(
                "strata_snapshot_chunks_sent_total",
                "Snapshot chunks sent, including those on interrupted streams.",
            ),
            snapshot_streams_broken: counter(
                "strata_snapshot_streams_broken_total",
                "Snapshot streams that were interrupted and retried.",
            ),
            snapshots_received: counter(
                "strata_snapshots_received_total",
                "Snapshots received successfully.",
            ),
            snapshots_refused: counter(
                "strata_snapshots_refused_total",
                "Snapshot streams rejected by this node.",
            ),
            connections_failed: counter(
                "strata_connections_failed_total",
                "Connections that failed or used neither HTTP nor the store protocol.",
            ),
            connections_refused: counter(
                "strata_connections_refused_total",
                "Connections closed because too many were open.",
            ),
            access_refusals: counter(
                "strata_access_refusals_total",
                "Calls refused for lack of a role or a grant, or in a disabled keyspace. The log \
                 names the user.",
            ),
            access_changes: counter(
                "strata_access_changes_total",
                "Changes of users, grants and keyspaces made while this node led the scheduler.",
            ),
            request_memory_waits: counter(
                "strata_request_memory_waits_total",
                "Requests that waited for memory before they were read. If it keeps rising, clients \
                 send large requests faster than the node executes them.",
            ),
            response_memory_waits: counter(
                "strata_response_memory_waits_total",
                "Reads that waited for memory for their responses. If it keeps rising, clients \
                 request large responses faster than they read them.",
            ),
            write_rate_limit: gauge(
                "strata_write_rate_limit_bytes",
                "Bytes per second to which each Raft shard limits writes because flushes or \
                 compactions lag; 0 if they do not.",
            ),
            wall_clock_steps: counter(
                "strata_wall_clock_steps_total",
                "Wall clock jumps of more than 2 s, including machine pauses.",
            ),
            wall_clock_ahead,
            log_sync_seconds,
            log_lines_dropped: Arc::default(),
            disk_written,
            engine_stalled,
            engine_written,
            node,
            engines,
            findings,
            backup_lag: backup_lag.into(),
            round_trips: round_trips.into(),
            registry,
            calls,
            samples: Samples::default(),
            slow: SlowLog::default(),
        }
    }

    /// Sets a gauge of the whole node.
    ///
    /// # Panics
    /// If the name is not in [`NODE_GAUGES`].
    pub(crate) fn set(&self, name: &str, value: f64) {
        self.node[index_of(&NODE_GAUGES, name)].set(value);
    }

    /// Sets a gauge of an engine.
    ///
    /// # Panics
    /// If the name is not in [`ENGINE_GAUGES`].
    pub(crate) fn set_of_engine(&self, name: &str, engine: &str, value: f64) {
        let gauge = &self.engines[index_of(&ENGINE_GAUGES, name)];
        gauge.with_label_values(&[engine]).set(value);
    }

    /// Replaces the lags of all continuous backups.
    pub(crate) fn set_backup_lags<'a>(&self, lags: impl Iterator<Item = &'a BackupLag>) {
        self.backup_lag.replace(lags.map(|lag| {
            let id = lag.report.as_ref().map_or(0, |report| report.repository_id);
            (vec![format!("{id:016x}")], lag.lag_ms as f64 / 1e3)
        }));
    }

    /// Replaces the round trips between all zones.
    pub(crate) fn set_round_trips<'a>(&self, trips: impl Iterator<Item = &'a RoundTrip>) {
        self.round_trips.replace(trips.map(|trip| {
            (
                vec![trip.zone.clone(), trip.other_zone.clone()],
                f64::from(trip.distance_us) / 1e6,
            )
        }));
    }

    /// Sets whether there is a finding of this kind.
    pub(crate) fn set_finding(&self, kind: &str, is_present: bool) {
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
        let sample = || (region_id, CallSample { call, took });
        self.samples.note(1, took, sample);
    }

    /// Returns the sampled calls for a region, oldest first.
    pub(crate) fn samples_of(&self, region_id: u64) -> Vec<CallSample> {
        self.samples.of_region(region_id)
    }

    /// Returns the totals of all calls since startup.
    pub(crate) fn call_totals(&self) -> CallTotals {
        self.calls.totals()
    }

    /// Renders all metrics in Prometheus text format.
    pub(crate) fn render(&self, store: &StoreMetrics) -> String {
        let mut families = self.registry.gather();
        families.extend(store::families(store));
        families.push(store::counter(
            "strata_log_lines_dropped",
            "Log lines dropped because the log reader is too slow.",
            self.log_lines_dropped.get(),
        ));
        let aliases: Vec<_> = families.iter().filter_map(total_alias).collect();
        families.extend(aliases);
        encode(&families)
    }
}

fn encode(families: &[MetricFamily]) -> String {
    let mut bytes = Vec::new();
    // Ignore the result: encoding into memory fails only if a family has no name or no metric.
    let _ = TextEncoder::new().encode(families, &mut bytes);
    String::from_utf8(bytes).unwrap_or_default()
}

/// If `family` is a legacy counter whose name lacks the conventional `_total` suffix, returns a
/// copy that has the suffix. Returns `None` for all other metrics.
fn total_alias(family: &MetricFamily) -> Option<MetricFamily> {
    if family.get_field_type() != MetricType::COUNTER || family.name().ends_with("_total") {
        return None;
    }
    let mut alias = family.clone();
    alias.set_name(format!("{}_total", family.name()));
    Some(alias)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_counter_is_exported_once_with_a_total_suffix() {
        let text = ServerMetrics::new().render(&StoreMetrics::default());
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let counters: Vec<_> = types
            .filter_map(|line| line.strip_suffix(" counter"))
            .collect();
        assert!(counters.contains(&"strata_log_lines_dropped"));
        for name in &counters {
            let total = format!("{}_total", name.trim_end_matches("_total"));
            assert_eq!(
                counters.iter().filter(|name| **name == total).count(),
                1,
                "{total}"
            );
        }
        assert!(!text.contains("_total_total") && !text.contains("strata_regions_total"));
    }

    #[test]
    fn network_and_store_counters_are_rendered() {
        let metrics = ServerMetrics::new();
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
            "strata_call_duration_seconds_count{method=\"raw_get\",result=\"served\"} 1",
            "strata_request_duration_seconds_count{call=\"raw_get\",outcome=\"served\"} 1",
            "strata_request_duration_seconds_count{call=\"raw_put\",outcome=\"given_up\"} 1",
            "# HELP strata_store_proposals Non-empty entries proposed by leaders on this store.",
            "strata_transport_frames_total 3",
            "strata_store_proposals 7",
            "strata_store_proposals_total 7",
            "strata_zone_round_trip_seconds{other_zone=\"b\",zone=\"a\"} 0.0025",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("strata_certificate_expiry"), "TLS is off");
    }
}
