//! Builds this node's summary.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use strata_proto::stratapb::{
    LaggingReplica, NodeFigures, NodeSummary, SchedulingSummary, SlowRequests, TxnFigures,
};
use strata_storage::Cf;

use super::Sources;
use super::measure::Measured;
use super::replicas::{ReplicaCounter, Replicas};
use super::transactions::{self, TxnTotals};
use crate::load::summarise;
use crate::metrics::CallTotals;
use crate::wall_clock::wall_clock_ms;

/// Window over which rates are computed.
const RATE_TIME: Duration = Duration::from_secs(10);
/// Window over which elections are counted.
const ELECTIONS_TIME: Duration = Duration::from_secs(300);
/// A summary is cached for its build time multiplied by this factor. This bounds the CPU time spent
/// on building summaries.
const IDLE_FACTOR: u32 = 50;
/// Maximum number of operators in a summary.
const OPERATORS_MAX: usize = 16;
/// Maximum number of slow requests in a summary.
const SLOW_REQUESTS_MAX: usize = 10;

/// The counter values at one point in time.
struct Counted {
    at: Instant,
    calls: CallTotals,
    txn: TxnTotals,
    cpu_seconds: f64,
    stalled_seconds: f64,
}

/// Builds successive summaries, and keeps the earlier counter values needed for rates.
pub(super) struct SummaryBuilder {
    pub(super) sources: Sources,
    measured: Arc<Mutex<Measured>>,
    started_ms: u64,
    /// Recent counter values, oldest first. They span at least [`RATE_TIME`] once the node has run
    /// for that long.
    counted: VecDeque<Counted>,
    /// Recent totals of elections won, oldest first. They span at least [`ELECTIONS_TIME`] once the
    /// node has run for that long.
    elections: VecDeque<(Instant, u64)>,
    last: NodeSummary,
    /// When `last` is due to be rebuilt.
    next: Instant,
}

impl SummaryBuilder {
    pub(super) fn new(sources: Sources, measured: Arc<Mutex<Measured>>) -> Self {
        SummaryBuilder {
            sources,
            measured,
            started_ms: wall_clock_ms(),
            counted: VecDeque::new(),
            elections: VecDeque::new(),
            last: NodeSummary::default(),
            next: Instant::now(),
        }
    }

    /// Returns the latest summary. On a store with many regions, building a summary is slow if any
    /// region has changed. The summary is therefore cached for as long as it took to build,
    /// multiplied by [`IDLE_FACTOR`].
    pub(super) fn current(&mut self, counter: &ReplicaCounter) -> NodeSummary {
        let begun = Instant::now();
        if begun >= self.next {
            self.last = self.build(&counter.current(&self.sources.store.local_regions()));
            self.next = begun + begun.elapsed() * IDLE_FACTOR;
        }
        self.last.connectivity = self.sources.control.connectivity();
        self.last.clone()
    }

    fn build(&mut self, replicas: &Replicas) -> NodeSummary {
        let cluster = self.sources.control.cluster();
        let (cluster_id, store_id) = (cluster.cluster_id, cluster.store_id);
        let connectivity = self.sources.control.connectivity();
        let (leaderless, _) = replicas.leaderless(connectivity.as_ref());
        let figures = self.figures(replicas, leaderless);
        let Sources { control, load, .. } = &self.sources;
        let certificates = self.sources.certificates.as_ref();
        NodeSummary {
            cluster_id,
            store_id,
            build: self.sources.build.clone(),
            started_ms: self.started_ms,
            fault: control.unready_reason().unwrap_or_default(),
            figures: Some(figures),
            groups: replicas.groups(connectivity.as_ref()),
            lagging: self.lagging(replicas),
            busy_region: control.reports().busy_region().map(summarise),
            key_load: Some(load.last_period()),
            certificate: certificates.map(|monitor| monitor.report()),
            scheduling: self.scheduling(),
            transactions: self.transactions(),
            gc: transactions::gc(&self.sources),
            slow: Some(SlowRequests {
                requests: self
                    .sources
                    .metrics
                    .slow
                    .newest(SLOW_REQUESTS_MAX, wall_clock_ms()),
            }),
            old_locks: self.sources.txn.old_locks(),
            has_refused_v1: self.sources.txn.has_refused_v1(),
            oversized: transactions::oversized(&self.sources),
            api_v1: self.sources.control.cluster().decisions().v1,
            usage: None,
            connectivity,
            connection_shortage: self.sources.slots.shortage().unwrap_or_default(),
            actions: self.sources.callers.actions.list(),
            ambiguous_names: self.sources.callers.ambiguous_names(),
            damage: self.sources.store.damage().get().unwrap_or_default(),
            repair: control.repair_state(),
            strangers: control.cluster().strangers(self.sources.store.now()),
            boot: control.cluster().boot(),
            reverted: control.cluster().reverted().unwrap_or_default().to_owned(),
        }
    }

    /// Returns the transaction rates over the same window as the latest [`Self::figures`].
    fn transactions(&self) -> Option<TxnFigures> {
        let (first, last) = (self.counted.front()?, self.counted.back()?);
        let seconds = last.at.duration_since(first.at).as_secs_f64().max(0.001);
        transactions::figures(&self.sources.txn, first.txn, last.txn, seconds)
    }

