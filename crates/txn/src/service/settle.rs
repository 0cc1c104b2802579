//! Settles the transaction that holds a lock. To *settle* a transaction is to make its outcome
//! final, and then to resolve the lock accordingly.
//!
//! The primary key decides the outcome. If the primary key holds an async commit lock, the
//! secondary keys decide instead. These keys may be on other stores. A plain read of these keys
//! would race with the transaction's commit. If the transaction is undecided and has expired, the
//! status check therefore also rolls it back on these keys.
//!
//! GC settles abandoned locks this way. Rollback and resolve requests also settle a lock if
//! `command::guard` cannot confirm the requested outcome from its snapshot.
//!
//! Invariants
//! * The store holds no latch while it checks another key, because the check may need that latch.
//!   The other key may be in the same region, or a command on the other key may be waiting for the
//!   latch.
//! * Requests that a store sends never trigger further settling, so calls between stores cannot
//!   form a cycle.
//! * If the transaction's records are unreachable, the lock stays, and the caller gets a region
//!   error before its deadline.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_keys::memcomparable::encode;
use strata_keys::range_contains;
use strata_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckTxnStatusRequest, CheckTxnStatusResponse, LockInfo, Op,
};
use strata_proto::metapb::Region;

use super::{Target, TxnService};
use crate::command::resolve_lock::{Resolution, Resolutions, STEP_LOCKS, Source};
use crate::error::{Error, Result, locked};
use crate::host::{Request, Response};
use crate::mvcc::{Batch, Reader, is_expired};
use crate::timestamp::{SafePoints, Timestamp};

/// Timeout for one call to a leader, including retries.
const CALL_TIME: Duration = Duration::from_secs(5);

/// Divides locks into groups, so that one status check decides all locks of a group. Each group
/// is in key order, and no key is repeated.
pub(crate) fn groups(locks: &mut Vec<LockInfo>) -> impl Iterator<Item = &[LockInfo]> {
    fn group_of(lock: &LockInfo) -> (u64, bool, &Bytes) {
        (lock.lock_version, is_pessimistic(lock), &lock.primary_lock)
    }
    locks.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    locks.dedup_by(|a, b| a.key == b.key);
    locks.sort_by(|a, b| group_of(a).cmp(&group_of(b)));
    locks.chunk_by(|a, b| group_of(a) == group_of(b))
}

impl TxnService {
    /// Like [`TxnService::write_keys`], for a command that may fail with `Error::Unsettled`. That
    /// error lists locks whose transactions have an unknown outcome. This function then determines
    /// those outcomes, resolves the locks, and repeats the command. Lock expiry is checked against
    /// `current_ts`. The returned flag is true if any of these transactions ended in a rollback.
    pub(super) async fn write_settled<T: Send + 'static>(
        &self,
        target: &Target,
        keys: &[Bytes],
        current_ts: Timestamp,
        command: impl Fn(&Reader<'_>, &[Bytes], SafePoints) -> Result<(Batch, T)>
        + Clone
        + Send
        + 'static,
    ) -> Result<(T, bool)> {
        let mut has_rolled_back = false;
        // The second attempt usually succeeds. It fails again if a prewrite has added locks in the
        // meantime. The request's deadline bounds the loop.
        loop {
            let mut locks = match self
                .write_keys(target, keys.to_vec(), command.clone())
                .await
            {
                Err(Error::Unsettled(locks)) => locks,
                result => return Ok((result?, has_rolled_back)),
            };
            for group in groups(&mut locks) {
                let outcome = self.settle(group, current_ts, &|| target.clone()).await?;
                let outcome = outcome.ok_or_else(|| locked(group[0].clone()))?;
                has_rolled_back |= outcome == Resolution::Rollback;
            }
        }
    }

