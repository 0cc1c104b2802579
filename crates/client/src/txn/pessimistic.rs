//! The locks that a pessimistic transaction acquires before its commit.
//!
//! A lock request carries a `for_update_ts`, and is refused if the key has a later commit. If the
//! lock is granted, the value at `for_update_ts` is therefore the key's latest value. The
//! transaction keeps using the same `for_update_ts`, and needs a new one only after a refusal.

use super::attempts::Attempts;
use super::heartbeat::{Heartbeat, Start};
use super::snapshot::Stored;
use super::{Snapshot, TxnClient, TxnError, TxnResult};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use strata_proto::kvrpcpb::{self, Mutation, Op};

/// Maximum wait for a lock within one request, in milliseconds. This is also the stores' limit.
const WAIT_MILLIS_MAX: u128 = 1000;

/// A transaction's pessimistic locks. Dropping this value releases the locks in the background.
pub(super) struct Locks {
    client: TxnClient,
    start: Start,
    for_update_version: u64,
    /// The primary, which is the first key that was locked, and the heartbeat that keeps it alive.
    primary: Option<(Bytes, Heartbeat)>,
    /// Each locked key with the timestamp of its lock.
    held: BTreeMap<Bytes, u64>,
    /// Keys to unlock when the transaction ends. This includes the keys of failed lock requests,
    /// because such a request may still have been executed.
    requested: BTreeSet<Bytes>,
}

/// What the commit needs to know about the pessimistic locks.
pub(super) struct Held {
    pub(super) primary: Bytes,
    pub(super) for_update_version: u64,
}

impl Locks {
    pub(super) fn new(client: TxnClient, start: Start) -> Self {
        Self {
            client,
            start,
            for_update_version: start.version,
            primary: None,
            held: BTreeMap::new(),
            requested: BTreeSet::new(),
        }
    }

    /// Returns the timestamp at which a key was locked.
    pub(super) fn version(&self, key: &Bytes) -> Option<u64> {
        self.held.get(key).copied()
    }

