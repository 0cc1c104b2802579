//! Finds and ends transactions whose locks outlast their clients, who choose the TTL.

use super::attempts::Attempts;
use super::keys::KeyRange;
use super::resolve::is_pessimistic;
use super::scan::{first_position, split_at_region};
use super::{ApiVersion, TxnClient, TxnError, TxnResult};
use crate::Timestamp;
use crate::ranges::successor;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use strata_proto::kvrpcpb::{
    BatchRollbackRequest, CheckTxnStatusRequest, LockInfo, Op, ScanLockRequest,
};

/// Maximum number of locks in one response.
const PAGE_LOCKS: u32 = 1024;
/// Maximum number of transactions to wait for. The oldest are kept.
const BLOCKERS_MAX: usize = 1024;

/// How [`TxnClient::abort`] ended a transaction. A later variant is more conclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
    /// The transaction held only pessimistic locks, which contain no data. They were released.
    Released,
    /// The transaction was rolled back.
    RolledBack,
    /// The transaction had committed at this timestamp, so its remaining keys were committed too.
    Committed(u64),
}

/// A transaction that keeps keys locked, and has neither committed nor been rolled back.
#[derive(Debug, Clone)]
pub struct Undecided {
    /// The transaction's start timestamp.
    pub start_ts: u64,
    /// The key whose record will decide the outcome.
    primary: Bytes,
    api: ApiVersion,
}

impl TxnClient {
    /// Waits for the locks that block a read of a range at `timestamp`, for the operation timeout
    /// in total. Returns the transactions that still block it, oldest first.
    ///
    /// # Errors
    /// Same as [`Snapshot::scan`](super::Snapshot::scan). An async commit that outlasts the wait causes
    /// [`TxnError::Locked`], because it may have been acknowledged although its keys are still locked.
    pub async fn undecided(
        &self,
        start: &[u8],
        end: &[u8],
        timestamp: Timestamp,
    ) -> TxnResult<Vec<Undecided>> {
        let (mut rest, version) = (Some(self.api.range(start, end)?), timestamp.version());
        // One lock stands for all that have the same transaction and primary key.
        let mut blockers = BTreeMap::new();
        while let Some(locks) = self.next_locks(&mut rest, version).await? {
            for mut lock in locks {
                if matches!(lock.lock_type(), Op::Put | Op::Del) && lock.min_commit_ts <= version {
                    // Keep no reference to the response's buffer.
                    lock.secondaries = Vec::new();
                    lock.key = Bytes::copy_from_slice(&lock.key);
                    lock.primary_lock = Bytes::copy_from_slice(&lock.primary_lock);
                    blockers.insert((lock.lock_version, lock.primary_lock.clone()), lock);
                }
                if blockers.len() > BLOCKERS_MAX {
                    blockers.pop_last();
                }
            }
        }
        // The wait begins only now, so that every lock gets all of it.
        let (mut patience, mut undecided) = (Attempts::new(self), Vec::new());
        for lock in blockers.into_values() {
            loop {
                match Attempts::new(self)
                    .resolve(vec![lock.clone()], Some(version))
                    .await
                {
                    Ok(alive) if alive.is_empty() => break,
                    // Locks that contradict each other also block reads.
                    Ok(_) | Err(TxnError::Malformed(_)) => {}
                    Err(error) => return Err(error),
                }
                match patience.back_off(self.api.locked(&lock)).await {
                    Ok(()) => {}
                    Err(locked) if lock.use_async_commit => return Err(locked),
                    Err(_) => {
                        undecided.push(Undecided {
                            start_ts: lock.lock_version,
                            primary: lock.primary_lock,
                            api: self.api,
                        });
                        break;
                    }
                }
            }
        }
        Ok(undecided)
    }

    /// Returns a client whose reads ignore the locks of these transactions.
    ///
    /// No commit can depend on a transaction that is still undecided, so such a snapshot is consistent.
    /// But the transaction may commit during the reads, with an earlier timestamp, and they would then see
    /// only some of its keys. Afterwards, call [`Self::has_committed`] for each one.
    #[must_use]
    pub fn omitting(mut self, transactions: &[Undecided]) -> Self {
        self.omitted = transactions.iter().map(|one| one.start_ts).collect();
        self
    }

