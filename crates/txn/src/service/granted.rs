//! Runs the commands of a client that may use only the keys of its grants.
//!
//! To resolve a lock, a client must access each key that the lock names. A lock is **hidden** from
//! a client unless the client may write all those keys. Two kinds of locks are therefore hidden:
//! the locks of transactions that span grants (only administrators can start these), and every lock
//! that a read-only user encounters. The store handles a hidden lock on the client's behalf. What
//! happens to the client's command depends on the state of the lock's transaction:
//!
//! | command | the transaction has ended or expired | it is alive |
//! |---|---|---|
//! | read | is retried by the store | ignores the lock if the store can push the lock's `min_commit_ts` past the read; otherwise waits |
//! | prewrite, lock request | gets a region error, and the client retries | gets a write conflict |
//! | status check of an async commit | is retried by the store | sees the lock of a two-phase commit |
//!
//! A write does not wait, because its transaction may hold a lock that the hidden lock's
//! transaction needs.
//!
//! Invariants
//! * No response names a key outside the grants.
//! * A lock's expiry is checked against a timestamp from region 1, never against a timestamp that a
//!   read-only user sends.
//! * A timestamp that region 1 has not reached affects only the keys that its sender may write.

use std::time::Duration;

use bytes::Bytes;
use strata_access::Grants;
use strata_proto::PERMISSION_DENIED;
use strata_proto::kvrpcpb::{Action, CheckTxnStatusRequest, KeyError, LockInfo};

use super::wire::{context_of, is_read};
use super::{Call, Target, TxnService, groups};
use crate::error::{Error, Refusal, Result, held_conflict};
use crate::host::{Request, Response};
use crate::mvcc::Reader;
use crate::timestamp::Timestamp;

/// How long a read waits for a hidden lock. The client then gets a region error, and retries.
const HIDDEN_LOCK_WAIT: Duration = Duration::from_secs(3);
/// Minimum and maximum pause between the attempts of a read that waits for a hidden lock.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Returns whether a client with these grants must not see a lock.
pub(super) fn is_hidden(grants: &Grants, lock: &LockInfo) -> bool {
    let mut keys = [&lock.key, &lock.primary_lock]
        .into_iter()
        .chain(&lock.secondaries);
    !keys.all(|key| grants.writable.contains(key))
}

impl TxnService {
    pub(super) async fn dispatch_granted(
        &self,
        call: Call,
        grants: Grants,
        mut request: Request,
        deadline: Duration,
    ) -> Result<Response> {
        let until = self.halfway(deadline, HIDDEN_LOCK_WAIT);
        let context = context_of(&request).cloned().unwrap_or_default();
        let own_target = || self.admit(context.clone(), deadline);
        let attempt = |request| self.dispatch(call, Some(grants.clone()), request, deadline);
        let result = async {
            if let Request::CheckTxnStatus(check) = &mut request {
                check.strata_settles = false;
                if !grants.writable.contains(&check.primary_key) {
                    let current_ts = self.current_ts(&own_target().await?).await?;
                    check.current_ts = check.current_ts.min(current_ts.0);
                    // Do not let this caller force a rollback, because this store cannot tell
                    // whether the primary key's prewrite is still in flight.
                    (check.rollback_if_not_exist, check.force_sync_commit) = (false, false);
                    // Without this flag, the status check could roll back a pessimistic lock on a
                    // secondary key of a live transaction. Such a lock can look expired, because
                    // heartbeats do not extend its TTL.
                    check.resolving_pessimistic_lock = true;
                    if is_future(check.caller_start_ts, current_ts) {
                        check.caller_start_ts = 0;
                    }
                }
            } else if !is_read(&request) {
                let writer = writer_of(&request);
                let mut result = attempt(request).await;
                let locks = hidden_locks(&grants, &mut result);
                let Some(writer) = writer.filter(|_| !locks.is_empty()) else {
                    return result;
                };
                let alive = self.settle_hidden(&own_target().await?, locks).await?;
                return Err(alive.first().map_or_else(
                    || Error::unavailable("a lock was resolved: try again"),
                    |lock| held_conflict(writer, lock, "").into(),
                ));
            }
            let mut pause = PAUSE_MIN;
            loop {
                let mut result = attempt(request.clone()).await;
                let locks = hidden_locks(&grants, &mut result);
                if locks.is_empty() {
                    return result;
                }
                let target = own_target().await?;
                let alive = self.settle_hidden(&target, locks).await?;
                if !alive.is_empty() && !is_read(&request) {
                    return result;
                }
                let is_passable = self.push(&target, &alive, &mut request).await?;
                if self.host.now() >= until {
                    return Err(Error::unavailable("a key is locked: try again"));
                }
                if !is_passable {
                    self.host.sleep_until(self.host.now() + pause).await;
                    pause = PAUSE_MAX.min(pause * 2);
                }
            }
        };
        let mut result = result.await;
        conceal(&grants, &mut result);
        result
    }

