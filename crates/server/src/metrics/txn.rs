//! Converts the transaction service's metrics to Prometheus format.

use prometheus::proto::{MetricFamily, MetricType};
use strata_txn::{SafePoints, Timestamp, TxnMetrics, TxnService};

use super::store::{counted, counter, family, gauged, label};

/// Renders the metrics of transactions and garbage collection in Prometheus text format.
pub fn render_txn(txn: &TxnService) -> String {
    let mut families = families(txn.metrics(), txn.safe_points(), txn.lock_waiter_count());
    families.push(counter(
        "strata_feed_journal_written_bytes_total",
        "Bytes written to the journal of changed keys, for watches and continuous backups.",
        txn.journal().written_bytes(),
    ));
    super::encode(&families)
}

fn families(metrics: &TxnMetrics, safe: SafePoints, waiters: usize) -> Vec<MetricFamily> {
    let counters = [
        (
            "strata_txn_write_conflicts_total",
            &metrics.write_conflicts,
            "Prewrites and pessimistic locks that failed with a write conflict. Their transactions are retried.",
        ),
        (
            "strata_txn_locked_total",
            &metrics.locks_met,
            "Requests that returned another transaction's lock, which the client waits for or resolves.",
        ),
        (
            "strata_txn_lock_waits_total",
            &metrics.lock_waits,
            "Waits of pessimistic lock requests.",
        ),
        (
            "strata_txn_lock_wait_timeouts_total",
            &metrics.lock_wait_timeouts,
            "Lock waits that timed out, after one second at most. Many of them indicate long-held locks.",
        ),
        (
            "strata_txn_deadlocks_total",
            &metrics.deadlocks,
            "Lock waits that were refused because they would deadlock.",
        ),
        (
            "strata_txn_in_flight_waits_total",
            &metrics.in_flight_waits,
            "Reads that waited for an async or one-phase commit in flight.",
        ),
        (
            "strata_feed_journal_requests_total",
            &metrics.feed_journal_requests,
            "Pages of changes that were read from the journal.",
        ),
        (
            "strata_feed_scan_requests_total",
            &metrics.feed_scan_requests,
            "Pages of changes that were found by scanning a region.",
        ),
        (
            "strata_feed_surveys_total",
            &metrics.feed_surveys,
            "Pages of surveys, which find the unchanged regions.",
        ),
        (
            "strata_feed_records_read_total",
            &metrics.feed_records,
            "Journal items and stored records that were visited for pages of changes.",
        ),
        (
            "strata_gc_resolved_locks_total",
            &metrics.gc_resolved_locks,
            "Locks of abandoned transactions that garbage collection resolved.",
        ),
        (
            "strata_gc_deleted_versions_total",
            &metrics.gc_deleted_versions,
            "Versions that garbage collection deleted in regions led by this node.",
        ),
        (
            "strata_txn_expired_keys_total",
            &metrics.expired_keys,
            "Transactional keys that were deleted after their TTL, in regions led by this node.",
        ),
        (
            "strata_gc_passes_total",
            &metrics.gc_passes,
            "Passes of garbage collection over a region.",
        ),
        (
            "strata_gc_corrupt_keys_total",
            &metrics.gc_corrupt_keys,
            "Keys that garbage collection skipped because of a corrupt record. Their versions are never deleted.",
        ),
    ];
    let prewrites = [
        ("one_phase", &metrics.one_pc_prewrites),
        ("async", &metrics.async_prewrites),
        ("two_phase", &metrics.two_phase_prewrites),
    ];
    let prewrites = prewrites.map(|(mode, count)| {
        let mut metric = counted(count.get() as f64);
        metric.set_label(vec![label("mode", mode)]);
        metric
    });
    let seconds = |ts: Timestamp| ts.physical_ms() as f64 / 1e3;
    let others = [
        family(
            "strata_txn_prewrites_total",
            "Successful prewrite requests, by commit protocol.",
            MetricType::COUNTER,
            prewrites.into(),
        ),
        family(
            "strata_txn_lock_wait_seconds_total",
            "Time that pessimistic lock requests spent waiting.",
            MetricType::COUNTER,
            vec![counted(metrics.lock_wait_micros.get() as f64 / 1e6)],
        ),
        gauge(
            "strata_txn_lock_waiters",
            "Requests that are waiting for a lock.",
            waiters as f64,
        ),
        gauge(
            "strata_txn_safe_point_timestamp_seconds",
            "Transactions that started before this Unix time cannot commit; 0: not known yet.",
            seconds(safe.txn),
        ),
        gauge(
            "strata_gc_safe_point_timestamp_seconds",
            "Versions are deleted up to this Unix time; 0: not known yet. If it is much older than gc.life-time, \
             run `strata why`.",
            seconds(safe.gc),
        ),
    ];
    let counters = counters.map(|(name, count, help)| counter(name, help, count.get()));
    counters.into_iter().chain(others).collect()
}

fn gauge(name: &str, help: &str, value: f64) -> MetricFamily {
    family(name, help, MetricType::GAUGE, vec![gauged(value)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn txn_metrics_follow_prometheus_naming_conventions() {
        let metrics = TxnMetrics::default();
        metrics.async_prewrites.add(2);
        metrics.lock_wait_micros.add(1_500_000);
        let safe = SafePoints {
            txn: Timestamp::compose(9_500, 7),
            gc: Timestamp::compose(4_000, 0),
        };
        let families = families(&metrics, safe, 3);
        for family in &families {
            let is_counter = family.get_field_type() == MetricType::COUNTER;
            assert_eq!(
                family.name().ends_with("_total"),
                is_counter,
                "{}",
                family.name()
            );
        }
        let text = super::super::encode(&families);
        for line in [
            "strata_txn_prewrites_total{mode=\"async\"} 2",
            "strata_txn_prewrites_total{mode=\"two_phase\"} 0",
            "strata_txn_lock_wait_seconds_total 1.5",
            "strata_txn_lock_waiters 3",
            "strata_txn_safe_point_timestamp_seconds 9.5",
            "strata_gc_safe_point_timestamp_seconds 4",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }
}
