//! Acquires, renews and releases an application's lock. `lease` has its record and the rules of its tokens.

use super::lease::{
    Claim, GRACE, Lease, OWNER_BYTES_MAX, TTL_MAX, is_place, is_valid_owner, owner_with_value,
};
use super::retries::Locking;
use super::{LockError, LockHolder, Transaction, TxnClient, TxnError, TxnResult};
use std::time::Duration;
use strata_proto::kvrpcpb::{DiskFullOpt, StrataMark};

const TTL_MIN: Duration = Duration::from_secs(3);

/// One call that acquires, renews or releases a lock.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    pub(super) claim: Claim<'a>,
    /// How long the lock is to last from now, or `None` to release it.
    pub(super) ttl: Option<Duration>,
    /// The value that the holder publishes with the lock, or `None` to keep the current one.
    pub(super) value: Option<&'a str>,
}

impl Change<'_> {
    pub(super) fn validate(self) -> TxnResult<()> {
        if let Claim::Owner(owner) = self.claim {
            if !is_valid_owner(owner) {
                return Err(TxnError::InvalidArgument(format!(
                    "owner must have 1 to {OWNER_BYTES_MAX} bytes, and no control character"
                )));
            }
            if let Some(value) = self.value {
                owner_with_value(self.key, owner, value)?;
            }
        }
        if (self.ttl).is_some_and(|ttl| !(TTL_MIN..=TTL_MAX).contains(&ttl)) {
            let message = format!("ttl must be from {TTL_MIN:?} to {TTL_MAX:?}");
            return Err(TxnError::InvalidArgument(message));
        }
        Ok(())
    }
}

impl TxnClient {
    /// Acquires the lock at `key` for `ttl`, from 3 to 3,600 s, and returns its token. Pass the token
    /// in [`Check::Lock`](super::Check::Lock) to fence writes.
    ///
    /// `owner` must be unique to the process. If it already holds the lock, the call renews it and
    /// returns the same token, so it can be repeated after an unknown outcome.
    ///
    /// # Errors
    /// [`LockError::Held`], [`LockError::NotALock`] or [`LockError::Txn`]. To wait for a held lock, use
    /// [`Self::acquire_lock_with`].
    pub async fn acquire_lock(
        &self,
        key: &[u8],
        owner: &str,
        ttl: Duration,
    ) -> Result<u64, LockError> {
        let change = Change {
            key,
            claim: Claim::Owner(owner),
            ttl: Some(ttl),
            value: None,
        };
        self.change_lease(change).await
    }

    /// Keeps a lock for at least `ttl` from now.
    ///
    /// # Errors
    /// [`LockError::Lost`], [`LockError::NotALock`] or [`LockError::Txn`].
    pub async fn renew_lock(&self, key: &[u8], token: u64, ttl: Duration) -> Result<(), LockError> {
        self.renew_lock_with(key, token, ttl, None).await
    }

    /// Like [`Self::renew_lock`], and replaces the holder's value if `value` is given.
    ///
    /// # Errors
    /// Same as [`Self::renew_lock`].
    pub async fn renew_lock_with(
        &self,
        key: &[u8],
        token: u64,
        ttl: Duration,
        value: Option<&str>,
    ) -> Result<(), LockError> {
        let change = Change {
            key,
            claim: Claim::Token(token),
            ttl: Some(ttl),
            value,
        };
        self.change_lease(change).await.map(drop)
    }

    /// Releases a lock, and deletes its key.
    ///
    /// # Errors
    /// Same as [`Self::renew_lock`].
    pub async fn release_lock(&self, key: &[u8], token: u64) -> Result<(), LockError> {
        let change = Change {
            key,
            claim: Claim::Token(token),
            ttl: None,
            value: None,
        };
        // If a full disk refused the release, the lock would stay held long after there is space again.
        // Acquisitions are refused meanwhile, so releases use little of the disk's reserve.
        let mut client = self.clone();
        client.disk_full = DiskFullOpt::AllowedOnAlmostFull;
        client.change_lease(change).await.map(drop)
    }

