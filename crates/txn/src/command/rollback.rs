//! KvBatchRollback and KvCleanup: remove a transaction's locks, and make sure that it never gets them again.
//!
//! A prewrite may still be on its way, so a rollback leaves a record, even where there is no lock. The record stays
//! until the safe point refuses the prewrite instead.

use bytes::Bytes;
use strata_raft::planted;

use crate::error::{Error, Result, locked, shown};
use crate::mvcc::{Batch, Lock, Reader, TxnStatus, Write};
use crate::timestamp::{SafePoints, Timestamp};

pub(crate) fn rollback(
    reader: &Reader<'_>,
    keys: &[Bytes],
    start_ts: Timestamp,
    safe: SafePoints,
) -> Result<Batch> {
    let mut batch = reader.batch();
    for key in keys {
        if let Some(lock) = reader.own_lock(key, start_ts)? {
            rollback_lock(reader, &mut batch, key, &lock, safe)?;
        } else if let Some(commit_ts) = rollback_missing(reader, &mut batch, key, start_ts, safe)? {
            return Err(Error::abort(format!(
                "transaction {start_ts} cannot be rolled back: it committed key {} at {commit_ts}",
                shown(key)
            )));
        }
    }
    Ok(batch)
}

/// Rolls back a key whose lock has expired at `current_ts`; zero: any lock. Returns the commit timestamp if the
/// transaction is committed.
pub(crate) fn cleanup(
    reader: &Reader<'_>,
    key: &Bytes,
    (start_ts, current_ts): (Timestamp, Timestamp),
    safe: SafePoints,
) -> Result<(Batch, Option<Timestamp>)> {
    let mut batch = reader.batch();
    let Some(lock) = reader.own_lock(key, start_ts)? else {
        let commit_ts = rollback_missing(reader, &mut batch, key, start_ts, safe)?;
        return Ok((batch, commit_ts));
    };
    // An async commit may be committed although its primary lock has expired.
    if lock.use_async_commit || (current_ts != Timestamp::ZERO && !lock.is_expired(current_ts)) {
        return Err(locked(lock.into_info(key.clone())).into());
    }
    rollback_lock(reader, &mut batch, key, &lock, safe)?;
    Ok((batch, None))
}

pub(crate) fn rollback_lock(
    reader: &Reader<'_>,
    batch: &mut Batch,
    key: &Bytes,
    lock: &Lock,
    safe: SafePoints,
) -> Result<()> {
    if lock.has_long_value() {
        batch.delete_value(key, lock.start_ts);
    }
    batch.unlock(key);
    record_rollback(reader, batch, key, lock.start_ts, safe)
}

/// Rolls back a key that the transaction has not locked, unless it has committed it: returns that timestamp.
pub(crate) fn rollback_missing(
    reader: &Reader<'_>,
    batch: &mut Batch,
    key: &Bytes,
    start_ts: Timestamp,
    safe: SafePoints,
) -> Result<Option<Timestamp>> {
    match reader.txn_status(key, start_ts)? {
        TxnStatus::Committed(commit_ts) => Ok(Some(commit_ts)),
        TxnStatus::RolledBack => Ok(None),
        TxnStatus::NotFound if planted!(RollbackWithoutRecord) => Ok(None),
        TxnStatus::NotFound => record_rollback(reader, batch, key, start_ts, safe).map(|()| None),
    }
}

fn record_rollback(
    reader: &Reader<'_>,
    batch: &mut Batch,
    key: &Bytes,
    start_ts: Timestamp,
    safe: SafePoints,
) -> Result<()> {
    // GC takes no latches, and may be deleting the record at this timestamp: rewriting it would revive it.
    if start_ts <= safe.txn && !planted!(RollbackBelowSafePoint) {
        return Ok(());
    }
    let write = match reader.write_at(key, start_ts)? {
        Some(write) if write.marks_rollback() => return Ok(()),
        Some(commit) => Write {
            has_overlapped_rollback: true,
            ..commit
        },
        None => Write::rollback(start_ts),
    };
    batch.put_write(key, start_ts, &write);
    Ok(())
}
