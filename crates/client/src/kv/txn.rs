//! Transactions with generic keys and application errors.

use super::pairs::{Pairs, pairs};
use super::{copy, copy_all};
use crate::txn::{Add, Retries, TxnResult};
use crate::{Options, Result, Scan, Timestamp, Transaction, TxnClient, TxnError, TxnOptions};
use bytes::Bytes;
use parking_lot::Mutex;
use std::time::Duration;

/// Runs transactions. Clones share connections, the region cache and one stream of timestamps.
#[derive(Clone)]
pub struct TxnKv(TxnClient);

impl From<TxnClient> for TxnKv {
    fn from(client: TxnClient) -> Self {
        Self(client)
    }
}

impl TxnKv {
    /// Connects to a cluster through one or more of its nodes, for API v1 and with default options.
    ///
    /// # Errors
    /// Same as [`TxnClient::connect`].
    pub async fn connect(endpoints: &[impl AsRef<str>]) -> Result<Self> {
        TxnClient::connect(endpoints, Options::default())
            .await
            .map(Self)
    }

    /// Returns the wrapped client, for the less common calls.
    pub fn client(&self) -> &TxnClient {
        &self.0
    }

    /// Begins an optimistic transaction, which the caller must commit and, after a conflict, repeat.
    ///
    /// # Errors
    /// Same as [`TxnClient::begin`].
    pub async fn begin(&self) -> TxnResult<Txn> {
        self.0.begin().await.map(Txn::from)
    }

    /// Runs `body` in an optimistic transaction and commits it; see [`Self::run_with`].
    ///
    /// # Errors
    /// Same as [`Self::run_with`].
    pub async fn run<T, E: From<TxnError>>(
        &self,
        body: impl AsyncFnMut(&mut Txn) -> Result<T, E>,
    ) -> Result<T, E> {
        self.run_with(TxnOptions::default(), body).await
    }

    /// Runs `body` in a transaction. Commits if it returns `Ok`, and otherwise rolls back.
    ///
    /// `body` runs again in a new transaction if the commit [conflicts](TxnError::is_conflict), or
    /// if `body` returns any error and the last of its calls that failed had a conflict. At most
    /// one of the [`TxnOptions::attempts`] commits.
    ///
    /// # Errors
    /// The error of the last attempt. Only after [`TxnError::Unknown`] may it have committed.
    pub async fn run_with<T, E: From<TxnError>>(
        &self,
        options: TxnOptions,
        mut body: impl AsyncFnMut(&mut Txn) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut retries = Retries::new(&self.0, options);
        loop {
            let mut txn = Txn::from(retries.begin().await?);
            match body(&mut txn).await {
                Ok(value) => match txn.commit().await {
                    Ok(_) => return Ok(value),
                    Err(error) => retries.back_off(error).await?,
                },
                Err(error) => {
                    txn.inner.rollback().await;
                    let Some(cause) = txn.failure.0.into_inner() else {
                        return Err(error);
                    };
                    retries.back_off(cause).await.map_err(|_| error)?;
                }
            }
        }
    }

    /// Waits for commits and rollbacks that continue in the background. Call it before the process
    /// exits; see [`TxnClient::flush`].
    pub async fn flush(&self) {
        self.0.flush().await;
    }
}

/// The last error of a transaction's calls. An application's error type is opaque, so only this
/// record shows whether a conflict caused it.
#[derive(Default)]
struct LastFailure(Mutex<Option<TxnError>>);

impl LastFailure {
    fn record<T>(&self, result: TxnResult<T>) -> TxnResult<T> {
        result.inspect_err(|error| *self.0.lock() = Some(error.clone()))
    }
}

/// A [`Transaction`], which reads one snapshot and its own writes. Dropping it rolls it back.
pub struct Txn {
    inner: Transaction,
    failure: LastFailure,
}

impl From<Transaction> for Txn {
    fn from(inner: Transaction) -> Self {
        Self {
            inner,
            failure: LastFailure::default(),
        }
    }
}

