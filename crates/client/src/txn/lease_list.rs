//! Lists applications' locks, and deletes the keys of expired ones. The HTTP API uses both.
//!
//! Only its value shows that a key is a lock, and an application's data can have the same form. A key is
//! therefore deleted only with evidence: the caller has itself acquired or renewed that token, or the record
//! proves that it is a lock.

use std::time::Duration;

use bytes::Bytes;

use super::lease::{Lease, is_place};
use super::retries::Locking;
use super::{LockHolder, Snapshot, Transaction, TxnClient, TxnResult};
use crate::Scan;

/// Maximum size of the keys and values that a list reads, including those that are not locks.
const READ_BYTES_MAX: usize = 4 << 20;
/// How long after its expiry a lock counts as abandoned, so that a request which lists locks may
/// delete its key. Until then, the deletion is left to the node that served the lock's last
/// renewal, because the user who lists the locks may lack the right to write.
const ABANDONED_MS: i64 = 5000;

/// The locks under a prefix at one timestamp.
#[derive(Debug, Default)]
pub struct LockList {
    /// The live locks, by key.
    pub holders: Vec<(Bytes, LockHolder)>,
    /// The time until the first of the live locks expires.
    pub expires_in: Option<Duration>,
    /// The keys and tokens of expired records that are certainly locks.
    pub abandoned: Vec<(Bytes, u64)>,
    /// Whether the list of locks is incomplete, because the prefix has more data than one call
    /// reads.
    pub is_cut: bool,
}

/// Lists the locks whose keys start with `prefix`, and ignores other values.
///
/// # Errors
/// Same as [`Snapshot::scan`].
pub async fn list_locks(snapshot: &Snapshot, prefix: &[u8]) -> TxnResult<LockList> {
    let (now, mut list, mut bytes) = (snapshot.timestamp(), LockList::default(), 0);
    let mut pages = snapshot.pages(Scan::prefix(prefix))?;
    while let Some(page) = pages.next().await? {
        for (key, value) in page {
            bytes += key.len() + value.len();
            let Some(lease) = Lease::decode(&value) else {
                continue;
            };
            if lease.is_live(now) && !is_place(&key) {
                let left = lease.expires_in(now);
                list.expires_in = Some(list.expires_in.map_or(left, |first| first.min(left)));
                list.holders.push((key, lease.holder(now)));
            } else if lease.expires_ms < now.physical - ABANDONED_MS
                && !lease.is_restored()
                && (lease.is_proven(&key) || is_place(&key))
            {
                list.abandoned.push((key, lease.token));
            }
        }
        list.is_cut = bytes > READ_BYTES_MAX;
        if list.is_cut {
            break;
        }
    }
    Ok(list)
}

/// Deletes the key of a lock if it still has this token, and has expired. If it is too early for that,
/// returns when to try again.
///
/// # Errors
/// Same as [`Transaction::commit`].
pub async fn delete_expired_lock(
    client: &TxnClient,
    key: &[u8],
    token: u64,
) -> TxnResult<Option<Duration>> {
    let delete = |mut txn: Transaction| async move {
        let now = txn.start_timestamp();
        let stored = txn.get(key).await?.and_then(|value| Lease::decode(&value));
        let Some(lease) = stored.filter(|it| it.token == token && !it.is_restored()) else {
            return Ok(None);
        };
        if lease.is_live(now) {
            return Ok(Some(lease.expires_in(now)));
        }
        // If a lock's key is deleted, its next holder gets the current timestamp as its token.
        // After a restore from a cluster whose clock was ahead, that can be lower than the
        // stored token. Tokens must rise, so the key stays in that case.
        if token < now.version() {
            txn.delete(key).await?;
            txn.commit().await?;
        }
        Ok(None)
    };
    client.retry_conflicts(Locking::Never, delete).await
}
