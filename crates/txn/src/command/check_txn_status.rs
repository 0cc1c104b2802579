//! KvCheckTxnStatus: determines a transaction's outcome from its primary key, and rolls the
//! transaction back if its lock has expired.
//!
//! Clients accept exactly three kinds of response: live (a TTL and the lock), committed (a commit
//! timestamp), and rolled back (neither).

use strata_proto::kvrpcpb::{
    Action, CheckTxnStatusRequest, CheckTxnStatusResponse, KeyError, PrimaryMismatch, TxnNotFound,
};

use super::rollback::{rollback_lock, rollback_missing};
use crate::error::{Error, Result};
use crate::mvcc::{Batch, Lock, Reader, TxnStatus};
use crate::timestamp::{SafePoints, Timestamp};

pub(crate) fn check_txn_status(
    reader: &Reader<'_>,
    request: &CheckTxnStatusRequest,
    safe: SafePoints,
) -> Result<(Batch, CheckTxnStatusResponse)> {
    let mut batch = reader.batch();
    let response = match reader.own_lock(&request.primary_key, Timestamp(request.lock_ts))? {
        Some(lock) => check_lock(reader, &mut batch, request, lock, safe)?,
        None => check_records(reader, &mut batch, request, safe)?,
    };
    Ok((batch, response))
}

fn check_lock(
    reader: &Reader<'_>,
    batch: &mut Batch,
    request: &CheckTxnStatusRequest,
    mut lock: Lock,
    safe: SafePoints,
) -> Result<CheckTxnStatusResponse> {
    let key = &request.primary_key;
    let (caller_ts, current_ts) = (
        Timestamp(request.caller_start_ts),
        Timestamp(request.current_ts),
    );
    // The caller believes that this key is the primary, but the key's lock names another primary.
    // Normally the caller got this key from a leftover pessimistic lock, which still names a former
    // primary. Rolling this key back could then undo part of a committed transaction.
    //
    // There is one exception: the caller is resolving a prewritten lock, and this key holds a
    // pessimistic lock. In that case this key's lock is the leftover, and may be rolled back.
    if lock.primary != key && (request.resolving_pessimistic_lock || !lock.is_pessimistic()) {
        if request.verify_is_primary || !request.resolving_pessimistic_lock {
            let lock_info = Some(lock.into_info(key.clone()));
            return Err(KeyError {
                primary_mismatch: Some(PrimaryMismatch { lock_info }),
                ..KeyError::default()
            }
            .into());
        }
        // Older clients do not understand `PrimaryMismatch`. Instead, once this key's lock has
        // expired, respond with `LockNotExistDoNothing`. The client then releases the pessimistic
        // lock that it is resolving, which is always safe.
        return Ok(match lock.is_expired(current_ts) {
            true => decided(Action::LockNotExistDoNothing),
            false => live(request, lock, Action::NoAction),
        });
    }
    // Report an async commit as live even if its primary lock has expired. Only the secondary locks
    // show whether the transaction has committed.
    if lock.use_async_commit && !request.force_sync_commit {
        return Ok(live(request, lock, Action::NoAction));
    }
    if lock.is_expired(current_ts) {
        if lock.is_pessimistic() && request.resolving_pessimistic_lock {
            batch.unlock(key);
            return Ok(decided(Action::TtlExpirePessimisticRollback));
        }
        // The caller claims that this async commit has fallen back to two-phase commit. Trust the
        // claim only if the caller is a store. Otherwise return the lock to the service, which
        // verifies the claim before the lock is rolled back.
        if lock.use_async_commit && !request.strata_settles {
            return Err(Error::Unsettled(vec![lock.into_summary(key.clone())]));
        }
        rollback_lock(reader, batch, key, &lock, safe)?;
        return Ok(decided(Action::TtlExpireRollback));
    }
    let can_push = lock.min_commit_ts != Timestamp::ZERO && caller_ts != Timestamp::MAX;
    if can_push && lock.min_commit_ts <= caller_ts {
        let pushed = caller_ts.next().max(current_ts);
        // `min_commit_ts` must never decrease, because earlier readers rely on the transaction not
        // committing below its old value. The new value must also exceed this reader's timestamp.
        assert!(
            pushed > lock.min_commit_ts && pushed > caller_ts,
            "a reader at {caller_ts} pushes min_commit_ts from {} to {pushed}",
            lock.min_commit_ts
        );
        lock.min_commit_ts = pushed;
        batch.put_lock(key, lock.clone());
    }
    // `MinCommitTsPushed` tells the caller that it may ignore the transaction's locks when it
    // reads.
    let is_later = caller_ts == Timestamp::MAX
        || (caller_ts != Timestamp::ZERO && lock.min_commit_ts > caller_ts);
    Ok(live(
        request,
        lock,
        if is_later {
            Action::MinCommitTsPushed
        } else {
            Action::NoAction
        },
    ))
}

fn check_records(
    reader: &Reader<'_>,
    batch: &mut Batch,
    request: &CheckTxnStatusRequest,
    safe: SafePoints,
) -> Result<CheckTxnStatusResponse> {
    let (key, start_ts) = (&request.primary_key, Timestamp(request.lock_ts));
    match reader.txn_status(key, start_ts)? {
        TxnStatus::Committed(commit_ts) => Ok(CheckTxnStatusResponse {
            commit_version: commit_ts.0,
            ..CheckTxnStatusResponse::default()
        }),
        TxnStatus::RolledBack => Ok(decided(Action::NoAction)),
        // Report the transaction as not found, because the primary key's prewrite may still arrive.
        // This applies only if `start_ts` is above the safe point, because an older prewrite would
        // be rejected.
        TxnStatus::NotFound if !request.rollback_if_not_exist && start_ts > safe.txn => {
            let txn_not_found = Some(TxnNotFound {
                start_ts: start_ts.0,
                primary_key: key.clone(),
            });
            Err(KeyError {
                txn_not_found,
                ..KeyError::default()
            }
            .into())
        }
        // Write no rollback record: the transaction may have chosen another primary key, and still
        // be live.
        TxnStatus::NotFound if request.resolving_pessimistic_lock => {
            Ok(decided(Action::LockNotExistDoNothing))
        }
        TxnStatus::NotFound => {
            rollback_missing(reader, batch, key, start_ts, safe)?;
            Ok(decided(Action::LockNotExistRollback))
        }
    }
}

fn decided(action: Action) -> CheckTxnStatusResponse {
    CheckTxnStatusResponse {
        action: action.into(),
        ..CheckTxnStatusResponse::default()
    }
}

fn live(request: &CheckTxnStatusRequest, lock: Lock, action: Action) -> CheckTxnStatusResponse {
    CheckTxnStatusResponse {
        // Report a TTL of at least 1, because clients interpret 0 as a rollback.
        lock_ttl: lock.ttl_ms.max(1),
        lock_info: Some(lock.into_info(request.primary_key.clone())),
        ..decided(action)
    }
}