impl Txn {
    /// Returns the timestamp of the snapshot that this transaction reads.
    pub fn start_timestamp(&self) -> Timestamp {
        self.inner.start_timestamp()
    }

    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// Same as [`Transaction::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> TxnResult<Option<Bytes>> {
        self.failure.record(self.inner.get(key.as_ref()).await)
    }

    /// Returns the pairs for `keys`, in key order. Keys that do not exist are omitted.
    ///
    /// # Errors
    /// Same as [`Transaction::batch_get`].
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let keys = copy_all(keys);
        self.failure.record(self.inner.batch_get(&keys).await)
    }

    /// Streams the pairs of a range, including this transaction's own writes.
    pub fn scan(&self, scan: Scan) -> Pairs<'_, TxnError> {
        pairs(scan, move |page| async move {
            self.failure.record(self.inner.scan(page).await)
        })
    }

    /// Reads a key, and makes sure that no other transaction writes it before this one commits.
    /// A pessimistic transaction must use this call for a value that it will change.
    ///
    /// # Errors
    /// Same as [`Transaction::get_for_update`].
    pub async fn get_for_update(&mut self, key: impl AsRef<[u8]>) -> TxnResult<Option<Bytes>> {
        self.failure
            .record(self.inner.get_for_update(key.as_ref()).await)
    }

    /// Like [`Self::get_for_update`], but for several keys and without reading them.
    ///
    /// # Errors
    /// Same as [`Transaction::lock_keys`].
    pub async fn lock_keys(
        &mut self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> TxnResult<()> {
        let keys = copy_all(keys);
        self.failure.record(self.inner.lock_keys(&keys).await)
    }

    /// Sets a key's value.
    ///
    /// # Errors
    /// Same as [`Transaction::put`].
    pub async fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> TxnResult<()> {
        self.failure
            .record(self.inner.put(key.as_ref(), copy(value)).await)
    }

    /// Sets a key's value, which expires after `ttl`.
    ///
    /// # Errors
    /// Same as [`Transaction::put_with_ttl`].
    pub async fn put_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> TxnResult<()> {
        self.failure.record(
            self.inner
                .put_with_ttl(key.as_ref(), copy(value), ttl)
                .await,
        )
    }

    /// Gives a key a new TTL, and keeps its value. Returns false if the key does not exist.
    ///
    /// # Errors
    /// Same as [`Transaction::touch`].
    pub async fn touch(&mut self, key: impl AsRef<[u8]>, ttl: Duration) -> TxnResult<bool> {
        self.failure
            .record(self.inner.touch(key.as_ref(), ttl).await)
    }

    /// Adds to a counter, and returns the sum.
    ///
    /// # Errors
    /// Same as [`Transaction::add`].
    pub async fn add(&mut self, key: impl AsRef<[u8]>, add: Add) -> TxnResult<i64> {
        self.failure.record(self.inner.add(key.as_ref(), add).await)
    }

    /// Writes a key that must not exist yet.
    ///
    /// # Errors
    /// Same as [`Transaction::insert`].
    pub async fn insert(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> TxnResult<()> {
        self.failure
            .record(self.inner.insert(key.as_ref(), copy(value)).await)
    }

    /// Deletes a key, if it exists.
    ///
    /// # Errors
    /// Same as [`Transaction::delete`].
    pub async fn delete(&mut self, key: impl AsRef<[u8]>) -> TxnResult<()> {
        self.failure.record(self.inner.delete(key.as_ref()).await)
    }

    /// Atomically makes all writes durable and visible, and returns the commit timestamp.
    ///
    /// # Errors
    /// Same as [`Transaction::commit`].
    pub async fn commit(self) -> TxnResult<Timestamp> {
        self.inner.commit().await
    }

    /// Discards all writes and releases the locks.
    pub async fn rollback(self) {
        self.inner.rollback().await;
    }
}
