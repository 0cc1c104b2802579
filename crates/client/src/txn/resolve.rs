//! Resolves the locks of other transactions that block a request.
//!
//! The primary key determines whether a transaction is committed, rolled back or alive. If the
//! primary lock has expired, its store rolls the transaction back. Async commit is the exception,
//! because such a transaction is committed if and only if all its keys were locked. When its
//! primary lock has expired, the client therefore checks the secondary keys.
//!
//! Locks are always resolved key by key, never for a whole transaction at once. The reason is that
//! a failed request can leave behind a pessimistic lock that names the wrong key as the primary.
//! The status of that key says nothing about the transaction's other locks.

use super::attempts::Attempts;
use super::{TxnClient, TxnError, TxnResult};
use crate::Timestamp;
use bytes::Bytes;
use std::collections::BTreeMap;
use strata_proto::kvrpcpb::{self, Action, LockInfo, Op};

/// The result of trying to resolve a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resolution {
    Removed,
    /// The lock's transaction is alive, but can only commit after the reader's timestamp.
    Ignorable,
    Alive,
}

/// A transaction's status, according to its primary key.
enum Status {
    /// The transaction committed at this timestamp. A timestamp of 0 means that it was rolled back.
    Ended(u64),
    Locked {
        primary: LockInfo,
        /// Whether the transaction can only commit after the reader's timestamp.
        pushed: bool,
    },
    /// The primary key has no record of the transaction.
    NotFound,
    /// The key that was checked is not the primary: the transaction's lock on it names a different
    /// primary key.
    NotPrimary(LockInfo),
}

pub(super) fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

impl Attempts<'_> {
    /// Resolves the locks of finished and expired transactions, and returns the remaining locks
    /// that still block the caller. `read_version` is the timestamp of a read, or `None` for a
    /// write.
    pub(super) async fn resolve(
        &mut self,
        locks: Vec<LockInfo>,
        read_version: Option<u64>,
    ) -> TxnResult<Vec<LockInfo>> {
        let mut groups: BTreeMap<_, Vec<LockInfo>> = BTreeMap::new();
        for lock in locks {
            let primary = lock.primary_lock.clone();
            let group = (lock.lock_version, primary, is_pessimistic(&lock));
            groups.entry(group).or_default().push(lock);
        }
        let resolver = Resolver {
            client: self.client,
            now: self.timestamp().await?,
            read_version,
        };
        let mut alive = Vec::new();
        for ((start_version, ..), locks) in groups {
            match resolver.resolve(&locks).await? {
                Resolution::Removed => {}
                Resolution::Ignorable => self.ignored_locks.push(start_version),
                Resolution::Alive => alive.extend(locks),
            }
        }
        Ok(alive)
    }

    /// Resolves locks, and backs off if any is still alive. The caller then retries its request.
    pub(super) async fn wait_for(
        &mut self,
        locks: Vec<LockInfo>,
        read_version: Option<u64>,
    ) -> TxnResult<()> {
        let api = self.client.api;
        let Some(first) = locks.first().map(|lock| api.locked(lock)) else {
            return Ok(());
        };
        self.or_fail(first)?;
        // Box the future, because it is large and few requests encounter locks.
        match Box::pin(self.resolve(locks, read_version)).await?.first() {
            Some(lock) => self.back_off_from(lock).await,
            None => Ok(()),
        }
    }
}

struct Resolver<'a> {
    client: &'a TxnClient,
    /// The timestamp against which TTLs are measured.
    now: u64,
    read_version: Option<u64>,
}

