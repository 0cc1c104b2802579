//! Determines the outcome of a lock's transaction as a client would, but regardless of its TTL.
//!
//! GC needs this for abandoned locks, and KvResolveLock where its caller may be wrong. The primary key decides. If it
//! holds an async commit's lock, the secondary keys do. Either may be on another store.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use strata_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckTxnStatusRequest, CheckTxnStatusResponse, KeyError, LockInfo,
};
use strata_proto::metapb::Region;
use strata_storage::keys::range_contains;
use strata_storage::memcomparable::encode;

use super::{Target, TxnService};
use crate::command::resolve_lock::{Resolution, Resolutions, STEP_LOCKS};
use crate::error::{Error, Result};
use crate::host::{Request, Response};
use crate::mvcc::{Api, Lock};
use crate::timestamp::Timestamp;

/// Time for one call to a leader, with its retries.
const CALL_TIME: Duration = Duration::from_secs(5);

impl TxnService {
    /// Resolves locks, which are in key order, as requested. For a transaction that may have used async commit, the
    /// store determines the outcome instead: the Rust client's GC derives it from the secondary locks that it finds,
    /// and overlooks missing ones and the primary lock's minimum commit timestamp.
    pub(super) async fn resolve_checked(
        &self,
        target: &Target,
        locks: Vec<(Bytes, Lock)>,
        requested: &Arc<Resolutions>,
    ) -> Result<()> {
        let (mut certain, mut doubtful, mut disputed) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (key, lock) in locks {
            let is_doubtful = match requested[&lock.start_ts] {
                Resolution::Release(_) => false,
                _ if lock.use_async_commit => true,
                // A secondary lock that has fallen back to two phases looks like any other.
                Resolution::Commit(_) if !lock.is_pessimistic() && lock.primary != key => {
                    match disputed.entry((lock.start_ts, lock.primary.clone())) {
                        Entry::Occupied(known) => *known.get(),
                        Entry::Vacant(unknown) => {
                            *unknown.insert(self.primary_disputes_commit(target, &lock).await?)
                        }
                    }
                }
                Resolution::Commit(_) | Resolution::Rollback => false,
            };
            match is_doubtful {
                true => doubtful.push((key, lock)),
                false => certain.push(key),
            }
        }
        self.resolve_keys(target, &certain, requested).await?;
        self.resolve_found(target.api, doubtful, || target.clone())
            .await
    }

