//! Creates leftover pessimistic locks, and imitates how TiKV's Rust client reacts to them.
//!
//! When an expired pessimistic lock is released, that client assumes that the whole transaction was
//! rolled back. This assumption is wrong for a leftover lock. Such a lock names a key that is no
//! longer the transaction's primary key, so the transaction may still be live or may have
//! committed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use strata_client::internal::backend::{Backend, Request, Response};
use strata_proto::kvrpcpb::{LockInfo, Mutation, Op, PessimisticLockRequest, ResolveLockRequest};

use super::{has_expired, keys_in};
use crate::txn::backend::{ATTEMPT_TIMEOUT, SimBackend};
use crate::world::network::between;

/// TTL of a leftover lock. It gets no heartbeats, so it expires long before its transaction's other
/// locks.
const LEFTOVER_TTL_MS: u64 = 1;
/// Delay between the start of a commit and the moment when another client encounters the committing
/// transaction's leftover lock.
const ENCOUNTER_DELAY: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(4));

impl SimBackend {
    /// Creates a leftover lock: a pessimistic lock that its transaction does not know about. The
    /// lock names its own key as the primary key. The Go client leaves such a lock if it cancels a
    /// lock request, but the store executes that request after the corresponding rollback.
    pub(in crate::txn) async fn leave_lock(
        &self,
        start_version: u64,
        key: Bytes,
    ) -> Option<LockInfo> {
        let request = |_: &_, context| {
            Request::PessimisticLock(PessimisticLockRequest {
                context,
                mutations: vec![Mutation {
                    op: Op::PessimisticLock.into(),
                    key: key.clone(),
                    ..Mutation::default()
                }],
                primary_lock: key.clone(),
                start_version,
                for_update_ts: start_version,
                lock_ttl: LEFTOVER_TTL_MS,
                wait_timeout: -1,
                ..PessimisticLockRequest::default()
            })
        };
        match self.send_direct(&key, request).await {
            Some((_, Response::PessimisticLock(response))) if response.errors.is_empty() => {}
            _ => return None,
        }
        self.journal.lock().counters.leftover_locks += 1;
        Some(LockInfo {
            primary_lock: key.clone(),
            lock_version: start_version,
            key,
            lock_ttl: LEFTOVER_TTL_MS,
            lock_type: Op::PessimisticLock.into(),
            ..LockInfo::default()
        })
    }

    /// Simulates another transaction that encounters a leftover lock after a short delay.
    pub(in crate::txn) fn encounter_soon(self: &Arc<Self>, lock: LockInfo) {
        let (delay, other) = (between(&mut self.rng.lock(), ENCOUNTER_DELAY), self.clone());
        self.port.spawn(Box::pin(async move {
            other.port.sleep(delay).await;
            other.resolve_region(&lock).await;
        }));
    }

    /// Returns whether the transaction that owns `lock` still has an unexpired lock on its primary
    /// key.
    pub(super) async fn is_live(&self, lock: &LockInfo) -> Option<bool> {
        let now = self.timestamp(ATTEMPT_TIMEOUT).await.ok()?;
        let primary = self.status(lock, now, false).await?.lock_info;
        Some(primary.is_some_and(|primary| !has_expired(&primary, now)))
    }

    /// Resolves a transaction's locks in the whole region that holds the pessimistic `lock`.
    ///
    /// First checks the transaction's status at the primary key that `lock` names. If that key is
    /// still locked, nothing is resolved. Otherwise, the status decides whether the locks are
    /// committed or rolled back.
    pub(super) async fn resolve_region(&self, lock: &LockInfo) -> Option<()> {
        let now = self.timestamp(ATTEMPT_TIMEOUT).await.ok()?;
        let status = self.status(lock, now, false).await;
        let commit_version = status.filter(|status| status.lock_ttl == 0)?.commit_version;
        let names_keys = self.rng.lock().random_ratio(1, 3);
        let keys = if names_keys { &self.keys[..] } else { &[] };
        if commit_version == 0 {
            let mut journal = self.journal.lock();
            journal.live.exempt(lock.lock_version);
            journal.counters.region_rollbacks += u64::from(!names_keys);
            journal.counters.keyed_region_rollbacks += u64::from(names_keys);
        }
        let request = |route: &_, context| {
            Request::ResolveLock(ResolveLockRequest {
                context,
                start_version: lock.lock_version,
                commit_version,
                keys: keys_in(route, keys),
                ..ResolveLockRequest::default()
            })
        };
        self.send_direct(&lock.key, request).await.map(drop)
    }
}
