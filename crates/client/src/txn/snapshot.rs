//! Point reads at a timestamp. A read that encounters a lock resolves it and retries.

use super::attempts::{Attempts, concurrently};
use super::{TxnClient, TxnResult};
use crate::Timestamp;
use bytes::Bytes;
use std::collections::BTreeMap;
use strata_proto::kvrpcpb;

/// A read-only view of the data at one timestamp. It includes exactly the transactions that
/// committed at or before that timestamp.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) client: TxnClient,
    pub(super) version: u64,
}

impl Snapshot {
    pub(super) fn new(client: TxnClient, version: u64) -> Self {
        Self { client, version }
    }

    /// Returns the timestamp of this snapshot.
    pub fn timestamp(&self) -> Timestamp {
        Timestamp::from_version(self.version)
    }

    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`super::TxnError::Locked`] if a commit in progress does not finish in time,
    /// [`super::TxnError::Refused`] if the timestamp cannot be read, and
    /// [`super::TxnError::Unavailable`] if no response arrives in time.
    pub async fn get(&self, key: &[u8]) -> TxnResult<Option<Bytes>> {
        self.read(&self.client.api.key(key)?).await
    }

    /// Returns the pairs for `keys`, in key order. Keys that do not exist are omitted.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub async fn batch_get(&self, keys: &[impl AsRef<[u8]>]) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let found = self.read_all(&self.client.api.keys(keys)?).await?;
        Ok(self.user_pairs(found))
    }

    pub(super) fn user_pairs(
        &self,
        pairs: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Vec<(Bytes, Bytes)> {
        let user_pair = |(key, value)| (self.client.api.user_key(&key), value);
        pairs.into_iter().map(user_pair).collect()
    }

    pub(super) async fn read(&self, key: &Bytes) -> TxnResult<Option<Bytes>> {
        let request = || kvrpcpb::GetRequest {
            key: key.clone(),
            version: self.version,
            ..Default::default()
        };
        let mut attempts = Attempts::new(&self.client);
        loop {
            let response = attempts.send_to(key, request).await?;
            if response.error.is_none() {
                return Ok((!response.not_found).then_some(response.value));
            }
            let locks = self.client.api.locks(response.error)?;
            attempts.wait_for(locks, Some(self.version)).await?;
        }
    }

    /// Reads the values of `keys`, which must be sorted.
    pub(super) async fn read_all(&self, keys: &[Bytes]) -> TxnResult<BTreeMap<Bytes, Bytes>> {
        let mut tasks = Vec::new();
        for batch in self.client.batches(keys).await? {
            tasks.push(self.read_batch(batch));
        }
        let mut found = BTreeMap::new();
        for pairs in concurrently(tasks, Result::is_err).await {
            found.extend(pairs?);
        }
        Ok(found)
    }

    async fn read_batch(&self, mut rest: &[Bytes]) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let request = |keys: &[Bytes]| kvrpcpb::BatchGetRequest {
            keys: keys.to_vec(),
            version: self.version,
            ..Default::default()
        };
        let mut found = Vec::new();
        let mut attempts = Attempts::new(&self.client);
        while !rest.is_empty() {
            let (sent, mut response) = attempts.send_first(rest, request).await?;
            let mut errors = Vec::from_iter(response.error);
            errors.extend(take_errors(&mut response.pairs));
            if errors.is_empty() {
                let pairs = response.pairs.into_iter();
                found.extend(pairs.map(|pair| (pair.key, pair.value)));
                rest = &rest[sent.len()..];
                attempts.restart();
            } else {
                let locks = self.client.api.locks(errors)?;
                attempts.wait_for(locks, Some(self.version)).await?;
            }
        }
        Ok(found)
    }
}

/// Removes and returns the errors attached to `pairs`.
pub(super) fn take_errors(pairs: &mut [kvrpcpb::KvPair]) -> Vec<kvrpcpb::KeyError> {
    let errors = pairs.iter_mut().filter_map(|pair| pair.error.take());
    errors.map(|error| *error).collect()
}