    /// Resolves the locks whose transactions have ended or expired. Returns one lock of each
    /// transaction that is still alive.
    pub(super) async fn settle_hidden(
        &self,
        target: &Target,
        mut locks: Vec<LockInfo>,
    ) -> Result<Vec<LockInfo>> {
        let (current_ts, mut alive) = (self.current_ts(target).await?, Vec::new());
        for group in groups(&mut locks) {
            let outcome = self.settle(group, current_ts, &|| target.clone()).await?;
            alive.extend(outcome.is_none().then(|| group[0].clone()));
        }
        Ok(alive)
    }

    /// Pushes the `min_commit_ts` of each live transaction past the read's timestamp, so that the
    /// read can ignore the transaction's locks. Returns whether every push succeeded.
    async fn push(&self, target: &Target, alive: &[LockInfo], read: &mut Request) -> Result<bool> {
        let (caller_start_ts, context) = match read {
            Request::Get(get) => (get.version, &mut get.context),
            Request::BatchGet(get) => (get.version, &mut get.context),
            Request::Scan(scan) => (scan.version, &mut scan.context),
            _ => return Ok(alive.is_empty()),
        };
        if is_future(caller_start_ts, self.synced.newest_ts()) {
            return Ok(alive.is_empty());
        }
        for lock in alive {
            if !self.push_past(target, lock, caller_start_ts).await? {
                return Ok(false);
            }
            let context = context.get_or_insert_default();
            context.resolved_locks.push(lock.lock_version);
        }
        Ok(true)
    }

    /// Tries to make a lock's transaction commit after a timestamp that region 1 has reached.
    pub(super) async fn push_past(
        &self,
        target: &Target,
        lock: &LockInfo,
        caller_start_ts: u64,
    ) -> Result<bool> {
        let check = CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts,
            current_ts: self.synced.newest_ts().0,
            verify_is_primary: true,
            ..CheckTxnStatusRequest::default()
        };
        Ok(self.primary_status(&check, target).await?.action() == Action::MinCommitTsPushed)
    }
}

/// Returns whether a reader's timestamp is ahead of the cluster's current timestamp. Such a reader
/// must not push `min_commit_ts`, because repeated pushes into the future could keep a transaction
/// from ever committing.
fn is_future(read_ts: u64, current_ts: Timestamp) -> bool {
    read_ts != u64::MAX && Timestamp(read_ts) > current_ts
}

/// Fails if a client tries to commit a hidden lock. Such a commit is unsafe, because the lock's
/// transaction might still be rolled back later.
pub(super) fn check_commit(
    reader: &Reader<'_>,
    grants: &Grants,
    keys: &[Bytes],
    start_ts: Timestamp,
) -> Result<()> {
    for key in keys {
        let lock = reader.own_lock(key, start_ts)?;
        if lock.is_some_and(|lock| is_hidden(grants, &lock.into_info(key.clone()))) {
            return Err(Error::abort(format!(
                "{PERMISSION_DENIED}: transaction {start_ts} spans grants"
            )));
        }
    }
    Ok(())
}

