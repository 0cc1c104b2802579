//! KvBatchRollback and KvCleanup: remove a transaction's locks, and prevent it from acquiring them
//! again.
//!
//! A prewrite may still be in flight, so a rollback leaves a record even where there is no lock.
//! The record is kept until the safe point has passed it. From then on, a late prewrite is rejected
//! as too old.
//!
//! If a key has many consecutive rollback records (a *run*), some of them get a pointer to the
//! preceding commit, so that reads can skip the run.

use bytes::Bytes;
use strata_planted_faults::planted;

use super::guard::{Guard, Resolution};
use crate::error::{Error, Result, locked, shown};
use crate::mvcc::{Batch, Lock, Reader, TxnStatus, Write};
use crate::timestamp::{SafePoints, Timestamp};

/// Once a key has this many consecutive rollback records, the newest gets a pointer to the
/// preceding commit. Stepping over this many records costs about as much as following the pointer.
const RUN_MAX: usize = 8;

/// Rolls back a transaction on the sorted `keys`.
pub(crate) fn rollback(
    reader: &Reader<'_>,
    keys: &[Bytes],
    start_ts: Timestamp,
    safe: SafePoints,
) -> Result<Batch> {
    let (mut batch, mut guard) = (reader.batch(), Guard::new(reader, keys));
    for key in keys {
        if let Some(lock) = reader.own_lock(key, start_ts)? {
            if planted!(RollbackTrustsCaller) || guard.allows(key, &lock, Resolution::Rollback)? {
                rollback_lock(reader, &mut batch, key, &lock, safe)?;
            }
        } else if let Some(commit_ts) = rollback_missing(reader, &mut batch, key, start_ts, safe)? {
            return Err(Error::abort(format!(
                "transaction {start_ts} cannot be rolled back: it committed key {} at {commit_ts}",
                shown(key)
            )));
        }
    }
    guard.finish(batch)
}

/// Rolls back a transaction on one key, if the key's lock has expired at `current_ts`. If the
/// transaction has committed, returns its commit timestamp instead.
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
    if !lock.is_expired(current_ts) {
        return Err(locked(lock.into_info(key.clone())).into());
    }
    let keys = std::slice::from_ref(key);
    Ok((rollback(reader, keys, start_ts, safe)?, None))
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

/// Rolls back a transaction on a key that it has not locked. If the transaction has committed the
/// key, returns the commit timestamp instead.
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
    // Write no rollback record at or before the safe point. GC takes no latches, so the write could
    // race with GC. If the key has a commit record at `start_ts`, the code below would rewrite it
    // with a rollback mark. If GC had just deleted that record, the rewrite would bring it back.
    if start_ts <= safe.txn && !planted!(RollbackBelowSafePoint) {
        return Ok(());
    }
    match reader.write_at(key, start_ts)? {
        Some(write) if write.marks_rollback() => {}
        Some(commit) => {
            let write = Write {
                has_overlapped_rollback: true,
                ..commit
            };
            batch.put_write(key, start_ts, &write);
        }
        None => append_rollback(reader, batch, key, start_ts)?,
    }
    Ok(())
}

/// Writes a new rollback record. If the key's newest records are a long run of rollbacks, the
/// newest of them gets a pointer to the preceding commit.
fn append_rollback(
    reader: &Reader<'_>,
    batch: &mut Batch,
    key: &Bytes,
    start_ts: Timestamp,
) -> Result<()> {
    let mut record = Write::rollback(start_ts);
    // Ignore errors from reading the history, so that a corrupt record does not prevent the
    // rollback.
    let history = match reader.history(key) {
        Err(Error::NotCached) => return Err(Error::NotCached),
        history => history.unwrap_or_default(),
    };
    // Write no pointer if the key holds another transaction's prewritten lock. That transaction may
    // commit at a timestamp between the rollback records, and reads that follow the pointer would
    // skip the commit. A later prewrite causes no such problem: it records the pointer in its
    // lock's `pointer_ts`, so that the commit can remove the pointer.
    let may_commit = |lock: Lock| lock.start_ts != start_ts && !lock.is_pessimistic();
    if history.rollbacks >= RUN_MAX && !reader.lock(key)?.is_some_and(may_commit) {
        let newest_ts = history.newest_ts.max(start_ts);
        let pointing = Write {
            last_change_ts: Some(history.last_commit_ts()),
            ..Write::rollback(newest_ts)
        };
        match newest_ts == start_ts {
            true => record = pointing,
            false => batch.put_write(key, newest_ts, &pointing),
        }
    }
    batch.put_write(key, start_ts, &record);
    Ok(())
}
