//! A transaction's write buffer, and reads that take it into account.

use super::attempts::Attempts;
use super::commit::{Commit, Deadline};
use super::heartbeat::Start;
use super::pessimistic::Locks;
use super::snapshot::Stored;
use super::{Snapshot, TxnClient, TxnError, TxnOptions, TxnResult};
use crate::{Scan, Timestamp};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::{Mutation, Op, StrataMark};

/// A transaction, which reads from one snapshot and commits its writes atomically.
///
/// Reads see the snapshot at the start timestamp and the transaction's own writes. Writes are buffered
/// until [`Self::commit`]. Dropping a transaction rolls it back.
///
/// An optimistic transaction fails to commit if another transaction has written one of its keys
/// since it began. A pessimistic transaction locks each key as it writes it, and does not fail if
/// the key was written before it got the lock. To read a value that it is going to modify, a
/// pessimistic transaction must therefore use [`Self::get_for_update`].
pub struct Transaction {
    pub(super) snapshot: Snapshot,
    pub(super) start: Start,
    options: TxnOptions,
    buffer: BTreeMap<Bytes, Entry>,
    /// The locks of a pessimistic transaction, or `None` for an optimistic transaction.
    pub(super) locks: Option<Locks>,
    deadline: Option<Deadline>,
}

/// The buffered change to one key.
#[derive(Default)]
struct Entry {
    change: Change,
    /// Whether the key was written with `insert`, so that the commit must check that it had no
    /// value before.
    inserted: bool,
}

#[derive(Default)]
enum Change {
    /// Leaves the value unchanged, but conflicts with other writers.
    #[default]
    Lock,
    Put(Stored),
    Delete,
}

impl TxnClient {
    /// Begins an optimistic transaction.
    ///
    /// # Errors
    /// Same as [`Self::timestamp`].
    pub async fn begin(&self) -> TxnResult<Transaction> {
        self.begin_with(TxnOptions::default()).await
    }

    /// Begins a transaction with the given options.
    ///
    /// # Errors
    /// Same as [`Self::timestamp`].
    pub async fn begin_with(&self, options: TxnOptions) -> TxnResult<Transaction> {
        let time = self.backend().now();
        let version = Attempts::new(self).timestamp().await?;
        let start = Start {
            version,
            time,
            lock_ttl: options.lock_ttl,
        };
        Ok(Transaction::new(self.clone(), start, options))
    }
}

impl Transaction {
    pub(super) fn new(client: TxnClient, start: Start, options: TxnOptions) -> Self {
        Self {
            locks: options
                .pessimistic
                .then(|| Locks::new(client.clone(), start)),
            snapshot: Snapshot::new(client, start.version),
            start,
            options,
            buffer: BTreeMap::new(),
            deadline: None,
        }
    }

    /// Returns the timestamp of the snapshot that this transaction reads, which also identifies the
    /// transaction.
    pub fn start_timestamp(&self) -> Timestamp {
        self.snapshot.timestamp()
    }

    /// Returns the timestamp at which a pessimistic transaction locked a key, or `None` if it holds
    /// no such lock. [`Self::get_for_update`] reads the key at this timestamp.
    pub fn lock_timestamp(&self, key: &[u8]) -> Option<Timestamp> {
        let version = self.locks.as_ref()?.version(&self.key(key).ok()?)?;
        Some(Timestamp::from_version(version))
    }

    fn key(&self, user_key: &[u8]) -> TxnResult<Bytes> {
        self.snapshot.client.api.key(user_key)
    }

