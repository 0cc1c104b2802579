//! Checks that garbage collection, by a client or a store, never aborts a live transaction.
//!
//! A transaction is live if it started after the transaction safe point and its primary lock has
//! not expired. Expiry is judged by the newest allocated timestamp. Only two parties may roll back
//! a live transaction: its coordinator, and a client that resolves one of its locks after
//! encountering it.
//!
//! Once a transaction has stopped being live, it never counts as live again. This avoids false
//! reports when a lagging replica applies its records late.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use strata_client::internal::backend::Request;
use strata_proto::stratapb::LockRecord;
use strata_txn::Timestamp;

use crate::checks::violation::Violation;
use crate::cluster::Cluster;

/// Tracks the transactions that have held locks, by start timestamp.
#[derive(Default)]
pub(super) struct LiveTransactions {
    /// The highest timestamp that region 1 has allocated.
    pub newest_ts: u64,
    /// The key and TTL of each transaction's primary lock. If a transaction changes its primary
    /// key, the primary lock with the highest TTL counts as the current one.
    primaries: BTreeMap<u64, (Bytes, u64)>,
    /// Transactions that have committed, have expired, or were abandoned by a client.
    ended: BTreeSet<u64>,
}

pub(super) fn has_expired(start_ts: u64, ttl_ms: u64, current_ts: u64) -> bool {
    Timestamp(start_ts).physical_ms() + ttl_ms < Timestamp(current_ts).physical_ms()
}

impl LiveTransactions {
    /// Exempts a transaction from the check, so that rollbacks of its keys are no longer
    /// violations.
    pub(super) fn exempt(&mut self, start_ts: u64) {
        self.ended.insert(start_ts);
    }

    /// Exempts a transaction from the check when the production client sends a request that may
    /// roll the transaction back.
    pub(super) fn on_request(&mut self, request: &Request) {
        self.exempt(match request {
            Request::BatchRollback(request) => request.start_version,
            Request::ResolveLock(request) => request.start_version,
            Request::CheckSecondaryLocks(request) => request.start_version,
            Request::PessimisticRollback(request) => request.start_version,
            _ => return,
        });
    }

    /// Records a lock that a store has applied.
    pub(super) fn on_lock(&mut self, key: Bytes, lock: &LockRecord) {
        let (start_ts, known) = (lock.start_ts, self.primaries.get(&lock.start_ts));
        if lock.primary != key || known.is_some_and(|(_, ttl_ms)| *ttl_ms >= lock.ttl_ms) {
            return;
        }
        let earlier = self.primaries.insert(start_ts, (key, lock.ttl_ms));
        // If this key already held the primary lock, a heartbeat has extended the lock's TTL. The
        // lock may have expired before the heartbeat, and another client may then have decided to
        // roll the transaction back. Exempt the transaction from the check if the old TTL has
        // expired.
        if earlier.is_some_and(|(key, ttl_ms)| {
            key == lock.primary && has_expired(start_ts, ttl_ms, self.newest_ts)
        }) {
            self.exempt(start_ts);
        }
    }
}

impl Cluster {
    /// Checks that a transaction was not live when a store rolled back one of its keys.
    /// `is_release` means that the store removed a pessimistic lock without writing a record.
    pub(super) fn check_not_live(&mut self, start_ts: u64, key: &Bytes, is_release: bool) {
        let mut journal = self.journal();
        let (safe_point, live) = (journal.txn_safe_point, &mut journal.live);
        let Some((primary, ttl_ms)) = live.primaries.get(&start_ts).cloned() else {
            // The primary key is not locked yet, so the transaction is not live. After this
            // rollback, the transaction can never commit. Exempt it from later checks.
            return live.exempt(start_ts);
        };
        let now = live.newest_ts;
        if is_release && primary != key {
            return;
        }
        let is_first = live.ended.insert(start_ts);
        drop(journal);
        if is_first && start_ts > safe_point && !has_expired(start_ts, ttl_ms, now) {
            self.checker
                .report(Violation::LiveTransactionAborted(format!(
                    "key {key:?} of transaction {start_ts} is rolled back at {now}, although the TTL of its primary \
                     key {primary:?} is {ttl_ms} ms and the safe point is {safe_point}"
                )));
        }
    }
}
