//! Writes that commit only if their checks hold.
//!
//! An attempt reads the checked keys at its start timestamp, and locks them in its commit. A write
//! to one of them in between is therefore a conflict, after which the checks run again.

use super::lease::Lease;
use super::{Item, Retries, Transaction, TxnClient, TxnError, TxnOptions, TxnResult};
use crate::Timestamp;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use strata_planted_faults::planted;

/// How long conflicts are retried.
const CONFLICT_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum total size of the values that failed checks report.
const FOUND_BYTES_MAX: usize = 64 << 10;

/// For each check that has failed on an existing key, by index: when that key was committed, and its
/// value if that fits.
type Found = BTreeMap<usize, (Timestamp, Option<Bytes>)>;

/// A condition of [`TxnClient::write_if`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// The key has not changed.
    Version {
        /// The key.
        key: Bytes,
        /// The expected [`Item::committed`], or `None` if the key must be absent.
        committed: Option<Timestamp>,
    },
    /// The token is unexpired when the transaction begins, and still current when it commits.
    Lock {
        /// The lock's key.
        key: Bytes,
        /// The result of [`TxnClient::acquire_lock`].
        token: u64,
    },
}

impl Check {
    fn key(&self) -> Bytes {
        let (Self::Version { key, .. } | Self::Lock { key, .. }) = self;
        key.clone()
    }

    fn holds(&self, item: Option<&Item>, now: Timestamp) -> bool {
        match self {
            Self::Version { committed, .. } => {
                item.map(|item| item.committed) == *committed
                    || (planted!(VersionNotCompared) && item.is_some() && committed.is_some())
            }
            Self::Lock { token, .. } => item
                .and_then(|item| Lease::decode(&item.value))
                .is_some_and(|lease| {
                    (lease.token == *token || planted!(TokenNotCompared)) && lease.is_live(now)
                }),
        }
    }
}

/// The outcome of [`TxnClient::write_if`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conditional {
    /// The writes were committed at this timestamp.
    Committed(Timestamp),
    /// Nothing was written. These are the indexes of all failed checks.
    Failed(Vec<usize>),
}

impl TxnClient {
    /// Atomically applies `writes` if all `checks` hold. A value of `None` deletes its key. Calls are
    /// strictly serializable over the keys that they name. A check conflicts like a write, and needs
    /// the same grant.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] without a write, for an empty key, and for two writes of one key.
    /// Otherwise the same as [`Transaction::commit`], but conflicts are retried for up to 10 s.
    pub async fn write_if(
        &self,
        checks: &[Check],
        writes: &[(Bytes, Option<Bytes>)],
    ) -> TxnResult<Conditional> {
        Ok(write_or_report(self, checks, writes).await?.0)
    }

    /// Passes new transactions to `attempt` until one ends without a conflict, or time runs out.
    pub(super) async fn retry_conflicts<T, F: Future<Output = TxnResult<T>>>(
        &self,
        pessimistic: bool,
        attempt: impl Fn(Transaction) -> F,
    ) -> TxnResult<T> {
        let deadline = self.backend().now() + CONFLICT_TIME_MAX;
        let lock_timeout = self.lock_timeout.unwrap_or(Duration::MAX);
        let client = self
            .clone()
            .with_lock_timeout(lock_timeout.min(CONFLICT_TIME_MAX));
        let options = TxnOptions {
            pessimistic,
            strict_commit_order: true,
            attempts: u32::MAX,
            ..TxnOptions::default()
        };
        let mut retries = Retries::new(&client, options);
        loop {
            let txn = retries.begin().await?;
            match attempt(txn).await {
                Err(error) if self.backend().now() < deadline => retries.back_off(error).await?,
                result => return result,
            }
        }
    }
}

/// Like [`TxnClient::write_if`], and also returns what the failed checks have found.
///
/// # Errors
/// Same as [`TxnClient::write_if`].
pub async fn write_or_report(
    client: &TxnClient,
    checks: &[Check],
    writes: &[(Bytes, Option<Bytes>)],
) -> TxnResult<(Conditional, Found)> {
    if writes.is_empty() {
        return Err(TxnError::InvalidArgument(
            "a transaction needs a put or a delete".into(),
        ));
    }
    let mut written = BTreeSet::new();
    for (key, _) in writes {
        if !written.insert(client.api.key(key)?) {
            let message = format!("key \"{}\" is written twice", key.escape_ascii());
            return Err(TxnError::InvalidArgument(message));
        }
    }
    client
        .retry_conflicts(false, |txn| try_write(txn, checks, writes))
        .await
}

async fn try_write(
    mut txn: Transaction,
    checks: &[Check],
    writes: &[(Bytes, Option<Bytes>)],
) -> TxnResult<(Conditional, Found)> {
    let now = txn.start_timestamp();
    let keys = Vec::from_iter(checks.iter().map(Check::key));
    let mut holds = Vec::from_iter(checks.iter().map(|check| check.holds(None, now)));
    let (mut found, mut bytes_left) = (Found::new(), FOUND_BYTES_MAX);
    let judge = |index: usize, item: Item| {
        holds[index] = checks[index].holds(Some(&item), now);
        if !holds[index] {
            // Without a copy, a small value could keep a whole response in memory.
            let value =
                (item.value.len() <= bytes_left).then(|| Bytes::copy_from_slice(&item.value));
            bytes_left -= value.as_ref().map_or(0, Bytes::len);
            found.insert(index, (item.committed, value));
        }
        Ok(())
    };
    txn.snapshot.visit_items(&keys, judge).await?;
    let failed = Vec::from_iter((0..checks.len()).filter(|&index| !holds[index]));
    if !failed.is_empty() {
        return Ok((Conditional::Failed(failed), found));
    }
    if !planted!(CheckWithoutLock) {
        txn.lock_keys(&keys).await?;
    }
    for (key, value) in writes {
        match value {
            Some(value) => txn.put(key, value.clone()).await?,
            None => txn.delete(key).await?,
        }
    }
    Ok((Conditional::Committed(txn.commit().await?), found))
}