/// Returns the start timestamp, the primary key and the `for_update_ts` of a request that writes
/// locks.
fn writer_of(request: &Request) -> Option<(u64, Bytes, u64)> {
    Some(match request {
        Request::Prewrite(of) => (of.start_version, of.primary_lock.clone(), of.for_update_ts),
        Request::PessimisticLock(of) => {
            (of.start_version, of.primary_lock.clone(), of.for_update_ts)
        }
        _ => return None,
    })
}

/// Returns the key errors in a result. They are normally in `Error::Keys`, but a read may also
/// return them inside its response.
fn key_errors(result: &mut Result<Response>) -> Vec<&mut KeyError> {
    let pairs = match result {
        Err(Error::Keys(errors)) => return errors.iter_mut().collect(),
        Ok(Response::Get(get)) => return get.error.iter_mut().collect(),
        Ok(Response::BatchGet(get)) => &mut get.pairs,
        Ok(Response::Scan(scan)) => &mut scan.pairs,
        _ => return Vec::new(),
    };
    (pairs
        .iter_mut()
        .filter_map(|pair| pair.error.as_deref_mut()))
    .collect()
}

/// Returns the hidden locks in `result` that the client would try to resolve if it received them.
fn hidden_locks(grants: &Grants, result: &mut Result<Response>) -> Vec<LockInfo> {
    let is_hidden = |lock: &&LockInfo| is_hidden(grants, lock);
    if let Ok(Response::CheckTxnStatus(status)) = result {
        let async_locks = status.lock_info.iter().filter(|lock| lock.use_async_commit);
        return async_locks.filter(is_hidden).cloned().collect();
    }
    let errors = key_errors(result);
    let locks = errors.iter().filter_map(|error| error.locked.as_ref());
    locks.filter(is_hidden).cloned().collect()
}

/// Removes from a result all keys that are outside the caller's grants.
fn conceal(grants: &Grants, result: &mut Result<Response>) {
    // Make a hidden lock look like a two-phase lock. If the client may not read the primary key,
    // report the lock's own key as the primary. A client that acts on this altered lock cannot do
    // harm: the store verifies a rollback at the real primary key (`command::guard`), and refuses a
    // commit (`check_commit`).
    let conceal_lock = |lock: &mut LockInfo| {
        if is_hidden(grants, lock) {
            (lock.use_async_commit, lock.secondaries) = (false, Vec::new());
            if !grants.readable.contains(&lock.primary_lock) {
                lock.primary_lock = lock.key.clone();
            }
        }
    };
    for error in key_errors(result) {
        error.locked.iter_mut().for_each(conceal_lock);
        let mismatch = error.primary_mismatch.iter_mut();
        (mismatch.flat_map(|of| &mut of.lock_info)).for_each(conceal_lock);
        if let Some(deadlock) = &mut error.deadlock {
            (deadlock.wait_chain).retain(|wait| grants.readable.contains(&wait.key));
            if !grants.readable.contains(&deadlock.deadlock_key) {
                (deadlock.deadlock_key, deadlock.deadlock_key_hash) = Default::default();
            }
        }
    }
    match result {
        Ok(Response::CheckTxnStatus(status)) => status.lock_info.iter_mut().for_each(conceal_lock),
        Ok(Response::CheckSecondaryLocks(check)) => check.locks.iter_mut().for_each(conceal_lock),
        // Replace the error text, because it may reveal a key outside the grants. If a region did
        // not respond, the text may name another transaction's key in that region.
        Err(Error::Refused(Refusal::Unavailable(reason))) => {
            *reason = "the command is waiting for a lock or for region 1: try again".to_owned();
        }
        _ => {}
    }
}
