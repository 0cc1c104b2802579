//! Resolves the locks that a transaction has left behind after its end.
//!
//! Clients commit their secondary keys in the background, so a process that exits after a commit
//! leaves locks. Some clients only repeat a blocked request until the lock expires. The store
//! therefore checks a transaction itself once its locks have blocked requests for [`PATIENCE`].
//! Ordinary contention ends sooner, and costs no call.
//!
//! Invariants
//! * A check never raises a transaction's `min_commit_ts`, and never rolls back one that has not
//!   expired.
//! * Only the locks that have blocked the request are resolved, and only according to their
//!   transaction's own outcome. Nothing depends on the caller's timestamps.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{Either, select};
use parking_lot::Mutex;
use strata_proto::kvrpcpb::{KeyError, LockInfo};

use super::settle::is_pessimistic;
use super::{Target, TxnService, groups};
use crate::timestamp::Timestamp;

/// Once a transaction's locks have blocked requests for this long, the store checks whether that
/// transaction has ended. While it is live, the check is repeated at this interval.
const PATIENCE: Duration = Duration::from_millis(100);
/// Maximum time that a blocked request spends on checking whether the transactions that block it
/// have ended, and on resolving their locks.
const RESOLVE_TIME: Duration = Duration::from_millis(500);
/// Maximum number of blocking transactions for which the store remembers when to check whether they
/// have ended. Forgetting one only delays its check.
const TRANSACTIONS_MAX: usize = 4096;

/// When each blocking transaction should next be checked, by its start timestamp. For one that has
/// ended, the time stays in the past, so its other locks are resolved without a wait.
#[derive(Default)]
pub(super) struct Checks(Mutex<BTreeMap<u64, Duration>>);

impl Checks {
    /// Records that `lock` blocks a request. Returns when the store should check whether the lock's
    /// transaction has ended, or `None` if no such check is needed.
    fn due(&self, lock: &LockInfo, now: Duration) -> Option<Duration> {
        // Some locks already show that their transaction is undecided, so a check would be wasted:
        // a pessimistic lock, which precedes the prewrite, and the lock on the primary key of a
        // two-phase commit.
        if is_pessimistic(lock) || (lock.key == lock.primary_lock && !lock.use_async_commit) {
            return None;
        }
        let mut checks = self.0.lock();
        if checks.len() >= TRANSACTIONS_MAX {
            checks.clear();
        }
        Some(*checks.entry(lock.lock_version).or_insert(now + PATIENCE))
    }
}

impl TxnService {
    /// Returns those locks in `errors` that have blocked requests for so long that the store should
    /// check whether their transactions have ended.
    pub(super) fn leftovers<'a>(
        &self,
        errors: impl Iterator<Item = &'a KeyError>,
    ) -> Vec<LockInfo> {
        let is_due = |lock: &&LockInfo| {
            let now = self.host.now();
            self.checks.due(lock, now).is_some_and(|due| due <= now)
        };
        let locks = errors.filter_map(|error| error.locked.as_ref());
        locks.filter(is_due).cloned().collect()
    }

    /// Resolves those of `locks` whose transactions have ended. After a failure, a lock stays for the
    /// client to resolve.
    pub(super) async fn resolve_leftovers(&self, target: &Target, mut locks: Vec<LockInfo>) {
        let mut target = target.clone();
        target.header.deadline = self.halfway(target.deadline(), RESOLVE_TIME);
        for group in groups(&mut locks) {
            // This check must not roll back a transaction, so it passes time zero, at which no lock
            // has expired. An async commit needs the real time, because its outcome can be
            // determined only after its expiry.
            let current_ts = match group[0].use_async_commit {
                true => self.synced.newest_ts(),
                false => Timestamp::ZERO,
            };
            let outcome = self.settle(group, current_ts, &|| target.clone()).await;
            if !matches!(outcome, Ok(Some(_))) {
                let next = self.host.now() + PATIENCE;
                if let Some(due) = self.checks.0.lock().get_mut(&group[0].lock_version) {
                    *due = next;
                }
            }
        }
    }

    /// Waits for `woken`, and returns its output. If the wait lasts long enough, it checks once
    /// whether the lock's transaction has ended, and resolves the lock if so.
    pub(super) async fn resolve_while_waiting<T>(
        &self,
        target: &Target,
        lock: &LockInfo,
        woken: impl Future<Output = T> + Unpin,
    ) -> T {
        let Some(due) = self.checks.due(lock, self.host.now()) else {
            return woken.await;
        };
        let resolving = Box::pin(async {
            self.host.sleep_until(due).await;
            self.resolve_leftovers(target, vec![lock.clone()]).await;
        });
        match select(woken, resolving).await {
            Either::Left((output, _)) => output,
            Either::Right(((), woken)) => woken.await,
        }
    }
}