impl Resolver<'_> {
    fn is_expired(&self, lock: &LockInfo) -> bool {
        let millis = |version| Timestamp::from_version(version).physical as u64;
        millis(lock.lock_version).saturating_add(lock.lock_ttl) < millis(self.now)
    }

    /// Resolves one or more locks that have the same transaction, primary and kind.
    async fn resolve(&self, locks: &[LockInfo]) -> TxnResult<Resolution> {
        let lock = &locks[0];
        if is_pessimistic(lock) {
            return self.resolve_pessimistic(locks).await;
        }
        let mut status = self.status(lock, false).await?;
        if let Status::Locked { primary, .. } = &status
            && primary.use_async_commit
            && self.is_expired(primary)
        {
            if self.recover_async_commit(primary).await? {
                return Ok(Resolution::Removed);
            }
            status = self.status(lock, true).await?;
        }
        match status {
            Status::Ended(commit_version) => {
                let keys = sorted(locks.iter().map(|lock| &lock.key));
                self.finish(lock, &keys, commit_version).await?;
                Ok(Resolution::Removed)
            }
            Status::Locked { pushed: true, .. } => Ok(Resolution::Ignorable),
            // If the primary has no record, its prewrite may still be in flight.
            Status::Locked { .. } | Status::NotFound => Ok(Resolution::Alive),
            // The primary key holds a leftover pessimistic lock. The transaction's status cannot be
            // checked until that lock is released.
            Status::NotPrimary(other) if is_pessimistic(&other) => {
                if self.is_expired(lock) {
                    self.release(&[other]).await?;
                }
                Ok(Resolution::Alive)
            }
            Status::NotPrimary(_) => Err(TxnError::Malformed(format!(
                "the locks of transaction {} name different primary keys",
                lock.lock_version
            ))),
        }
    }

    /// Resolves pessimistic locks. They hold no data, so removing them is safe whatever the
    /// transaction's outcome. If the transaction later prewrites a key whose lock was removed, the
    /// prewrite checks for conflicts again.
    async fn resolve_pessimistic(&self, locks: &[LockInfo]) -> TxnResult<Resolution> {
        let alive = match self.status(&locks[0], false).await? {
            Status::Locked { primary, .. } => !self.is_expired(&primary),
            Status::NotFound => true,
            Status::Ended(_) | Status::NotPrimary(_) => false,
        };
        if alive {
            return Ok(Resolution::Alive);
        }
        self.release(locks).await?;
        Ok(Resolution::Removed)
    }

    async fn release(&self, locks: &[LockInfo]) -> TxnResult<()> {
        let keys = sorted(locks.iter().map(|lock| &lock.key));
        let newest = locks.iter().map(|lock| lock.lock_for_update_ts).max();
        let start_version = locks[0].lock_version;
        self.client
            .release_pessimistic(&keys, start_version, newest.unwrap_or_default())
            .await
    }

    async fn status(&self, lock: &LockInfo, force_sync_commit: bool) -> TxnResult<Status> {
        let request = || kvrpcpb::CheckTxnStatusRequest {
            context: None,
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: self.read_version.unwrap_or_default(),
            current_ts: self.now,
            rollback_if_not_exist: self.is_expired(lock),
            force_sync_commit,
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            strata_settles: false,
        };
        let mut attempts = Attempts::new(self.client);
        let response = attempts.send_to(&lock.primary_lock, request).await?;
        let pushed = self.read_version.is_some() && response.action() == Action::MinCommitTsPushed;
        if let Some(error) = response.error {
            let mismatch = error.primary_mismatch.as_ref();
            return match mismatch.and_then(|mismatch| mismatch.lock_info.clone()) {
                Some(other) => Ok(Status::NotPrimary(other)),
                None if error.txn_not_found.is_some() => Ok(Status::NotFound),
                None => Err(self.client.api.error(&error)),
            };
        }
        match response.lock_info {
            Some(primary) => Ok(Status::Locked { primary, pushed }),
            None if response.lock_ttl == 0 => Ok(Status::Ended(response.commit_version)),
            None => Err(TxnError::Malformed(
                "a live transaction's status has no lock".into(),
            )),
        }
    }

    /// Decides the outcome of an expired async commit and resolves all its locks. Returns false if
    /// the commit fell back to two phases, in which case the primary key decides.
    async fn recover_async_commit(&self, primary: &LockInfo) -> TxnResult<bool> {
        let secondaries = sorted(&primary.secondaries);
        let request = |keys: &[Bytes]| kvrpcpb::CheckSecondaryLocksRequest {
            context: None,
            keys: keys.to_vec(),
            start_version: primary.lock_version,
        };
        let mut min_commit_version = primary.min_commit_ts;
        let mut fell_back = false;
        let mut decided = None;
        for (keys, response) in self.client.send_all(&secondaries, request).await? {
            self.client.api.check(response.error.as_ref())?;
            if response.locks.len() < keys {
                // A secondary is not locked, so the transaction has ended. If one response reports
                // a commit and another has no record of the transaction, treat the transaction as
                // committed. GC may have deleted that key's commit record after this client read
                // the primary.
                let known = decided.unwrap_or(0);
                if known != 0 && ![0, known].contains(&response.commit_ts) {
                    return Err(TxnError::Malformed(format!(
                        "the keys of transaction {} have different commit timestamps",
                        primary.lock_version
                    )));
                }
                decided = Some(response.commit_ts.max(known));
            }
            for lock in &response.locks {
                fell_back |= !lock.use_async_commit;
                min_commit_version = min_commit_version.max(lock.min_commit_ts);
            }
        }
        if decided.is_none() && fell_back {
            return Ok(false);
        }
        let keys = sorted(secondaries.iter().chain([&primary.key]));
        let commit_version = decided.unwrap_or(min_commit_version);
        self.finish(primary, &keys, commit_version).await?;
        Ok(true)
    }

    /// Commits the transaction that owns `lock`, on `keys` only. If `commit_version` is 0, rolls
    /// back those keys instead.
    async fn finish(&self, lock: &LockInfo, keys: &[Bytes], commit_version: u64) -> TxnResult<()> {
        let request = |keys: &[Bytes]| kvrpcpb::ResolveLockRequest {
            start_version: lock.lock_version,
            commit_version,
            keys: keys.to_vec(),
            ..Default::default()
        };
        for (_, response) in self.client.send_all(keys, request).await? {
            self.client.api.check(response.error.as_ref())?;
        }
        Ok(())
    }
}

fn sorted<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = keys.into_iter().cloned().collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}