    /// Determines the outcome of the transaction that holds the locks in `group`, and resolves the
    /// locks accordingly. `group` must come from [`groups`]. Returns `None` and changes nothing if
    /// the transaction is alive at `current_ts`. The `target` callback is called before each step,
    /// and supplies that step's deadline.
    pub(crate) fn settle<'a>(
        &'a self,
        group: &'a [LockInfo],
        current_ts: Timestamp,
        target: &'a (dyn Fn() -> Target + Sync),
    ) -> BoxFuture<'a, Result<Option<Resolution>>> {
        Box::pin(async move {
            let start_ts = Timestamp(group[0].lock_version);
            let current_ts = match start_ts <= self.safe_points().txn {
                true => Timestamp::MAX,
                false => current_ts,
            };
            let Some(resolution) = self.resolution(group, current_ts, target).await? else {
                return Ok(None);
            };
            let keys: Vec<Bytes> = group.iter().map(|lock| lock.key.clone()).collect();
            let resolutions = Arc::new(Resolutions::from([(start_ts, resolution)]));
            self.resolve_keys(&target(), &keys, &resolutions, Source::Store, current_ts)
                .await?;
            Ok(Some(resolution))
        })
    }

    async fn resolution(
        &self,
        group: &[LockInfo],
        current_ts: Timestamp,
        target: &(dyn Fn() -> Target + Sync),
    ) -> Result<Option<Resolution>> {
        let lock = group.iter().max_by_key(|lock| lock.lock_ttl);
        let lock = lock.expect("a group has a lock");
        if !is_pessimistic(lock) {
            return self.outcome(lock, current_ts, target).await;
        }
        // Once the transaction has ended, its pessimistic locks are only released, not committed or
        // rolled back. Such a lock may name an outdated primary key, so the outcome found at that
        // key is unreliable. If the transaction has locked a key again with a newer
        // `for_update_ts`, that key stays locked.
        let newest = group.iter().map(|lock| lock.lock_for_update_ts).max();
        let release = Resolution::Release(Timestamp(newest.unwrap_or_default()));
        let has_ended =
            current_ts == Timestamp::MAX || self.outcome(lock, current_ts, target).await?.is_some();
        Ok(has_ended.then_some(release))
    }

    /// Determines a transaction's outcome by checking the lock's primary key. Rolls the transaction
    /// back if it has expired. Returns `None` if the transaction is alive at `current_ts`.
    async fn outcome(
        &self,
        lock: &LockInfo,
        current_ts: Timestamp,
        target: &(dyn Fn() -> Target + Sync),
    ) -> Result<Option<Resolution>> {
        let has_expired =
            |lock: &LockInfo| is_expired(Timestamp(lock.lock_version), lock.lock_ttl, current_ts);
        let request = CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            current_ts: current_ts.0,
            // If the primary lock is missing, roll the transaction back only if `lock` has expired.
            // Until `lock` expires, the request that locks the primary key may still be in flight.
            rollback_if_not_exist: has_expired(lock),
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            strata_settles: true,
            ..CheckTxnStatusRequest::default()
        };
        let mut status = self.primary_status(&request, &target()).await?;
        if let Some(primary) = status.lock_info.take() {
            if !(primary.use_async_commit && has_expired(&primary)) {
                return Ok(None);
            }
            if let Some(resolution) = self.async_outcome(primary, target).await? {
                return Ok(Some(resolution));
            }
            let request = CheckTxnStatusRequest {
                force_sync_commit: true,
                ..request
            };
            status = self.primary_status(&request, &target()).await?;
        }
        match status.error {
            // The transaction is alive, because a heartbeat has extended its TTL in the meantime.
            None if status.lock_info.is_some() => Ok(None),
            None => Ok(Some(resolution_of(status.commit_version))),
            Some(error) if error.txn_not_found.is_some() => Ok(None),
            // The key that this lock names as the primary is not the transaction's real primary
            // key. The lock can therefore never be committed.
            Some(error) if error.primary_mismatch.is_some() => {
                Ok(has_expired(lock).then_some(Resolution::Rollback))
            }
            Some(error) => Err(unknown(lock, &error.abort)),
        }
    }

    pub(super) async fn primary_status(
        &self,
        request: &CheckTxnStatusRequest,
        target: &Target,
    ) -> Result<CheckTxnStatusResponse> {
        let addressed = |_: &_, context| {
            Request::CheckTxnStatus(CheckTxnStatusRequest {
                context,
                ..request.clone()
            })
        };
        let boundary = encode(&request.primary_key).into();
        let deadline = self.call_deadline(target);
        match self
            .call_leader(target.api, boundary, deadline, addressed)
            .await?
        {
            (_, Response::CheckTxnStatus(status)) => Ok(status),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Returns the deadline for a call to another leader. It is earlier than the request's
    /// deadline, which leaves time to return an error to the client.
    fn call_deadline(&self, target: &Target) -> Duration {
        let now = self.host.now();
        now + CALL_TIME.min(target.deadline().saturating_sub(now) * 3 / 4)
    }

    /// Decides an async commit from its secondary keys. Returns `None` if the transaction has
    /// fallen back to two-phase commit, in which case the primary key decides.
    async fn async_outcome(
        &self,
        mut primary: LockInfo,
        target: &(dyn Fn() -> Target + Sync),
    ) -> Result<Option<Resolution>> {
        let (mut commit_ts, mut is_async, mut secondaries) = (
            primary.min_commit_ts,
            true,
            std::mem::take(&mut primary.secondaries),
        );
        secondaries.sort_unstable();
        let mut rest = &secondaries[..];
        while let Some(first) = rest.first() {
            let count = |region: &Region| {
                let is_inside =
                    |key: &&Bytes| range_contains(&region.start_key, &region.end_key, &encode(key));
                rest.iter().take(STEP_LOCKS).take_while(is_inside).count()
            };
            let request = |region: &Region, context| {
                let (keys, start_version) = (rest[..count(region)].to_vec(), primary.lock_version);
                Request::CheckSecondaryLocks(CheckSecondaryLocksRequest {
                    context,
                    keys,
                    start_version,
                })
            };
            let target = target();
            let (region, response) = self
                .call_leader(
                    target.api,
                    encode(first).into(),
                    self.call_deadline(&target),
                    request,
                )
                .await?;
            let Response::CheckSecondaryLocks(response) = response else {
                return Err(unexpected(&response));
            };
            if let Some(error) = response.error {
                return Err(unknown(&primary, &error.abort));
            }
            if response.locks.is_empty() {
                return Ok(Some(resolution_of(response.commit_ts)));
            }
            for lock in response.locks {
                (commit_ts, is_async) = (
                    commit_ts.max(lock.min_commit_ts),
                    is_async && lock.use_async_commit,
                );
            }
            rest = &rest[count(&region)..];
        }
        Ok(is_async.then_some(Resolution::Commit(Timestamp(commit_ts))))
    }
}

pub(super) fn resolution_of(commit_ts: u64) -> Resolution {
    match commit_ts {
        0 => Resolution::Rollback,
        _ => Resolution::Commit(Timestamp(commit_ts)),
    }
}

pub(super) fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

fn unknown(lock: &LockInfo, why: &str) -> Error {
    Error::unavailable(format!(
        "cannot determine the outcome of transaction {}: {why}",
        lock.lock_version
    ))
}

fn unexpected(response: &Response) -> Error {
    Error::unavailable(format!("unexpected response: {response:?}"))
}
