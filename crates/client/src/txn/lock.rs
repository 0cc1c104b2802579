//! Looks up the lock on a key, with a call that does not require the administrator role.

use super::attempts::Attempts;
use super::{TxnClient, TxnResult};
use crate::Timestamp;
use crate::ranges::successor;
use bytes::Bytes;
use std::time::Duration;
use strata_proto::kvrpcpb::ScanLockRequest;

/// A transaction's lock on a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lock {
    /// Start timestamp of the transaction.
    pub holder: u64,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// Time until the lock expires. Heartbeats extend only the lock on the primary key.
    pub ttl_left: Duration,
}

impl TxnClient {
    /// Returns the lock on a key, without resolving it or waiting for it. With access control, the
    /// lock is returned only if the user has write permission for every key that the lock refers
    /// to, such as its primary key.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`](super::Snapshot::get).
    pub async fn lock_on(&self, key: &[u8]) -> TxnResult<Option<Lock>> {
        let key = self.api.key(key)?;
        let mut attempts = Attempts::new(self);
        let now = attempts.timestamp().await?;
        let request = || ScanLockRequest {
            context: None,
            max_version: now,
            start_key: key.clone(),
            end_key: successor(&key),
            limit: 1,
        };
        let response = attempts.send_to(&key, request).await?;
        self.api.check(response.error.as_ref())?;
        let millis = |version| Timestamp::from_version(version).physical as u64;
        Ok(response.locks.first().map(|lock| {
            let expiry = millis(lock.lock_version).saturating_add(lock.lock_ttl);
            Lock {
                holder: lock.lock_version,
                primary: self.api.user_key(&lock.primary_lock),
                ttl_left: Duration::from_millis(expiry.saturating_sub(millis(now))),
            }
        }))
    }
}
