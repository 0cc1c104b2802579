//! Counts the rare situations that a transactional run has reached.

use strata_proto::kvrpcpb::Action;
use strata_txn::{Response, TxnMetrics};

use crate::cluster::counters::counters;

counters! {
    TxnCounters:
    /// Write transactions whose commit was reported as successful.
    commits "transactions committed",
    /// Successful commits of pessimistic transactions.
    pessimistic_commits "pessimistic transactions committed",
    /// Successful commits of transactions that lasted longer than the GC life time. Only a
    /// transaction that sends heartbeats can last that long.
    long_commits "commits after more than the GC life time",
    /// Commits that reported an unknown outcome, or whose coordinator was stopped.
    unknown_outcomes "unknown outcomes",
    /// Commits with an unknown outcome that did take effect.
    unknown_committed "unknown outcomes that were committed",
    /// Prewrites that committed their transaction in one phase.
    one_pc_prewrites "1PC prewrites",
    /// Prewrites of async commits.
    async_prewrites "async commit prewrites",
    /// Prewrites of two-phase commits.
    two_phase_prewrites "two-phase prewrites",
    /// Requests that failed with a write conflict.
    write_conflicts "write conflicts",
    /// Requests that waited for a pessimistic lock.
    lock_waits "lock waits",
    /// Deadlocks that region 1 detected.
    deadlocks "deadlocks",
    /// Reads that waited for an in-flight lock.
    in_flight_waits "reads that waited for an in-flight lock",
    /// Status checks that pushed `min_commit_ts`, so that a reader could bypass a live lock.
    pushed "min_commit_ts pushed",
    /// Commits that were refused because a reader had pushed `min_commit_ts`.
    commit_ts_expired "commit timestamps expired",
    /// Primary locks that clients rolled back after their TTL.
    expired_locks "expired locks rolled back",
    /// Status checks that rolled back a primary key which was not locked.
    missing_primaries "missing primaries rolled back",
    /// Checks of an async commit's secondary keys in which every key was still locked.
    async_recovered "async commits found complete",
    /// Checks of an async commit's secondary keys in which some key was rolled back or had no lock.
    async_rolled_back "async commits found incomplete",
    /// Coordinators that were stopped at a pessimistic lock request.
    stopped_at_lock "coordinators stopped at a lock",
    /// Coordinators that were stopped at a prewrite.
    stopped_at_prewrite "coordinators stopped at a prewrite",
    /// Coordinators that were stopped at a commit request.
    stopped_at_commit "coordinators stopped at a commit",
    /// Coordinators that were stopped while they resolved another transaction's locks.
    stopped_while_resolving "coordinators stopped while resolving",
    /// Coordinators that were stopped at any other call.
    stopped_elsewhere "coordinators stopped elsewhere",
    /// Handlers that a store dropped because their caller had stopped waiting.
    cancelled_calls "calls cancelled on the store",
    /// Proposals that were delayed because the store's thread stalled.
    stalled_proposals "proposals stalled",
    /// Requests that arrived a second time.
    duplicated_requests "requests duplicated",
    /// Reads of values longer than 255 bytes.
    long_values "long values read",
    /// Snapshot reads at past timestamps.
    past_reads "past snapshots read",
    /// Calls that were refused because of a safe point.
    too_old "calls refused as too old",
    /// Reads at future timestamps that were refused.
    future_reads "future reads refused",
    /// Snapshots that stayed readable because of a service safe point, although a client had asked
    /// to advance the GC safe point past them.
    held_snapshots "snapshots held by a service",
    /// Two-phase commits that their clients rolled back after an unknown outcome.
    two_phase_unknown_rollbacks "two-phase commits rolled back after an unknown outcome",
    /// Async or 1PC commits that their clients rolled back after an unknown outcome.
    async_unknown_rollbacks "async commits rolled back after an unknown outcome",
    /// Transactions that committed although their clients tried to roll them back after an unknown
    /// outcome.
    committed_unknown_rollbacks "rollbacks of committed transactions",
    /// Keys that were rolled back with KvCleanup.
    cleanups "KvCleanup requests",
    /// Pessimistic locks that name a former primary key of their transaction.
    leftover_locks "leftover pessimistic locks",
    /// KvResolveLock requests that roll back a transaction in a whole region, without listing keys.
    /// A client sends one after it encounters a pessimistic lock whose primary key is neither
    /// locked nor committed.
    region_rollbacks "regions rolled back for a pessimistic lock",
    /// KvResolveLock requests that a client sends in the same situation as for `region_rollbacks`,
    /// but that list the keys to roll back.
    keyed_region_rollbacks "regions rolled back key by key",
    /// Rollbacks that arrived while a lock request of the same transaction was still waiting.
    cancelled_waits "lock waits rolled back",
    /// Commits of pessimistic transactions that wrote a key without locking it.
    unlocked_commits "commits with unlocked keys",
    /// Prewrites that were retried because they encountered another transaction's live lock. A
    /// prewrite is counted only if at least one of its keys has no pessimistic lock.
    unlocked_retries "prewrites of unlocked keys retried",
    /// Garbage collections by a client that respects the safe point returned by region 1.
    bounded_client_gcs "client GCs up to the returned point",
    /// Garbage collections by a client that ignores the safe point returned by region 1.
    unbounded_client_gcs "client GCs that ignore the returned point",
    /// Unexpired locks above the safe point that a client's garbage collection tried to resolve.
    live_locks_met_by_gc "live locks met by client GCs",
    /// KvResolveLock requests with a list of transactions, sent by a client's garbage collection.
    batch_resolves "batches of transactions resolved",
    /// Rounds of garbage collection that completed.
    gc_rounds "GC rounds",
    /// Locks that GC resolved.
    gc_resolved_locks "locks resolved by GC",
    /// Write records that GC deleted.
    gc_deleted_versions "versions deleted by GC",
}

impl TxnCounters {
    /// Adds the metrics of one store process.
    pub(super) fn add_metrics(&mut self, metrics: &TxnMetrics) {
        self.one_pc_prewrites += metrics.one_pc_prewrites.get();
        self.async_prewrites += metrics.async_prewrites.get();
        self.two_phase_prewrites += metrics.two_phase_prewrites.get();
        self.write_conflicts += metrics.write_conflicts.get();
        self.lock_waits += metrics.lock_waits.get();
        self.deadlocks += metrics.deadlocks.get();
        self.in_flight_waits += metrics.in_flight_waits.get();
        self.gc_resolved_locks += metrics.gc_resolved_locks.get();
        self.gc_deleted_versions += metrics.gc_deleted_versions.get();
    }

    /// Counts a response that a client has received.
    pub(super) fn add_response(&mut self, response: &Response) {
        match response {
            Response::CheckTxnStatus(status) => match status.action() {
                Action::MinCommitTsPushed => self.pushed += 1,
                Action::TtlExpireRollback => self.expired_locks += 1,
                Action::LockNotExistRollback => self.missing_primaries += 1,
                _ => {}
            },
            Response::CheckSecondaryLocks(checked) if !checked.locks.is_empty() => {
                self.async_recovered += 1;
            }
            Response::CheckSecondaryLocks(checked) => {
                self.async_rolled_back += u64::from(checked.commit_ts == 0);
            }
            Response::Commit(commit) => {
                let expired = commit
                    .error
                    .iter()
                    .flat_map(|error| &error.commit_ts_expired);
                self.commit_ts_expired += expired.count() as u64;
            }
            _ => {}
        }
    }
}
