//! Point reads at a timestamp. A read that encounters a lock resolves it and retries.

use super::attempts::{Attempts, concurrently};
use super::{ApiVersion, TxnClient, TxnError, TxnResult};
use crate::Timestamp;
use bytes::Bytes;
use std::collections::BTreeMap;
use strata_proto::kvrpcpb::{self, StrataMark};

/// Maximum size of a response that has several items.
const ITEMS_BYTES_MAX: u32 = 1 << 20;

/// A key with its value, and the time of the put that wrote it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The commit timestamp of the put.
    pub committed: Timestamp,
    /// When the key expires, in milliseconds since 1970, or 0 if it never does. [`Snapshot::ttl`]
    /// returns the time that is left.
    pub expires_at_ms: u64,
    /// Whether the key is a [lock](TxnClient::acquire_lock), which lasts until it is deleted.
    pub is_lock: bool,
}

/// A value, with its expiry time as in [`Item`].
#[derive(Clone)]
pub(super) struct Stored {
    pub(super) value: Bytes,
    pub(super) expires_at_ms: u64,
    /// Reads tell only locks from data.
    pub(super) mark: StrataMark,
}

impl Stored {
    pub(super) fn new(value: Bytes, expires_at_ms: u64, is_lock: bool) -> Self {
        let mark = match is_lock {
            true => StrataMark::Lock,
            false => StrataMark::Data,
        };
        Self {
            value,
            expires_at_ms,
            mark,
        }
    }
}

impl Item {
    pub(super) fn new(api: ApiVersion, pair: kvrpcpb::KvPair) -> TxnResult<Self> {
        if pair.commit_ts == 0 {
            return Err(TxnError::Malformed(
                "an item has no commit timestamp".into(),
            ));
        }
        Ok(Self {
            key: api.user_key(&pair.key),
            value: pair.value,
            committed: Timestamp::from_version(pair.commit_ts),
            expires_at_ms: pair.strata_expires_at_ms,
            is_lock: pair.strata_is_lock,
        })
    }
}

/// A read-only view of the data at one timestamp. It includes exactly the transactions that
/// committed at or before that timestamp.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) client: TxnClient,
    pub(super) version: u64,
}

impl TxnClient {
    /// Returns a read-only view of the data at a timestamp. Reads are refused if garbage collection
    /// has passed the timestamp, or if the timestamp is more than a second in the future.
    ///
    /// Pass a timestamp from [`Self::timestamp`] or an earlier timestamp, rather than one from the
    /// local clock. A read ahead of the cluster's time forces later commits to use future
    /// timestamps. Other readers then do not see those commits until the cluster's time catches up.
    pub fn snapshot(&self, timestamp: Timestamp) -> Snapshot {
        Snapshot::new(self.clone(), timestamp.version())
    }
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
        let stored = self.read(&self.client.api.key(key)?).await?;
        Ok(stored.map(|stored| stored.value))
    }

    /// Returns the seconds that an item of this snapshot has left, rounded up, or 0 if it never expires.
    pub fn ttl(&self, item: &Item) -> u64 {
        let now_ms = self.timestamp().physical as u64;
        item.expires_at_ms.saturating_sub(now_ms).div_ceil(1000)
    }

    /// Returns the pairs for `keys`, in key order. Keys that do not exist are omitted.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub async fn batch_get(&self, keys: &[impl AsRef<[u8]>]) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let found = self.read_all(&self.client.api.keys(keys)?).await?;
        Ok(self.user_pairs(found))
    }

    /// Returns the item of each of `keys`, in the same order, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Same as [`Self::get`], plus [`TxnError::TooLarge`] as soon as the keys and values of the result
    /// exceed `bytes_max`.
    pub async fn items(&self, keys: &[Bytes], bytes_max: usize) -> TxnResult<Vec<Option<Item>>> {
        let mut items = vec![None; keys.len()];
        let mut left = bytes_max;
        self.visit_items(keys, |index, item| {
            let bytes = item.key.len() + item.value.len();
            left = left.checked_sub(bytes).ok_or(TxnError::TooLarge)?;
            items[index] = Some(item);
            Ok(())
        })
        .await?;
        Ok(items)
    }

    /// Passes the index and item of each key that exists to `visit`, and holds one response at a time.
    pub(super) async fn visit_items(
        &self,
        keys: &[Bytes],
        mut visit: impl FnMut(usize, Item) -> TxnResult<()>,
    ) -> TxnResult<()> {
        let api = self.client.api;
        let mut indexes = BTreeMap::<Bytes, Vec<usize>>::new();
        for (index, key) in keys.iter().enumerate() {
            indexes.entry(api.key(key)?).or_default().push(index);
        }
        let sorted = Vec::from_iter(indexes.keys().cloned());
        self.read_pairs(&sorted, true, |pairs| {
            for pair in pairs {
                let requested = indexes.remove(&pair.key).unwrap_or_default();
                let item = Item::new(api, pair)?;
                for index in requested {
                    visit(index, item.clone())?;
                }
            }
            Ok(())
        })
        .await
    }

    pub(super) fn user_pairs(
        &self,
        pairs: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Vec<(Bytes, Bytes)> {
        let user_pair = |(key, value)| (self.client.api.user_key(&key), value);
        pairs.into_iter().map(user_pair).collect()
    }

    pub(super) async fn read(&self, key: &Bytes) -> TxnResult<Option<Stored>> {
        let request = || kvrpcpb::GetRequest {
            key: key.clone(),
            version: self.version,
            ..Default::default()
        };
        let mut attempts = Attempts::new(&self.client);
        loop {
            let response = attempts.send_to(key, request).await?;
            if response.error.is_none() {
                let stored = Stored::new(
                    response.value,
                    response.strata_expires_at_ms,
                    response.strata_is_lock,
                );
                return Ok((!response.not_found).then_some(stored));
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

    async fn read_batch(&self, keys: &[Bytes]) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let mut found = Vec::new();
        let keep = |pairs: Vec<kvrpcpb::KvPair>| {
            found.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
            Ok(())
        };
        self.read_pairs(keys, false, keep).await?;
        Ok(found)
    }

    /// Reads sorted keys with one request at a time, and passes each response's pairs to `visit`.
    async fn read_pairs(
        &self,
        mut rest: &[Bytes],
        for_items: bool,
        mut visit: impl FnMut(Vec<kvrpcpb::KvPair>) -> TxnResult<()>,
    ) -> TxnResult<()> {
        let request = |keys: &[Bytes]| kvrpcpb::BatchGetRequest {
            context: None,
            keys: keys.to_vec(),
            version: self.version,
            need_commit_ts: for_items,
            strata_max_response_bytes: if for_items { ITEMS_BYTES_MAX } else { 0 },
        };
        let mut attempts = Attempts::new(&self.client);
        while !rest.is_empty() {
            let (sent, mut response) = attempts.send_first(rest, request).await?;
            let mut errors = Vec::from_iter(response.error);
            errors.extend(take_errors(&mut response.pairs));
            if errors.is_empty() {
                visit(response.pairs)?;
                rest = &rest[sent.len()..];
                attempts.restart();
            } else {
                let locks = self.client.api.locks(errors)?;
                attempts.wait_for(locks, Some(self.version)).await?;
            }
        }
        Ok(())
    }
}

/// Removes and returns the errors attached to `pairs`.
pub(super) fn take_errors(pairs: &mut [kvrpcpb::KvPair]) -> Vec<kvrpcpb::KeyError> {
    let errors = pairs.iter_mut().filter_map(|pair| pair.error.take());
    errors.map(|error| *error).collect()
}