    /// Returns a snapshot that has the latest value of every locked key.
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.client.clone(), self.for_update_version)
    }

    /// Locks `keys`, one batch after another. The keys must be sorted.
    pub(super) async fn acquire(&mut self, keys: &[Bytes]) -> TxnResult<()> {
        let mut keys = keys.to_vec();
        keys.retain(|key| !self.held.contains_key(key));
        self.prepare(&keys).await?;
        let mut rest = &keys[..];
        while !rest.is_empty() {
            let (locked, _) = self.acquire_first(rest, false).await?;
            rest = &rest[locked..];
        }
        Ok(())
    }

    /// Locks a key and returns its latest value.
    pub(super) async fn acquire_and_read(&mut self, key: &Bytes) -> TxnResult<Option<Stored>> {
        // If this transaction has already locked the key, read it without locking it again. The
        // existing lock may have been lost, and a new lock would hide that loss from the commit.
        if let Some(version) = self.version(key) {
            return Snapshot::new(self.client.clone(), version).read(key).await;
        }
        let keys = std::slice::from_ref(key);
        self.prepare(keys).await?;
        let (_, response) = self.acquire_first(keys, true).await?;
        match (&response.values[..], &response.not_founds[..]) {
            ([value], [not_found]) => Ok((!not_found).then(|| {
                Stored::new(
                    value.clone(),
                    response.strata_expires_at_ms,
                    response.strata_is_lock,
                )
            })),
            _ => Err(TxnError::Malformed(
                "a lock was granted without its value".into(),
            )),
        }
    }

    /// Records keys before their lock request is sent, so that they are released even if the
    /// caller's future is dropped while the request is in flight.
    async fn prepare(&mut self, keys: &[Bytes]) -> TxnResult<()> {
        if self.primary.is_none() && !self.requested.is_empty() {
            // An earlier lock request has failed, and may have left locks that name another
            // primary. Get a new timestamp, because only a request with a later timestamp can
            // replace those locks.
            self.for_update_version = Attempts::new(&self.client).timestamp().await?;
        }
        self.requested.extend(keys.iter().cloned());
        Ok(())
    }

    /// Locks the longest prefix of `keys` that fits in one request. Returns the number of keys
    /// locked.
    async fn acquire_first(
        &mut self,
        keys: &[Bytes],
        return_values: bool,
    ) -> TxnResult<(usize, kvrpcpb::PessimisticLockResponse)> {
        let client = self.client.clone();
        let mut attempts = Attempts::new(&client);
        loop {
            // The store's wait for the lock must end before the request times out.
            let wait = client.options().attempt_timeout / 2;
            let wait = wait.min(attempts.lock_time_left().unwrap_or(wait));
            let request = |keys: &[Bytes]| self.request(keys, return_values, wait);
            let (sent, mut response) = attempts.send_first(keys, request).await?;
            match client.api.locks(std::mem::take(&mut response.errors)) {
                Ok(locks) if locks.is_empty() => {
                    self.record(sent);
                    return Ok((sent.len(), response));
                }
                Ok(locks) => attempts.wait_for(locks, None).await?,
                Err(conflict @ TxnError::Conflict { .. }) => attempts.or_fail(conflict)?,
                Err(error) => return Err(error),
            }
            self.for_update_version = attempts.timestamp().await?;
        }
    }

    fn request(
        &self,
        keys: &[Bytes],
        return_values: bool,
        wait: Duration,
    ) -> kvrpcpb::PessimisticLockRequest {
        let mutation = |key: &Bytes| Mutation {
            op: Op::PessimisticLock.into(),
            key: key.clone(),
            ..Default::default()
        };
        let primary = self.primary.as_ref().map_or(&keys[0], |(key, _)| key);
        kvrpcpb::PessimisticLockRequest {
            mutations: keys.iter().map(mutation).collect(),
            primary_lock: primary.clone(),
            start_version: self.start.version,
            lock_ttl: self.start.ttl(&self.client),
            for_update_ts: self.for_update_version,
            is_first_lock: self.primary.is_none() && self.requested.len() == 1,
            wait_timeout: wait.as_millis().clamp(1, WAIT_MILLIS_MAX) as i64,
            return_values,
            min_commit_ts: self.for_update_version + 1,
            ..Default::default()
        }
    }

    fn record(&mut self, keys: &[Bytes]) {
        for key in keys {
            self.held.insert(key.clone(), self.for_update_version);
        }
        self.primary.get_or_insert_with(|| {
            let heartbeat = Heartbeat::start(&self.client, self.start, keys[0].clone());
            (keys[0].clone(), heartbeat)
        });
    }

    /// Makes the commit responsible for the locks on the keys in `mutations`. The commit must then
    /// commit or release those locks. Heartbeats continue.
    pub(super) fn hand_over(&mut self, mutations: &mut Vec<Mutation>) -> Option<Held> {
        let primary = self.primary.as_ref()?.0.clone();
        // Add the primary to the mutations if it is missing, because a commit must always include
        // the primary. It can be missing if a `lock_keys` call locked it and then failed before
        // adding it to the write buffer.
        if let Err(index) = mutations.binary_search_by(|mutation| mutation.key.cmp(&primary)) {
            let lock = Mutation {
                op: Op::Lock.into(),
                key: primary.clone(),
                ..Default::default()
            };
            mutations.insert(index, lock);
        }
        for mutation in mutations {
            self.requested.remove(&mutation.key);
        }
        Some(Held {
            primary,
            for_update_version: self.for_update_version,
        })
    }

    /// Returns a task that releases all remaining locks, or `None` if there are none.
    pub(super) fn release(&mut self) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.primary = None;
        if self.requested.is_empty() {
            return None;
        }
        let keys = Vec::from_iter(std::mem::take(&mut self.requested));
        let client = self.client.clone();
        let (start, for_update) = (self.start.version, self.for_update_version);
        Some(async move {
            // Ignore errors: a lock that is not released expires eventually.
            let _ = client.release_pessimistic(&keys, start, for_update).await;
        })
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        if let Some(release) = self.release() {
            self.client.try_clean_up(release);
        }
    }
}

impl TxnClient {
    /// Removes a transaction's pessimistic locks from `keys`, which must be sorted. Other kinds of
    /// lock are kept.
    pub(super) async fn release_pessimistic(
        &self,
        keys: &[Bytes],
        start_version: u64,
        for_update_ts: u64,
    ) -> TxnResult<()> {
        let request = |keys: &[Bytes]| kvrpcpb::PessimisticRollbackRequest {
            context: None,
            start_version,
            for_update_ts,
            keys: keys.to_vec(),
        };
        for (_, response) in self.send_all(keys, request).await? {
            self.api.check(response.errors.first())?;
        }
        Ok(())
    }
}
