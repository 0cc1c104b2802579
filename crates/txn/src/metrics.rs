//! A store's counters of transactional events.

use strata_raftstore::Counter;

/// Counters since the store started. They count requests rather than transactions, and one
/// transaction may send several requests.
#[derive(Debug, Default)]
pub struct TxnMetrics {
    /// Prewrites that committed their transaction in one phase.
    pub one_pc_prewrites: Counter,
    /// Prewrites of async commits.
    pub async_prewrites: Counter,
    /// Prewrites of two-phase commits.
    pub two_phase_prewrites: Counter,
    /// Prewrites and pessimistic locks that failed with a write conflict.
    pub write_conflicts: Counter,
    /// Requests whose response reported another transaction's lock.
    pub locks_met: Counter,
    /// Number of times that a pessimistic lock request has waited for a lock.
    pub lock_waits: Counter,
    /// Microseconds spent in lock waits.
    pub lock_wait_micros: Counter,
    /// Lock waits that timed out.
    pub lock_wait_timeouts: Counter,
    /// Lock waits that were refused because they would have caused a deadlock.
    pub deadlocks: Counter,
    /// Reads that waited for an in-flight lock.
    pub in_flight_waits: Counter,
    /// Pages of changes that were read from the journal.
    pub feed_journal_requests: Counter,
    /// Pages of changes that were found by scanning a region.
    pub feed_scan_requests: Counter,
    /// Pages of surveys, which find the unchanged regions.
    pub feed_surveys: Counter,
    /// Journal items and stored records that were visited for pages of changes.
    pub feed_records: Counter,
    /// Abandoned locks that GC has resolved, either during a GC round or because their TTL expired.
    pub gc_resolved_locks: Counter,
    /// Write records that GC has deleted.
    pub gc_deleted_versions: Counter,
    /// Keys that were deleted because they had expired.
    pub expired_keys: Counter,
    /// Passes of GC over a region's records.
    pub gc_passes: Counter,
    /// Keys that a GC pass has skipped because of a corrupt record.
    pub gc_corrupt_keys: Counter,
}
