//! Imitates client-side garbage collection: `GC` in TiKV's Go client, and `gc` in its Rust client.
//!
//! The client scans each region for old locks. For each lock, it checks the transaction's status at
//! the primary key, passing the maximum timestamp as the current time. In TiKV, such a check rolls
//! back even a live transaction. The client then resolves the region's locks with one request.

use std::collections::BTreeMap;

use rand::RngExt;
use strata_client::internal::backend::{Backend, Request, Response};
use strata_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, LockInfo, PessimisticRollbackRequest, ResolveLockRequest,
    ScanLockRequest, TxnInfo,
};

use super::{has_expired, is_pessimistic, keys_in};
use crate::txn::backend::{ATTEMPT_TIMEOUT, SimBackend};
use crate::txn::system::advance_safe_point;

/// The client whose garbage collection is imitated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Collector {
    /// The Go client, which stops at the safe point that AdvanceTxnSafePoint returns.
    Go,
    /// Version 2.0.7 of the Go client, which ignores the returned safe point.
    EarlierGo,
    /// The Rust client, which ignores the returned safe point, treats every live lock as an async
    /// commit, and does not distinguish pessimistic locks.
    Rust,
}

impl SimBackend {
    /// Collects garbage up to the current timestamp.
    pub(in crate::txn) async fn collect_garbage(&self) -> Option<()> {
        let collectors = [Collector::Go, Collector::EarlierGo, Collector::Rust];
        let collector = collectors[self.rng.lock().random_range(0..collectors.len())];
        let now = self.timestamp(ATTEMPT_TIMEOUT).await.ok()?;
        let reached = advance_safe_point(&self.port, now, ATTEMPT_TIMEOUT).await?;
        let max_version = match collector {
            Collector::Go => {
                self.journal.lock().counters.bounded_client_gcs += 1;
                now.min(reached)
            }
            Collector::EarlierGo | Collector::Rust => {
                self.journal.lock().counters.unbounded_client_gcs += 1;
                now
            }
        };
        let mut rest = &self.keys[..];
        while let Some(start_key) = rest.first() {
            let scan = |_: &_, context| {
                Request::ScanLock(ScanLockRequest {
                    context,
                    max_version,
                    start_key: start_key.clone(),
                    ..ScanLockRequest::default()
                })
            };
            let (route, Response::ScanLock(found)) = self.send_direct(start_key, scan).await?
            else {
                return None;
            };
            rest = &rest[keys_in(&route, rest).len()..];
            let txn_infos = self.decide_all(collector, &found.locks, now).await?;
            if txn_infos.is_empty() {
                continue;
            }
            self.journal.lock().counters.batch_resolves += 1;
            let resolve = |_: &_, context| {
                Request::ResolveLock(ResolveLockRequest {
                    context,
                    txn_infos: txn_infos.clone(),
                    ..ResolveLockRequest::default()
                })
            };
            self.send_direct(start_key, resolve).await?;
        }
        Some(())
    }

    async fn decide_all(
        &self,
        collector: Collector,
        locks: &[LockInfo],
        now: u64,
    ) -> Option<Vec<TxnInfo>> {
        let mut decided = BTreeMap::new();
        for lock in locks {
            if decided.contains_key(&lock.lock_version) {
                continue;
            }
            {
                let mut journal = self.journal.lock();
                let is_live = lock.lock_version > journal.txn_safe_point && !has_expired(lock, now);
                journal.counters.live_locks_met_by_gc += u64::from(is_live);
            }
            let status = self.status(lock, u64::MAX, false).await?;
            let commit_ts = match status.lock_info {
                _ if collector != Collector::Rust && is_pessimistic(lock) => {
                    self.release(lock).await?;
                    continue;
                }
                Some(primary) if primary.use_async_commit || collector == Collector::Rust => {
                    self.decide_async(collector, lock, primary).await?
                }
                Some(_) => return None,
                None => status.commit_version,
            };
            decided.insert(lock.lock_version, commit_ts);
        }
        let info = |(txn, status)| TxnInfo { txn, status };
        Some(decided.into_iter().map(info).collect())
    }

    /// Releases a pessimistic lock. Skips a primary lock, because the status check has already
    /// handled it.
    async fn release(&self, lock: &LockInfo) -> Option<()> {
        let request = |_: &_, context| {
            Request::PessimisticRollback(PessimisticRollbackRequest {
                context,
                start_version: lock.lock_version,
                for_update_ts: lock.lock_for_update_ts,
                keys: vec![lock.key.clone()],
            })
        };
        if lock.key != lock.primary_lock {
            self.send_direct(&lock.key, request).await?;
        }
        Some(())
    }

    /// Decides the outcome of an async commit from its secondary keys, as the client would. Returns
    /// the commit timestamp, or 0 for a rollback.
    async fn decide_async(
        &self,
        collector: Collector,
        lock: &LockInfo,
        primary: LockInfo,
    ) -> Option<u64> {
        // The Rust client ignores the primary lock's `min_commit_ts`. It also ignores secondary
        // keys whose locks are missing.
        let is_careful = collector != Collector::Rust;
        let mut commit_ts = if is_careful { primary.min_commit_ts } else { 0 };
        let mut rest = primary.secondaries;
        while let Some(first) = rest.first() {
            let request = |route: &_, context| {
                Request::CheckSecondaryLocks(CheckSecondaryLocksRequest {
                    context,
                    keys: keys_in(route, &rest),
                    start_version: lock.lock_version,
                })
            };
            let (route, Response::CheckSecondaryLocks(checked)) =
                self.send_direct(first, request).await?
            else {
                return None;
            };
            // Ignore the response's error, as both the Go and Rust clients do.
            if checked.commit_ts != 0 || (is_careful && checked.locks.is_empty()) {
                return Some(checked.commit_ts);
            }
            for secondary in checked.locks {
                if !secondary.use_async_commit {
                    let status = self.status(lock, u64::MAX, true).await?;
                    return (status.lock_ttl == 0).then_some(status.commit_version);
                }
                commit_ts = commit_ts.max(secondary.min_commit_ts);
            }
            let sent = keys_in(&route, &rest);
            rest.retain(|key| !sent.contains(key));
        }
        Some(commit_ts)
    }
}