    /// Whether the lock's primary key is rolled back, or holds an async commit's lock. It changes nothing.
    async fn primary_disputes_commit(&self, target: &Target, lock: &Lock) -> Result<bool> {
        let request = |_: &_, context| {
            Request::CheckTxnStatus(CheckTxnStatusRequest {
                context,
                primary_key: lock.primary.clone(),
                lock_ts: lock.start_ts.0,
                ..CheckTxnStatusRequest::default()
            })
        };
        let boundary = encode(&lock.primary).into();
        match self
            .call_leader(target.api, boundary, target.deadline(), request)
            .await?
        {
            (_, Response::CheckTxnStatus(status)) => Ok(status.error.is_none()
                && status.commit_version == 0
                && status
                    .lock_info
                    .is_none_or(|primary| primary.use_async_commit)),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Determines the outcome of each lock's transaction, and resolves the lock accordingly.
    pub(crate) async fn resolve_found(
        &self,
        api: Api,
        mut locks: Vec<(Bytes, Lock)>,
        target: impl Fn() -> Target,
    ) -> Result<()> {
        let group_of = |lock: &Lock| (lock.start_ts, lock.is_pessimistic(), lock.primary.clone());
        locks.sort_by_key(|(_, lock)| group_of(lock));
        for group in locks.chunk_by(|(_, a), (_, b)| group_of(a) == group_of(b)) {
            let lock = &group[0].1;
            let resolution = match lock.is_pessimistic() {
                // It can no longer be prewritten, and may name a former primary key.
                true => Resolution::Release(Timestamp::MAX),
                false => self.outcome(api, lock).await?,
            };
            let keys: Vec<Bytes> = group.iter().map(|(key, _)| key.clone()).collect();
            self.resolve_keys(
                &target(),
                &keys,
                &Arc::new(Resolutions::from([(lock.start_ts, resolution)])),
            )
            .await?;
        }
        Ok(())
    }

    /// Decides the outcome of a prewritten lock's transaction.
    async fn outcome(&self, api: Api, lock: &Lock) -> Result<Resolution> {
        let mut status = self.primary_status(api, lock, false).await?;
        if let Some(primary) = status.lock_info.take() {
            match self.async_outcome(api, primary).await? {
                Some(resolution) => return Ok(resolution),
                None => status = self.primary_status(api, lock, true).await?,
            }
        }
        match status.error {
            // The key that it names is not a primary key, so nothing can commit this lock.
            Some(KeyError {
                primary_mismatch: Some(_),
                ..
            })
            | None => Ok(resolution_of(status.commit_version)),
            Some(error) => Err(failure(error)),
        }
    }

    /// Rolls the transaction back unless it is committed. A lock in the response belongs to an async commit.
    async fn primary_status(
        &self,
        api: Api,
        lock: &Lock,
        force_sync_commit: bool,
    ) -> Result<CheckTxnStatusResponse> {
        let request = |_: &_, context| {
            Request::CheckTxnStatus(CheckTxnStatusRequest {
                context,
                primary_key: lock.primary.clone(),
                lock_ts: lock.start_ts.0,
                current_ts: Timestamp::MAX.0,
                rollback_if_not_exist: true,
                force_sync_commit,
                verify_is_primary: true,
                ..CheckTxnStatusRequest::default()
            })
        };
        match self
            .call_leader(
                api,
                encode(&lock.primary).into(),
                self.host.now() + CALL_TIME,
                request,
            )
            .await?
        {
            (_, Response::CheckTxnStatus(status))
                if !(force_sync_commit && status.lock_info.is_some()) =>
            {
                Ok(status)
            }
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// `None`: the transaction has fallen back to two phases, so its primary key decides.
    async fn async_outcome(&self, api: Api, primary: LockInfo) -> Result<Option<Resolution>> {
        let (mut commit_ts, mut is_async, mut secondaries) =
            (primary.min_commit_ts, true, primary.secondaries);
        secondaries.sort_unstable();
        let mut rest = &secondaries[..];
        while let Some(first) = rest.first() {
            let count = |region: &Region| {
                let is_inside =
                    |key: &&Bytes| range_contains(&region.start_key, &region.end_key, &encode(key));
                rest.iter().take(STEP_LOCKS).take_while(is_inside).count()
            };
            let request = |region: &Region, context| {
                let (keys, start_version) = (rest[..count(region)].to_vec(), primary.lock_version);
                Request::CheckSecondaryLocks(CheckSecondaryLocksRequest {
                    context,
                    keys,
                    start_version,
                })
            };
            let (region, response) = self
                .call_leader(
                    api,
                    encode(first).into(),
                    self.host.now() + CALL_TIME,
                    request,
                )
                .await?;
            let Response::CheckSecondaryLocks(response) = response else {
                return Err(unexpected(&response));
            };
            if let Some(error) = response.error {
                return Err(failure(error));
            }
            if response.locks.is_empty() {
                return Ok(Some(resolution_of(response.commit_ts)));
            }
            for lock in response.locks {
                (commit_ts, is_async) = (
                    commit_ts.max(lock.min_commit_ts),
                    is_async && lock.use_async_commit,
                );
            }
            rest = &rest[count(&region)..];
        }
        Ok(is_async.then_some(Resolution::Commit(Timestamp(commit_ts))))
    }
}

fn resolution_of(commit_ts: u64) -> Resolution {
    match commit_ts {
        0 => Resolution::Rollback,
        _ => Resolution::Commit(Timestamp(commit_ts)),
    }
}

fn failure(error: KeyError) -> Error {
    if error.abort.is_empty() {
        error.into()
    } else {
        Error::abort(error.abort)
    }
}

fn unexpected(response: &Response) -> Error {
    Error::abort(format!("unexpected response: {response:?}"))
}
