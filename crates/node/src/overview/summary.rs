//! Builds this node's summary.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use strata_diagnosis::replicas::{ReplicaCounter, Replicas};
use strata_diagnosis::summary::summarize;
use strata_proto::stratapb::{NodeFigures, NodeSummary, SlowRequests, TxnFigures};
use strata_storage::Cf;

use super::Sources;
use super::measure::Measured;
use super::transactions::{self, TxnTotals};
use strata_server::load::summarise;
use strata_server::{Backend, CallTotals, wall_clock_ms};

/// Window over which rates are computed.
const RATE_TIME: Duration = Duration::from_secs(10);
/// Window over which elections are counted.
const ELECTIONS_TIME: Duration = Duration::from_secs(300);
/// A summary is cached for its build time multiplied by this factor. This bounds the CPU time spent
/// on building summaries.
const IDLE_FACTOR: u32 = 50;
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
    pub(super) backend: Backend,
    sources: Sources,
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
    pub(super) fn new(backend: Backend, sources: Sources, measured: Arc<Mutex<Measured>>) -> Self {
        SummaryBuilder {
            backend,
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
            self.last = self.build(&counter.current(&self.backend.store.local_regions()));
            self.next = begun + begun.elapsed() * IDLE_FACTOR;
        }
        self.last.connectivity = self.backend.control.connectivity();
        self.last.connection_shortage = self.backend.slots.shortage().unwrap_or_default();
        self.last.clone()
    }

    fn build(&mut self, replicas: &Replicas) -> NodeSummary {
        let mut basic = summarize(&self.backend.control, replicas);
        let (leaderless, _) = replicas.leaderless(basic.connectivity.as_ref());
        let (figures, transactions) =
            self.figures(basic.figures.unwrap_or_default(), replicas, leaderless);
        for lag in &mut basic.lagging {
            lag.snapshots_sent = self.backend.network.snapshots.of_region(lag.region_id).sent;
        }
        let Backend {
            control,
            txn,
            network,
            ..
        } = &self.backend;
        let certificates = self.sources.certificates.as_ref();
        NodeSummary {
            build: self.sources.build.clone(),
            flags: self.sources.flags.clone(),
            started_ms: self.started_ms,
            figures: Some(figures),
            busy_region: control.reports().busy_region().map(summarise),
            key_load: Some(self.backend.host.load.last_period()),
            certificate: certificates.map(|monitor| monitor.report()),
            transactions,
            gc: transactions::gc(&self.backend),
            slow: Some(SlowRequests {
                requests: self
                    .backend
                    .metrics
                    .slow
                    .newest(SLOW_REQUESTS_MAX, wall_clock_ms()),
            }),
            old_locks: txn.old_locks(),
            has_refused_v1: txn.has_refused_v1(),
            oversized: transactions::oversized(&self.backend),
            actions: network.callers.actions.list(),
            is_open: self.sources.is_exposed && !control.cluster().access().enabled,
            ambiguous_names: network.callers.ambiguous_names(),
            ..basic
        }
    }

    /// Returns the figures of the node and of its transactions, with rates over the same window.
    fn figures(
        &mut self,
        basic: NodeFigures,
        replicas: &Replicas,
        leaderless: u64,
    ) -> (NodeFigures, Option<TxnFigures>) {
        let measured = *self.measured.lock();
        let (metrics, store) = (&self.backend.metrics, self.backend.store.metrics());
        let now = Counted {
            at: Instant::now(),
            calls: metrics.call_totals(),
            txn: TxnTotals::of(self.backend.txn.metrics()),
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
        let figures = NodeFigures {
            calls_per_second: calls(|totals| totals.calls),
            failures_per_second: calls(|totals| totals.failures),
            p99_seconds: last.calls.p99_since(&first.calls),
            cpu: rate(first.cpu_seconds, last.cpu_seconds),
            cpus: std::thread::available_parallelism().map_or(0.0, |count| count.get() as f64),
            memory_bytes: measured.memory_bytes,
            memory_limit_bytes: measured.memory_limit_bytes,
            open_files: measured.open_files,
            open_files_max: measured.open_files_max,
            sync_seconds: metrics.log_sync_seconds.get(),
            stalled: rate(first.stalled_seconds, last.stalled_seconds).min(1.0),
            elections_lately,
            snapshots_installed: store.snapshots_installed.get(),
            raw_v1_bytes: self.backend.store.family_bytes(Cf::Raw),
            measured_seconds_ago: measured.at.elapsed().as_secs_f64(),
            ..basic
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
            (
                &metrics.timestamps_ahead,
                figures.timestamps_ahead_ms as f64 / 1000.0,
            ),
        ] {
            gauge.set(value);
        }
        let transactions = transactions::figures(&self.backend.txn, first.txn, last.txn, seconds);
        (figures, transactions)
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