    /// Returns whether a transaction has by now committed at or before `timestamp`.
    ///
    /// # Errors
    /// Same as [`Snapshot::scan`](super::Snapshot::scan).
    pub async fn has_committed(&self, txn: &Undecided, timestamp: Timestamp) -> TxnResult<bool> {
        let client = self.clone().with_api_version(txn.api);
        let committed = client.commit_version(&txn.primary, txn.start_ts).await?;
        Ok((1..=timestamp.version()).contains(&committed))
    }

    /// Ends the transaction with the start timestamp `holder`, whatever its TTL, and removes its
    /// locks from this client's key space. Returns `None` if it has no lock there.
    ///
    /// A transaction that has committed is completed instead of rolled back. That includes an async
    /// commit whose keys are all locked. The stores decide this, so a live client may race with the
    /// call.
    ///
    /// # Errors
    /// Same as [`Snapshot::scan`](super::Snapshot::scan). The call can be repeated.
    pub async fn abort(&self, holder: u64) -> TxnResult<Option<Ending>> {
        let (mut rest, mut ending) = (Some(self.api.range(b"", b"")?), None);
        while let Some(mut locks) = self.next_locks(&mut rest, holder).await? {
            locks.retain(|lock| lock.lock_version == holder);
            if locks.is_empty() {
                continue;
            }
            // A pessimistic lock may name a former primary key, whose rollback proves nothing.
            let uncommitted = if locks.iter().all(is_pessimistic) {
                Ending::Released
            } else {
                Ending::RolledBack
            };
            let primaries = BTreeSet::from_iter(locks.iter().map(|lock| lock.primary_lock.clone()));
            for primary in primaries {
                let committed = self.decide(&primary, holder).await?;
                ending = ending.max(Some(committed.map_or(uncommitted, Ending::Committed)));
            }
            if let Some(lock) = Attempts::new(self).resolve(locks, None).await?.first() {
                return Err(self.api.locked(lock));
            }
        }
        Ok(ending)
    }

    /// Rolls back a primary key, or else returns the timestamp at which it committed.
    async fn decide(&self, primary: &Bytes, holder: u64) -> TxnResult<Option<u64>> {
        let rollback = || BatchRollbackRequest {
            context: None,
            start_version: holder,
            keys: vec![primary.clone()],
        };
        let Some(refusal) = Attempts::new(self).send_to(primary, rollback).await?.error else {
            return Ok(None);
        };
        match self.commit_version(primary, holder).await? {
            0 => Err(self.api.error(&refusal)),
            version => Ok(Some(version)),
        }
    }

    /// Returns the timestamp at which a primary key has committed, or 0 if it has not.
    async fn commit_version(&self, primary: &Bytes, holder: u64) -> TxnResult<u64> {
        let check = || CheckTxnStatusRequest {
            primary_key: primary.clone(),
            lock_ts: holder,
            ..Default::default()
        };
        let status = Attempts::new(self).send_to(primary, check).await?;
        let error = (status.error.as_ref())
            .filter(|error| error.txn_not_found.is_none() && error.primary_mismatch.is_none());
        self.api.check(error)?;
        Ok(status.commit_version)
    }

    /// Returns the next locks of transactions that started by `max_version`, and advances `rest`
    /// past them. Returns `None` at the end of the range.
    async fn next_locks(
        &self,
        rest: &mut Option<KeyRange>,
        max_version: u64,
    ) -> TxnResult<Option<Vec<LockInfo>>> {
        let Some(mut range) = rest.take().filter(|range| !range.is_empty()) else {
            return Ok(None);
        };
        let (mut attempts, mut limit) = (Attempts::new(self), PAGE_LOCKS);
        loop {
            let route = attempts.locate(first_position(&range, false)).await?;
            let (part, later) = split_at_region(&range, &route, false)?;
            let request = ScanLockRequest {
                context: None,
                max_version,
                start_key: part.start.clone(),
                end_key: part.end.clone(),
                limit,
            };
            let page = match attempts.send(route, request).await {
                Ok(Some(page)) => page,
                Ok(None) => continue,
                Err(TxnError::TooLarge) if limit > 1 => {
                    limit /= 2;
                    continue;
                }
                Err(error) => return Err(error),
            };
            self.api.check(page.error.as_ref())?;
            if !page.locks.iter().all(|lock| part.contains(&lock.key)) {
                return Err(TxnError::Malformed(
                    "a lock lies outside the requested range".into(),
                ));
            }
            *rest = match page.locks.get(limit as usize - 1) {
                Some(last) => {
                    range.start = successor(&last.key);
                    Some(range)
                }
                None => later,
            };
            return Ok(Some(page.locks));
        }
    }
}