    /// Returns who holds the lock at `key`, if anyone does.
    ///
    /// # Errors
    /// [`LockError::NotALock`] or [`LockError::Txn`].
    pub async fn lock_holder(&self, key: &[u8]) -> Result<Option<LockHolder>, LockError> {
        let now = self.timestamp().await?;
        let lease = Lease::read(&self.snapshot(now), key).await??;
        // A waiter's record has the same form as a lock's.
        let lease = lease.filter(|lease| lease.is_live(now) && !is_place(key));
        Ok(lease.map(|lease| lease.holder(now)))
    }

    /// Extends the caller's lease, or without a `ttl` deletes it. Returns its token.
    pub(super) async fn change_lease(&self, change: Change<'_>) -> Result<u64, LockError> {
        change.validate()?;
        let is_holder = match change.claim {
            Claim::Token(_) => true,
            Claim::Owner(_) => {
                let now = self.timestamp().await?;
                let stored = Lease::read(&self.snapshot(now), change.key).await??;
                change.claim.lease(stored, now)?.is_live(now)
            }
        };
        // Each fenced write of the holder briefly locks this key, to check its token. If the holder writes
        // constantly, an optimistic renewal could conflict every time, until the lease has expired. It
        // therefore uses pessimistic transactions, which wait for their turn. Before a release, those
        // writes have usually ended, and an optimistic transaction saves a log entry.
        let locking = match (is_holder, change.ttl) {
            (false, _) => Locking::Never,
            (true, None) => Locking::AfterConflict,
            (true, Some(_)) => Locking::Always,
        };
        self.retry_conflicts(locking, |txn| try_change(txn, change))
            .await?
    }
}

pub(super) async fn try_change(
    mut txn: Transaction,
    change: Change<'_>,
) -> TxnResult<Result<u64, LockError>> {
    let key = change.key;
    let stored = txn.read_for_update(key).await?;
    // A pessimistic transaction may have waited for the key, and then reads what was written after
    // it began. Its start timestamp is then too old to serve as the current time: as a new token,
    // it could be lower than an earlier holder's, and a lease that has expired since would look
    // live. Such a transaction therefore fetches a new timestamp.
    let now = match txn.locks {
        Some(_) => txn.snapshot.client.timestamp().await?,
        None => txn.start_timestamp(),
    };
    let mut lease = match Lease::of(stored).and_then(|stored| change.claim.lease(stored, now)) {
        Ok(lease) => lease,
        Err(refused) => {
            // The rollback only frees the key sooner. If it fails, the transaction's lock on the key
            // expires by itself, so the caller should still get the reason for the refusal.
            let _ = txn.rollback().await;
            return Ok(Err(refused));
        }
    };
    let mut mark = match lease.is_live(now) {
        true => StrataMark::Renewal,
        false => StrataMark::Lock,
    };
    if let Some(value) = change.value {
        let owner = owner_with_value(key, lease.parts().0, value)?;
        if owner != lease.owner {
            (lease.owner, mark) = (owner, StrataMark::Lock);
        }
    }
    match change.ttl {
        Some(ttl) => {
            let expires_ms = now.physical + (ttl + GRACE).as_millis() as i64;
            lease.expires_ms = lease.expires_ms.max(expires_ms);
            txn.put_stored(key, lease.stored(mark)).await?;
        }
        // A release normally deletes the key. But after a restore, this token may be ahead of the cluster's
        // timestamps, and the next holder would get a lower one. The key then stays, as an expired lease.
        None if lease.token >= now.version() => {
            lease.expires_ms = 0;
            txn.put_stored(key, lease.stored(mark)).await?;
        }
        None => txn.delete(key).await?,
    }
    txn.commit().await?;
    Ok(Ok(lease.token))
}
