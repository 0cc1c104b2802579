//! Makes a client's garbage collection wait for live transactions.
//!
//! Go's `GC`, and Rust's `gc` and `cleanup_locks`, ask for a rollback regardless of the lock's TTL,
//! by sending `Timestamp::MAX` as the current time. Only transactions up to the cluster's safe
//! point are certainly abandoned. For a later one, the store holds the request, without a latch,
//! until the transaction ends or its lock expires. The response must never describe a live lock,
//! because these clients would then release or roll back the transaction's other keys.
//!
//! At its deadline, a request gets a region error. The Rust client retries that ten times, so with
//! its timeout of 2 s, it outlasts a TTL of 20 s only if each request is held until its deadline.
//! The Go client retries for about an hour, so the store remembers when the wait began.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::{CheckTxnStatusRequest, CheckTxnStatusResponse, KeyError};

use super::{Target, TxnService};
use crate::error::{Error, Result, locked};
use crate::mvcc::is_expired;
use crate::timestamp::Timestamp;

/// How long a client's GC waits for one transaction, over all retries.
const WAIT_MAX: Duration = Duration::from_secs(25);
/// How long a client's GC waits for the prewrite of a missing primary lock. Without that lock, the
/// store does not know the TTL, so it assumes the longest that the published clients set.
const MISSING_PRIMARY_WAIT: Duration = Duration::from_secs(20);
/// How long a failed wait is remembered, so that the same call's other requests fail at once.
const FAILURE_MEMORY: Duration = Duration::from_secs(5);
/// Maximum number of remembered waits. Any further wait is measured for each request separately.
const WAITS_MAX: usize = 4096;
/// Minimum and maximum pause between two checks of a transaction.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Maps a transaction's start timestamp to the time when a client's GC began to wait for it.
#[derive(Default)]
pub(super) struct GcWaits(Mutex<BTreeMap<u64, Duration>>);

impl GcWaits {
    /// Returns how long a transaction has been awaited. The current request arrived at `arrived`.
    fn waited(&self, start_ts: u64, arrived: Duration, now: Duration) -> Duration {
        let mut waits = self.0.lock();
        waits.retain(|_, began| now < *began + WAIT_MAX + FAILURE_MEMORY);
        if waits.len() < WAITS_MAX {
            waits.entry(start_ts).or_insert(now);
        }
        now.saturating_sub(waits.get(&start_ts).copied().unwrap_or(arrived))
    }
}

impl TxnService {
    /// Chooses the timestamp for a lock's expiry check when the client has sent `Timestamp::MAX` as
    /// the current time.
    pub(super) async fn gc_expiry_ts(
        &self,
        target: &Target,
        start_ts: Timestamp,
    ) -> Result<Timestamp> {
        let is_abandoned =
            || start_ts <= self.safe_points().txn || planted!(MaximumExpiresLiveLock);
        if is_abandoned() {
            return Ok(Timestamp::MAX);
        }
        let current_ts = self.current_ts(target).await?;
        Ok(if is_abandoned() {
            Timestamp::MAX
        } else {
            current_ts
        })
    }

    /// Serves a client's status check whose current time is `Timestamp::MAX`.
    pub(super) async fn check_status_for_gc(
        &self,
        target: &Target,
        request: &CheckTxnStatusRequest,
    ) -> Result<CheckTxnStatusResponse> {
        let start_ts = Timestamp(request.lock_ts);
        let attempt = |waited| async move {
            let current_ts = self.gc_expiry_ts(target, start_ts).await?;
            let mut check = request.clone();
            check.current_ts = current_ts.0;
            check.rollback_if_not_exist &= current_ts == Timestamp::MAX
                || request.resolving_pessimistic_lock
                || waited >= MISSING_PRIMARY_WAIT;
            let status = self.check_status_once(target, check).await?;
            match status.lock_info {
                Some(lock) if !is_expired(start_ts, lock.lock_ttl, current_ts) => {
                    Err(locked(lock).into())
                }
                _ => Ok(status),
            }
        };
        let blocker = |error: &KeyError| {
            let awaits_primary = error.txn_not_found.is_some() && request.rollback_if_not_exist;
            (error.locked.is_some() || awaits_primary).then_some(start_ts.0)
        };
        self.retry_while_live(target, attempt, blocker).await
    }

    /// Repeats `attempt` while it fails because of a live transaction, whose start timestamp
    /// `blocker` extracts from the error. `attempt` receives the time waited so far.
    pub(super) async fn retry_while_live<T, F: Future<Output = Result<T>>>(
        &self,
        target: &Target,
        attempt: impl Fn(Duration) -> F,
        blocker: impl Fn(&KeyError) -> Option<u64>,
    ) -> Result<T> {
        let (arrived, mut waited, mut pause) = (self.host.now(), Duration::ZERO, PAUSE_MIN);
        loop {
            let errors = match attempt(waited).await {
                Err(Error::Keys(errors)) => errors,
                result => return result,
            };
            let Some(start_ts) = errors.first().and_then(&blocker) else {
                return Err(Error::Keys(errors));
            };
            let reason = format!(
                "transaction {start_ts} may still be running: retry GC later, or with an earlier safe point"
            );
            if waited >= WAIT_MAX {
                return Err(Error::abort(reason));
            }
            let now = self.host.now();
            waited = self.gc_waits.waited(start_ts, arrived, now);
            let next_check = target.deadline().min(now + pause);
            self.host.sleep_until(next_check).await;
            if self.host.now() >= target.deadline() {
                return Err(Error::unavailable(reason));
            }
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}
