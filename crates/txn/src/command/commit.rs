//! KvCommit, the second phase: turns locks into write records. A two-phase transaction counts as
//! committed as soon as its primary key is committed.

use std::ops::ControlFlow::Continue;

use bytes::Bytes;
use strata_proto::kvrpcpb::{CommitTsExpired, KeyError};

use crate::error::{Error, Result, lock_not_found};
use crate::mvcc::{Batch, Lock, Reader, TxnStatus, Write};
use crate::timestamp::{SafePoints, Timestamp};

pub(crate) fn commit(
    reader: &Reader<'_>,
    keys: &[Bytes],
    (start_ts, commit_ts): (Timestamp, Timestamp),
    safe: SafePoints,
) -> Result<Batch> {
    let mut batch = reader.batch();
    for key in keys {
        if let Some(lock) = reader.own_lock(key, start_ts)? {
            commit_lock(reader, &mut batch, key, lock, commit_ts)?;
            continue;
        }
        match reader.txn_status(key, start_ts)? {
            TxnStatus::Committed(_) => {}
            // The transaction may have committed, and GC may have deleted its commit record since.
            // Return an error that is not retryable, so that the client does not run the
            // transaction twice.
            TxnStatus::NotFound if start_ts < safe.gc => {
                return Err(Error::abort(format!(
                    "the outcome of transaction {start_ts} is unknown: it started before the GC safe point {}",
                    safe.gc
                )));
            }
            TxnStatus::RolledBack | TxnStatus::NotFound => {
                return Err(lock_not_found(key, start_ts).into());
            }
        }
    }
    Ok(batch)
}

pub(crate) fn commit_lock(
    reader: &Reader<'_>,
    batch: &mut Batch,
    key: &Bytes,
    lock: Lock,
    commit_ts: Timestamp,
) -> Result<()> {
    if commit_ts < lock.min_commit_ts && !lock.is_pessimistic() {
        // Reject a commit below `min_commit_ts`. A reader may have ignored this lock because the
        // transaction could not commit before that timestamp.
        let expired = CommitTsExpired {
            start_ts: lock.start_ts.0,
            attempted_commit_ts: commit_ts.0,
            key: key.clone(),
            min_commit_ts: lock.min_commit_ts.0,
        };
        return Err(KeyError {
            commit_ts_expired: Some(expired),
            ..KeyError::default()
        }
        .into());
    }
    let existing = reader.write_at(key, commit_ts)?;
    // When committing a leftover pessimistic lock, write no record if another transaction already
    // has a record at `commit_ts`. Nothing is lost, because committing such a lock changes no
    // value.
    if !(lock.is_pessimistic() && existing.is_some()) {
        // A rollback record may point directly to the preceding commit. Remove any such pointers
        // that would make reads skip this commit. For a prewritten lock, `pointer_ts` shows whether
        // they can exist. For a pessimistic lock, always search for them, because they can still be
        // written while the lock is held.
        if commit_ts < lock.pointer_ts || lock.is_pessimistic() {
            remove_pointers(reader, batch, key, commit_ts)?;
        }
        let overlaps_rollback = existing.is_some_and(|write| write.marks_rollback());
        batch.put_write(key, commit_ts, &Write::commit(lock, overlaps_rollback));
    }
    batch.unlock(key);
    Ok(())
}

/// Removes the pointers that would make reads skip this commit. A pointer leads from a rollback
/// record directly to the preceding commit. Only a rollback record that is later than `commit_ts`
/// can point past this commit. Such a record exists only if `commit_ts` was allocated before the
/// prewrite, or if a rollback has a future timestamp.
fn remove_pointers(
    reader: &Reader<'_>,
    batch: &mut Batch,
    key: &Bytes,
    commit_ts: Timestamp,
) -> Result<()> {
    reader.versions(key, (Timestamp::MAX, commit_ts.next()), |ts, write| {
        if write.pointer().is_some_and(|last| last < commit_ts) {
            batch.put_write(key, ts, &Write::rollback(ts));
        }
        Continue(())
    })
}
