//! The table of the metrics that the server itself updates.
//!
//! Each row declares a field of [`ServerMetrics`], its type, its exported name and, after `by`, its
//! labels. The row's doc comment is the help text that operators see in `GET /metrics`.

use std::sync::Arc;
use std::time::Duration;

use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;
use prometheus::{
    Counter, CounterVec, Gauge, GaugeVec, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry,
};
use strata_raftstore::Samples;

use super::gauge_set::GaugeSet;
use super::{CallMetrics, SlowLog};

/// Adds a newly created metric to `registry`, and returns it.
///
/// # Panics
/// If its name or labels are malformed, or if the name is taken.
pub(super) fn register<M: Collector + Clone + 'static>(
    registry: &Registry,
    metric: prometheus::Result<M>,
) -> M {
    let metric = metric.expect("the metric is well-formed");
    registry
        .register(Box::new(metric.clone()))
        .expect("metric names are unique");
    metric
}

/// Creates a metric, with or without labels.
macro_rules! create {
    ($kind:ident, $options:ident) => {
        $kind::with_opts($options)
    };
    ($kind:ident, $options:ident, $labels:tt) => {
        $kind::new($options, &$labels)
    };
}

macro_rules! server_metrics {
    ($($(#[doc = $help:literal])+ $field:ident: $kind:ident = $name:literal $(by $labels:tt)?,)*) => {
        /// Counters, gauges and histograms of the node, its services and its transport.
        pub struct ServerMetrics {
            $($(#[doc = $help])+ pub $field: $kind,)*
            pub(super) registry: Registry,
            pub(super) calls: CallMetrics,
            pub(super) samples: Samples<(&'static str, Duration)>,
            /// The latest slow requests.
            pub slow: SlowLog,
            /// The logger increments this counter, and [`Self::render`] exports it.
            pub log_lines_dropped: Arc<strata_raftstore::Counter>,
        }

        impl Default for ServerMetrics {
            fn default() -> Self {
                let registry = Registry::new();
                registry
                    .register(Box::new(ProcessCollector::for_self()))
                    .expect("the registry is empty");
                ServerMetrics {
                    $($field: {
                        let options = Opts::new($name, concat!($($help),+).trim());
                        register(&registry, create!($kind, options $(, $labels)?))
                    },)*
                    calls: CallMetrics::new(&registry),
                    registry,
                    samples: Samples::default(),
                    slow: SlowLog::default(),
                    log_lines_dropped: Arc::default(),
                }
            }
        }
    };
}

server_metrics! {
    // Regions and replicas.
    /// Regions with a replica on this node.
    regions: Gauge = "strata_regions",
    /// Regions led by this node. If 0 while other nodes lead many, it has just started or its disk
    /// is unresponsive.
    leaders: Gauge = "strata_leaders",
    /// Regions on this node with no known leader. Requests are blocked if this stays above 0 for
    /// several seconds.
    regions_without_leader: Gauge = "strata_regions_without_leader",
    /// Followers of regions led by this node that need a snapshot or are 100,000 entries behind;
    /// they reduce fault tolerance.
    replicas_lagging: Gauge = "strata_replicas_lagging",
    /// Largest follower lag, in committed entries, among regions led by this node. If it grows for
    /// minutes, the follower's node is too slow.
    replica_lag_entries: Gauge = "strata_replica_lag_entries",
    /// Elections won by this node's replicas in the last five minutes. Above six per region, check
    /// for slow disks, packet loss and pauses.
    elections_lately: Gauge = "strata_elections_lately",

    // The disk and the process.
    /// Capacity of the data disk.
    disk_bytes: Gauge = "strata_disk_bytes",
    /// Free space on the data disk. It counts as full below strata_disk_reserve_bytes.
    disk_free_bytes: Gauge = "strata_disk_free_bytes",
    /// Disk space reserved by store.reserve-space.
    disk_reserve_bytes: Gauge = "strata_disk_reserve_bytes",
    /// Bytes written to disk by this process.
    disk_written: Counter = "strata_disk_written_bytes_total",
    /// Mean duration of recent Raft log syncs, or of the current sync if longer. Writes wait for
    /// syncs; 0.1 or more indicates a slow disk.
    log_sync_seconds: Gauge = "strata_log_sync_seconds",
    /// Memory limit of the process. It may be killed when process_resident_memory_bytes approaches
    /// this value.
    memory_limit_bytes: Gauge = "strata_memory_limit_bytes",
    /// Age of the disk and process measurements. 10 or more means that the disk is unresponsive.
    measured_seconds_ago: Gauge = "strata_measured_seconds_ago",

    // The engines.
    /// Memtable flushes in progress.
    engine_flushes: GaugeVec = "strata_engine_flushes" by ["engine"],
    /// Compactions in progress.
    engine_compactions: GaugeVec = "strata_engine_compactions" by ["engine"],
    /// Bytes in memtables.
    engine_memtable_bytes: GaugeVec = "strata_engine_memtable_bytes" by ["engine"],
    /// Estimated bytes pending compaction. If it grows for an hour, the disk cannot keep up with
    /// writes.
    engine_pending_bytes: GaugeVec = "strata_engine_pending_compaction_bytes" by ["engine"],
    /// Time that writes were stalled or throttled by flushes and compactions. Above 0.3 per second,
    /// the disk cannot keep up.
    engine_stalled: CounterVec = "strata_engine_stalled_seconds_total" by ["engine"],
    /// Bytes of data files written by flushes, by compactions, and by the reclamation of space. If
    /// the Raft engine flushes most of its log, a follower lags or memory is small.
    engine_written: CounterVec = "strata_engine_written_bytes_total" by ["engine", "reason"],
    /// Bytes per second to which each Raft shard limits writes because flushes or compactions lag;
    /// 0 if they do not.
    write_rate_limit: Gauge = "strata_write_rate_limit_bytes",

    // Clocks.
    /// Offset of this machine's wall clock from most other stores (negative if behind). Synchronize
    /// the clock if it is off by more than 2.
    wall_clock_ahead: Gauge = "strata_wall_clock_ahead_seconds",
    /// Wall clock jumps of more than 2 s, including machine pauses.
    wall_clock_steps: IntCounter = "strata_wall_clock_steps_total",
    /// Offset of timestamps from the wall clock on the scheduler's leader; 0 on other nodes. Above
    /// 120, a clock is or was wrong, and locks take twice as long to expire.
    timestamps_ahead: Gauge = "strata_timestamps_ahead_seconds",

    // Raft messages and snapshots.
    /// Raft message frames sent to other stores.
    transport_frames: IntCounter = "strata_transport_frames_total",
    /// Raft messages dropped because the queue to a store was full.
    transport_dropped_full: IntCounter = "strata_transport_dropped_full_total",
    /// Raft messages dropped because the connection to a store was lost.
    transport_dropped_lost: IntCounter = "strata_transport_dropped_lost_total",
    /// Raft messages rejected because they named the wrong store.
    transport_refused: IntCounter = "strata_transport_refused_total",
    /// Snapshots sent successfully.
    snapshots_sent: IntCounter = "strata_snapshots_sent_total",
    /// Snapshots that could not be sent.
    snapshots_send_failed: IntCounter = "strata_snapshots_send_failed_total",
    /// Snapshot chunks sent, including those on interrupted streams.
    snapshot_chunks_sent: IntCounter = "strata_snapshot_chunks_sent_total",
    /// Snapshot streams that were interrupted and retried.
    snapshot_streams_broken: IntCounter = "strata_snapshot_streams_broken_total",
    /// Snapshots received successfully.
    snapshots_received: IntCounter = "strata_snapshots_received_total",
    /// Snapshot streams rejected by this node.
    snapshots_refused: IntCounter = "strata_snapshots_refused_total",

    // Connections and requests.
    /// Connections that failed or used neither HTTP nor the store protocol.
    connections_failed: IntCounter = "strata_connections_failed_total",
    /// Connections closed because too many were open.
    connections_refused: IntCounter = "strata_connections_refused_total",
    /// Requests that waited for memory before they were read. If it keeps rising, clients send
    /// large requests faster than the node executes them.
    request_memory_waits: IntCounter = "strata_request_memory_waits_total",
    /// Reads that waited for memory for their responses. If it keeps rising, clients request large
    /// responses faster than they read them.
    response_memory_waits: IntCounter = "strata_response_memory_waits_total",
    /// Responses of the HTTP API, by status code.
    http_api_responses: IntCounterVec = "strata_http_api_responses_total" by ["status"],
    /// Responses of the HTTP API with a status of 500 or more, and PD calls that found no leader of
    /// the scheduler. If it keeps rising, run `strata why`.
    requests_unserved: IntCounter = "strata_requests_unserved_total",

    // Security.
    /// Calls refused for lack of a role or a grant, or in a disabled keyspace. The log names the
    /// user.
    access_refusals: IntCounter = "strata_access_refusals_total",
    /// Changes of users, grants and keyspaces made while this node led the scheduler.
    access_changes: IntCounter = "strata_access_changes_total",
    // A plain gauge would export 0 on a node without TLS, which looks like an expired certificate.
    // A vector exports nothing until it is set, so this is a vector without labels.
    /// Earliest expiry of the TLS certificate in use and its issuers, as Unix time; renew before
    /// then.
    certificate_expiry: GaugeVec = "strata_certificate_expiry_timestamp_seconds" by [],

    // The cluster.
    /// 1 while this node reports a finding of this kind. Run `strata why` for the cause and the
    /// fix.
    findings: IntGaugeVec = "strata_finding" by ["kind"],
    /// Age of the latest restorable time of a continuous backup, by repository ID. Only the
    /// scheduler's node reports it.
    backup_lag: GaugeSet = "strata_backup_lag_seconds" by ["repository"],
    /// Shortest recent round trip between two zones, as the median over their links. Only the
    /// scheduler's node reports it.
    round_trips: GaugeSet = "strata_zone_round_trip_seconds" by ["zone", "other_zone"],
}