    fn scheduling(&self) -> Option<SchedulingSummary> {
        let leader = self.sources.control.leading()?;
        let mut all = leader.scheduling().ok()?;
        all.operators
            .sort_by_key(|operator| std::cmp::Reverse(operator.age_ms));
        let restore = leader.oldest_restore();
        Some(SchedulingSummary {
            running: all.operators.len() as u64,
            operators: all.operators.into_iter().take(OPERATORS_MAX).collect(),
            regions_left: all.regions_left,
            stuck: all.stuck,
            badly_placed: all.badly_placed,
            under_replicated: all.under_replicated,
            paused: all.stores.as_ref().is_some_and(|list| list.paused),
            mismatches: all.stores.unwrap_or_default().mismatches,
            restore_archive_id: restore.as_ref().and_then(|it| Some(it.marker?.archive_id)),
            undo_timestamp: restore
                .filter(strata_scheduler::is_undo)
                .map_or(0, |undo| undo.timestamp),
            topology: Some(leader.topology()),
        })
    }

    /// Returns the lagging replicas of the regions that this store leads, worst first.
    fn lagging(&self, replicas: &Replicas) -> Vec<LaggingReplica> {
        let mut worst = replicas.lagging.clone();
        for lag in &mut worst {
            lag.snapshots_sent = self.sources.snapshots.of_region(lag.region_id).sent;
        }
        worst
    }

    fn figures(&mut self, replicas: &Replicas, leaderless: u64) -> NodeFigures {
        let measured = *self.measured.lock();
        let disk = self.sources.disk.usage();
        let (metrics, store) = (&self.sources.metrics, self.sources.store.metrics());
        let now = Counted {
            at: Instant::now(),
            calls: metrics.call_totals(),
            txn: TxnTotals::of(self.sources.txn.metrics()),
            cpu_seconds: measured.cpu_seconds,
            stalled_seconds: measured.stalled_seconds,
        };
        let elections = store.elections_won.get();
        keep(
            &mut self.elections,
            (now.at, elections),
            ELECTIONS_TIME,
            |entry| entry.0,
        );
        let elections_lately = elections - self.elections[0].1;
        keep(&mut self.counted, now, RATE_TIME, |counted| counted.at);
        let (first, last) = (&self.counted[0], &self.counted[self.counted.len() - 1]);
        let seconds = last.at.duration_since(first.at).as_secs_f64().max(0.001);
        let rate = |from: f64, to: f64| ((to - from) / seconds).max(0.0);
        let calls = |count: fn(&CallTotals) -> u64| {
            rate(count(&first.calls) as f64, count(&last.calls) as f64)
        };
        let scheduler = self.sources.control.leading();
        let timestamps_ahead = scheduler.map_or(Duration::ZERO, |held| held.timestamps_ahead());
        let figures = NodeFigures {
            timestamps_ahead_ms: timestamps_ahead.as_millis() as u64,
            calls_per_second: calls(|totals| totals.calls),
            failures_per_second: calls(|totals| totals.failures),
            p99_seconds: last.calls.p99_since(&first.calls),
            cpu: rate(first.cpu_seconds, last.cpu_seconds),
            cpus: std::thread::available_parallelism().map_or(0.0, |count| count.get() as f64),
            memory_bytes: measured.memory_bytes,
            memory_limit_bytes: measured.memory_limit_bytes,
            open_files: measured.open_files,
            open_files_max: measured.open_files_max,
            disk_free_bytes: disk.free_bytes,
            disk_bytes: disk.bytes,
            disk_reserve_bytes: self.sources.control.options().reserve_bytes,
            disk_is_short: self.sources.control.is_disk_short(),
            sync_seconds: metrics.log_sync_seconds.get(),
            clock_ahead_seconds: self.sources.control.wall_clock_ahead_ms().unwrap_or(0) as f64
                / 1000.0,
            stalled: rate(first.stalled_seconds, last.stalled_seconds).min(1.0),
            elections_lately,
            snapshots_installed: store.snapshots_installed.get(),
            regions: replicas.regions,
            leaders: replicas.leaders,
            raw_v1_bytes: self.sources.store.family_bytes(Cf::Raw),
            measured_seconds_ago: measured.at.elapsed().as_secs_f64(),
        };
        for (gauge, value) in [
            (&metrics.regions, figures.regions as f64),
            (&metrics.leaders, figures.leaders as f64),
            (&metrics.regions_without_leader, leaderless as f64),
            (&metrics.replicas_lagging, replicas.behind as f64),
            (&metrics.replica_lag_entries, replicas.lag_entries as f64),
            (&metrics.disk_bytes, figures.disk_bytes as f64),
            (&metrics.disk_free_bytes, figures.disk_free_bytes as f64),
            (
                &metrics.disk_reserve_bytes,
                figures.disk_reserve_bytes as f64,
            ),
            (
                &metrics.memory_limit_bytes,
                figures.memory_limit_bytes as f64,
            ),
            (&metrics.elections_lately, figures.elections_lately as f64),
            (&metrics.measured_seconds_ago, figures.measured_seconds_ago),
            (&metrics.timestamps_ahead, timestamps_ahead.as_secs_f64()),
        ] {
            gauge.set(value);
        }
        figures
    }
}

/// Appends `entry` and removes old entries. Of the entries older than `time`, only the newest is
/// kept, so that the queue still spans the whole period.
fn keep<T>(queue: &mut VecDeque<T>, entry: T, time: Duration, at: impl Fn(&T) -> Instant) {
    let now = at(&entry);
    queue.push_back(entry);
    while queue.len() > 2 && now.duration_since(at(&queue[1])) >= time {
        queue.pop_front();
    }
}
