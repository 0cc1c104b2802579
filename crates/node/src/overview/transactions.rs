//! The transaction-related parts of this node's summary: rates, garbage collection, and the regions
//! that cannot be split because API v1 is transactional.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::stratapb::{GcSummary, OpenGcRound, OversizedRegion, TxnFigures};
use strata_txn::{Timestamp, TxnMetrics, TxnService};

use strata_server::Backend;
use strata_server::load::truncate_key;

/// Maximum number of oversized regions in a summary.
const OVERSIZED_MAX: usize = 8;
/// Length of the key prefix that is shown for an oversized region. A region cannot be split between
/// two raw keys that share a prefix of this length, because no encoded key sorts between them.
const SHARED_PREFIX_BYTES: usize = 8;
/// Maximum length of a failure message or service name in a summary, in characters.
const TEXT_MAX: usize = 400;

/// The counters from which a summary's rates are computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TxnTotals {
    prewrites: u64,
    conflicts: u64,
    lock_waits: u64,
    lock_wait_micros: u64,
}

impl TxnTotals {
    pub(super) fn of(metrics: &TxnMetrics) -> Self {
        let prewrites = [
            &metrics.one_pc_prewrites,
            &metrics.async_prewrites,
            &metrics.two_phase_prewrites,
        ];
        TxnTotals {
            prewrites: prewrites.iter().map(|count| count.get()).sum(),
            conflicts: metrics.write_conflicts.get(),
            lock_waits: metrics.lock_waits.get(),
            lock_wait_micros: metrics.lock_wait_micros.get(),
        }
    }
}

/// Computes the transaction rates from two samples of the totals, `first` and `last`. `seconds` is
/// the time between the samples. Returns `None` if no transaction has written on this node.
pub(super) fn figures(
    txn: &TxnService,
    first: TxnTotals,
    last: TxnTotals,
    seconds: f64,
) -> Option<TxnFigures> {
    let metrics = txn.metrics();
    let more = |count: fn(&TxnTotals) -> u64| count(&last).saturating_sub(count(&first)) as f64;
    let waits = more(|totals| totals.lock_waits);
    let figures = TxnFigures {
        prewrites_per_second: more(|totals| totals.prewrites) / seconds,
        conflicts_per_second: more(|totals| totals.conflicts) / seconds,
        lock_waits_per_second: waits / seconds,
        lock_wait_seconds: more(|totals| totals.lock_wait_micros) / 1e6 / waits.max(1.0),
        lock_waiters: txn.lock_waiter_count() as u64,
        deadlocks: metrics.deadlocks.get(),
        gc_deleted_versions: metrics.gc_deleted_versions.get(),
        gc_resolved_locks: metrics.gc_resolved_locks.get(),
    };
    (last != TxnTotals::default() || figures != TxnFigures::default()).then_some(figures)
}

/// Returns the progress of garbage collection, or `None` unless this node leads region 1.
pub(super) fn gc(backend: &Backend) -> Option<GcSummary> {
    let scheduler = backend.control.leading()?;
    let progress = scheduler.coordinator.gc_progress(backend.store.now());
    let millis = |time: Duration| time.as_millis() as u64;
    let short = |text: &str| text.chars().take(TEXT_MAX).collect();
    let open_round = progress.open_round.map(|(age, key)| OpenGcRound {
        age_ms: millis(age),
        key: truncate_key(&key),
        region_id: scheduler.region_id_at(&key).unwrap_or(0),
        failure: short(&progress.failure),
    });
    let due_ms = backend
        .store
        .wall_ms()
        .saturating_sub(millis(backend.control.options().gc.life_time));
    let point = Some(progress.safe_points.txn).filter(|point| *point != Timestamp::ZERO);
    Some(GcSummary {
        term: scheduler.term,
        gc_safe_point: progress.safe_points.gc.0,
        round_interval_ms: millis(backend.control.options().gc.round_interval()),
        open_round,
        backups: scheduler.backup_lags(),
        held_by: short(&progress.held_by),
        overdue_ms: point.map(|point| due_ms.saturating_sub(point.physical_ms())),
    })
}

/// Returns the oversized regions that this store leads, largest first.
pub(super) fn oversized(backend: &Backend) -> Vec<OversizedRegion> {
    let proposed = backend.control.reports().oversized(backend.store.now());
    let led = |(region_id, key): (u64, Bytes)| {
        let state = backend.store.region_state(region_id)?;
        let is_led = state.leader?.store_id == backend.cluster.store_id;
        is_led.then_some(OversizedRegion {
            region_id,
            bytes: state.size_bytes,
            prefix: key.slice(..key.len().min(SHARED_PREFIX_BYTES)),
        })
    };
    let mut regions: Vec<_> = proposed.into_iter().filter_map(led).collect();
    regions.sort_by_key(|region| std::cmp::Reverse(region.bytes));
    regions.truncate(OVERSIZED_MAX);
    regions
}
