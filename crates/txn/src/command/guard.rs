//! Prevents rollback and resolve requests from breaking a transaction's atomicity.
//!
//! Clients can be wrong: they may roll back after a commit with an unknown outcome, or mistake a
//! leftover pessimistic lock for proof of a rollback. A command therefore commits or rolls back a
//! prewritten lock in only two cases:
//!
//! * The command's snapshot shows that the primary key already has the requested outcome.
//! * The command resolves the primary key in the same batch.
//!
//! Otherwise the command fails and returns the locks. The service then *settles* their
//! transactions: it determines their real outcomes (`service::settle`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use strata_keys::{memcomparable, range_contains};
use strata_proto::kvrpcpb::LockInfo;

use crate::error::{Error, Result};
use crate::mvcc::{Batch, Lock, Reader, TxnStatus};
use crate::timestamp::Timestamp;

/// What to do with a transaction's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    Commit(Timestamp),
    Rollback,
    /// Removes pessimistic locks up to this `for_update_ts`. No rollback record is written, so the
    /// transaction may continue.
    Release(Timestamp),
}

/// Checks whether a command may resolve its locks as requested. The command must request the same
/// resolution for all locks of a transaction.
pub(super) struct Guard<'a> {
    reader: &'a Reader<'a>,
    /// The command's keys, sorted.
    keys: &'a [Bytes],
    /// Caches whether the requested resolution is safe, keyed by start timestamp and primary key.
    verdicts: BTreeMap<(Timestamp, Bytes), bool>,
    unsettled: Vec<LockInfo>,
}

impl<'a> Guard<'a> {
    pub(super) fn new(reader: &'a Reader<'a>, keys: &'a [Bytes]) -> Self {
        Guard {
            reader,
            keys,
            verdicts: BTreeMap::new(),
            unsettled: Vec::new(),
        }
    }

    /// Returns whether the command may resolve this lock as requested. If not, [`Guard::finish`]
    /// fails.
    pub(super) fn allows(
        &mut self,
        key: &Bytes,
        lock: &Lock,
        requested: Resolution,
    ) -> Result<bool> {
        // A pessimistic lock holds no write, so removing it is always safe.
        if lock.is_pessimistic() {
            return Ok(true);
        }
        let is_safe = match self.verdicts.entry((lock.start_ts, lock.primary.clone())) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(new) => {
                *new.insert(primary_agrees(self.reader, self.keys, lock, requested)?)
            }
        };
        if !is_safe {
            self.defer(key, lock);
        }
        Ok(is_safe)
    }

    /// Defers a lock to the service, which then determines the outcome of the lock's transaction.
    pub(super) fn defer(&mut self, key: &Bytes, lock: &Lock) {
        self.unsettled.push(lock.clone().into_summary(key.clone()));
    }

    pub(super) fn finish(self, batch: Batch) -> Result<Batch> {
        match self.unsettled.is_empty() {
            true => Ok(batch),
            false => Err(Error::Unsettled(self.unsettled)),
        }
    }
}

fn primary_agrees(
    reader: &Reader<'_>,
    latched: &[Bytes],
    lock: &Lock,
    requested: Resolution,
) -> Result<bool> {
    let (region, key) = (reader.region, &lock.primary);
    if !range_contains(
        &region.start_key,
        &region.end_key,
        &memcomparable::encode(key),
    ) {
        return Ok(false);
    }
    if let Some(primary) = reader.own_lock(key, lock.start_ts)? {
        let decides =
            primary.primary == key && !primary.is_pessimistic() && !primary.use_async_commit;
        return Ok(decides && latched.binary_search(key).is_ok());
    }
    Ok(match reader.txn_status(key, lock.start_ts)? {
        TxnStatus::Committed(commit_ts) => requested == Resolution::Commit(commit_ts),
        TxnStatus::RolledBack => requested == Resolution::Rollback,
        TxnStatus::NotFound => false,
    })
}