    /// Returns the buffered value of a key, or `None` if this transaction has not written it.
    fn written(&self, key: &Bytes) -> Option<Option<Stored>> {
        match &self.buffer.get(key)?.change {
            Change::Lock => None,
            Change::Put(value) => Some(Some(value.clone())),
            Change::Delete => Some(None),
        }
    }

    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`].
    pub async fn get(&self, key: &[u8]) -> TxnResult<Option<Bytes>> {
        let key = self.key(key)?;
        let stored = match self.written(&key) {
            Some(stored) => stored,
            None => self.snapshot.read(&key).await?,
        };
        Ok(stored.map(|stored| stored.value))
    }

    /// Returns the pairs for `keys`, in key order. Keys that do not exist are omitted.
    ///
    /// # Errors
    /// Same as [`Snapshot::get`].
    pub async fn batch_get(&self, keys: &[impl AsRef<[u8]>]) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let (mut own, mut unwritten) = (Vec::new(), Vec::new());
        for key in self.snapshot.client.api.keys(keys)? {
            match self.written(&key) {
                Some(stored) => own.extend(stored.map(|stored| (key, stored.value))),
                None => unwritten.push(key),
            }
        }
        let mut found = self.snapshot.read_all(&unwritten).await?;
        found.extend(own);
        Ok(self.snapshot.user_pairs(found))
    }

    /// Returns the pairs of a range in key order, including this transaction's own writes.
    ///
    /// # Errors
    /// Same as [`Snapshot::scan`].
    pub async fn scan(&self, scan: Scan) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let api = self.snapshot.client.api;
        let range = api.range(&scan.start, &scan.end)?;
        let end = match range.end.is_empty() {
            true => Bound::Unbounded,
            false => Bound::Excluded(range.end),
        };
        let own = self.buffer.range((Bound::Included(range.start), end));
        let is_deleted = |(_, entry): &(_, &Entry)| matches!(entry.change, Change::Delete);
        // Read one extra row for each buffered deletion, because each may hide a stored row.
        let deleted = own.clone().filter(is_deleted).count();
        let stored = self.snapshot.scan(Scan {
            limit: scan.limit.map(|limit| limit.saturating_add(deleted)),
            ..scan.clone()
        });
        let mut rows = BTreeMap::from_iter(stored.await?);
        for (key, entry) in own {
            match &entry.change {
                Change::Lock => None,
                Change::Put(_) if scan.keys_only => rows.insert(api.user_key(key), Bytes::new()),
                Change::Put(stored) => rows.insert(api.user_key(key), stored.value.clone()),
                Change::Delete => rows.remove(&api.user_key(key)),
            };
        }
        let limit = scan.limit.unwrap_or(usize::MAX);
        Ok(if scan.reverse {
            rows.into_iter().rev().take(limit).collect()
        } else {
            rows.into_iter().take(limit).collect()
        })
    }

    /// Reads a key and makes sure that no other transaction writes it before this transaction
    /// commits, which prevents write skew. A pessimistic transaction locks the key and gets its
    /// latest value. An optimistic transaction gets the snapshot's value, and fails to commit if
    /// the key has been written since. Either kind fails to commit once the value has expired.
    ///
    /// # Errors
    /// Same as [`Self::get`] and [`Self::put`].
    pub async fn get_for_update(&mut self, key: &[u8]) -> TxnResult<Option<Bytes>> {
        Ok(self.read_for_update(key).await?.map(|stored| stored.value))
    }

    pub(super) async fn read_for_update(&mut self, user_key: &[u8]) -> TxnResult<Option<Stored>> {
        let key = self.key(user_key)?;
        if let Some(stored) = self.written(&key) {
            return Ok(stored);
        }
        let stored = match &mut self.locks {
            Some(locks) => locks.acquire_and_read(&key).await?,
            None => self.snapshot.read(&key).await?,
        };
        if let Some(stored) = &stored {
            self.rely_on(user_key, stored.expires_at_ms);
        }
        self.buffer.entry(key).or_default();
        Ok(stored)
    }

    /// Makes the commit conflict with a key's expiry, as it would with a deletion. Otherwise a
    /// renewal could bring back a key that others have already seen expire.
    pub(super) fn rely_on(&mut self, user_key: &[u8], expires_at_ms: u64) {
        let is_earliest = (self.deadline.as_ref()).is_none_or(|known| expires_at_ms < known.at_ms);
        if expires_at_ms != 0 && is_earliest && !planted!(CommitAfterExpiry) {
            self.deadline = Some(Deadline {
                key: Bytes::copy_from_slice(user_key),
                at_ms: expires_at_ms,
            });
        }
    }

    /// Like [`Self::get_for_update`], but for several keys and without reading them. Locks are
    /// acquired in key order, so transactions that lock all their keys in one call do not deadlock.
    ///
    /// # Errors
    /// Same as [`Self::put`]. After an error, some of the keys may stay locked until the
    /// transaction ends.
    pub async fn lock_keys(&mut self, keys: &[impl AsRef<[u8]>]) -> TxnResult<()> {
        let keys = self.snapshot.client.api.keys(keys)?;
        if let Some(locks) = &mut self.locks {
            locks.acquire(&keys).await?;
        }
        for key in keys {
            self.buffer.entry(key).or_default();
        }
        Ok(())
    }

    /// Sets a key's value, and makes the key permanent.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] for an empty key. A pessimistic transaction may also get
    /// [`TxnError::Locked`], [`TxnError::Deadlock`] or [`TxnError::Unavailable`].
    pub async fn put(&mut self, key: &[u8], value: impl Into<Bytes>) -> TxnResult<()> {
        self.put_until(key, value.into(), 0).await
    }

    pub(super) async fn put_until(
        &mut self,
        key: &[u8],
        value: Bytes,
        expires_at_ms: u64,
    ) -> TxnResult<()> {
        self.put_stored(key, Stored::new(value, expires_at_ms, false))
            .await
    }

    pub(super) async fn put_stored(&mut self, key: &[u8], stored: Stored) -> TxnResult<()> {
        self.write(self.key(key)?, Change::Put(stored)).await
    }

    /// Deletes a key. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn delete(&mut self, key: &[u8]) -> TxnResult<()> {
        self.write(self.key(key)?, Change::Delete).await
    }

    /// Writes a key that must not exist yet.
    ///
    /// # Errors
    /// Same as [`Self::put`], plus [`TxnError::AlreadyExists`] if the key exists. In an optimistic
    /// transaction, this call detects only a key that the transaction itself has written. If the
    /// key exists in the store, [`Self::commit`] returns the error.
    pub async fn insert(&mut self, user_key: &[u8], value: impl Into<Bytes>) -> TxnResult<()> {
        let stored = Stored::new(value.into(), 0, false);
        let (key, change) = (self.key(user_key)?, Change::Put(stored));
        if self.locks.is_none() && self.written(&key).is_none() {
            let inserted = true;
            self.buffer.insert(key, Entry { change, inserted });
            return Ok(());
        }
        if self.get_for_update(user_key).await?.is_some() {
            let key = Bytes::copy_from_slice(user_key);
            return Err(TxnError::AlreadyExists { key });
        }
        self.write(key, change).await
    }

    async fn write(&mut self, key: Bytes, change: Change) -> TxnResult<()> {
        if let Some(locks) = &mut self.locks {
            locks.acquire(std::slice::from_ref(&key)).await?;
        }
        self.buffer.entry(key).or_default().change = change;
        Ok(())
    }

    /// Atomically makes all writes durable and visible, and returns the commit timestamp. A
    /// read-only transaction sends no request and returns its start timestamp.
    ///
    /// # Errors
    /// After [`TxnError::Unknown`], or if this future is dropped, the transaction may have
    /// committed. After any other error it has not. Use [`TxnError::is_conflict`] to decide whether
    /// to retry.
    pub async fn commit(mut self) -> TxnResult<Timestamp> {
        if self.buffer.is_empty() {
            return Ok(self.start_timestamp());
        }
        self.check_replaced_inserts().await?;
        let buffer = std::mem::take(&mut self.buffer);
        self.commit_only(buffer.into_iter().map(mutation).collect())
            .await
    }

    /// Commits these mutations, which are sorted by key, instead of the buffered ones.
    pub(super) async fn commit_only(
        mut self,
        mut mutations: Vec<Mutation>,
    ) -> TxnResult<Timestamp> {
        let locks = self.locks.as_mut();
        let pessimistic = locks.and_then(|locks| locks.hand_over(&mut mutations));
        let commit = Commit {
            client: &self.snapshot.client,
            start: self.start,
            options: &self.options,
            mutations: &mutations,
            pessimistic,
            deadline: self.deadline,
        };
        commit.run().await.map(Timestamp::from_version)
    }

    /// Checks the keys that this transaction inserted and then deleted or gave a TTL, and fails if one
    /// of them exists in the snapshot. A key that was written after the snapshot needs no check here,
    /// because the commit reports it as a conflict.
    ///
    /// The protocol's `CheckNotExists` mutation is not used, because it leaves no lock. A client
    /// that recovers an async commit sees only the locks, so it could commit the transaction even
    /// though the check had failed.
    async fn check_replaced_inserts(&self) -> TxnResult<()> {
        let mut keys = Vec::new();
        for (key, entry) in &self.buffer {
            if entry.inserted
                && !matches!(
                    entry.change,
                    Change::Put(Stored {
                        expires_at_ms: 0,
                        ..
                    })
                )
            {
                keys.push(key.clone());
            }
        }
        if keys.is_empty() {
            return Ok(());
        }
        match Box::pin(self.snapshot.read_all(&keys)).await?.pop_first() {
            Some((key, _)) => Err(TxnError::AlreadyExists {
                key: self.snapshot.client.api.user_key(&key),
            }),
            None => Ok(()),
        }
    }

    /// Discards all writes and releases the locks. This cannot fail: any lock that cannot be
    /// released expires.
    pub async fn rollback(mut self) {
        if let Some(release) = self.locks.as_mut().and_then(Locks::release) {
            release.await;
        }
    }
}

fn mutation((key, entry): (Bytes, Entry)) -> Mutation {
    let op = match entry.change {
        Change::Lock => Op::Lock,
        Change::Delete => Op::Del,
        Change::Put(Stored {
            value,
            expires_at_ms,
            mark,
        }) => {
            let mut put = put(key, value, expires_at_ms);
            if entry.inserted && expires_at_ms == 0 {
                put.set_op(Op::Insert);
            } else if mark != StrataMark::Data {
                // An older store takes this for a permanent put, instead of refusing it.
                put.set_op(Op::Put);
                put.set_strata_mark(mark);
            }
            return put;
        }
    };
    Mutation {
        op: op.into(),
        key,
        ..Default::default()
    }
}

/// Returns the mutation that writes a value, which is permanent if its expiry time is 0.
pub(super) fn put(key: Bytes, value: Bytes, expires_at_ms: u64) -> Mutation {
    let op = match expires_at_ms {
        0 => Op::Put,
        _ => Op::StrataExpiringPut,
    };
    Mutation {
        op: op.into(),
        key,
        value,
        strata_expires_at_ms: expires_at_ms,
        ..Default::default()
    }
}
