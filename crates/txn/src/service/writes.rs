//! Handlers for the commands that commit a transaction, roll it back, check its status or extend
//! its TTL.

use std::sync::Arc;

use prost::Message;
use strata_access::check_quotas;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::*;

use super::admit::check_commit_order;
use super::steps::{Latched, class_of};
use super::{Target, TxnService, granted};
use crate::command::{
    check_secondary_locks, check_txn_status, commit, heartbeat, prewrite, rollback,
};
use crate::error::{Error, Refusal, Result};
use crate::mvcc::Api;
use crate::timestamp::Timestamp;

impl TxnService {
    pub(super) async fn prewrite(
        &self,
        target: &Target,
        mut request: PrewriteRequest,
    ) -> Result<PrewriteResponse> {
        if request.mutations.is_empty() {
            return Ok(PrewriteResponse::default());
        }
        self.admit_marks(&mut request)?;
        let keys = self.check_prewrite(target, &request)?;
        let read_ts = prewrite::read_ts(&request);
        self.check_not_future(target, read_ts.max(Timestamp(request.min_commit_ts)))
            .await?;
        self.yield_to_demands(target, &request).await;
        // Raise `max_ts` as for a read, because a prewrite's existence checks read the keys.
        self.raise_max_ts(target, read_ts);
        let stale_max_ts = planted!(MaxTsBeforeInFlight).then(|| self.in_flight.max_ts());

        let request = Arc::new(request);
        let (mut latched, mut staged) = self.stage(target, &keys, &request).await?;
        // A key may have expired without being deleted yet. Delete it first, so that watchers learn
        // of it, and a transaction that has seen the value gets a conflict.
        let expired = staged.expired_puts();
        if !expired.is_empty() {
            drop(latched);
            Box::pin(self.expire(target, expired)).await?;
            (latched, staged) = Box::pin(self.stage(target, &keys, &request)).await?;
            if !staged.expired_puts().is_empty() {
                return Err(Error::unavailable("an expired key is not deleted yet"));
            }
        }
        // Only new locks count, because a repeated request may have committed already. A quota neither
        // ends an application's lock, nor disorders its queue.
        let puts = staged.keys.iter().filter(|one| {
            let is_exempt = matches!(one.lock.mark, StrataMark::Renewal | StrataMark::Waiter);
            one.lock.kind == Op::Put && !is_exempt && !request.strata_restores
        });
        let keys = puts.map(|put| &put.key);
        if let Err(reason) =
            check_quotas(&self.host.cluster().policy(), target.api == Api::V2, keys)
        {
            self.confirm(target, latched).await?;
            return Err(Error::Refused(Refusal::OverQuota(format!(
                "{reason} (old versions count for gc.life-time, {} min: see `strata usage`)",
                self.options.gc.life_time.as_secs().div_ceil(60)
            ))));
        }
        // Stores compute some commit timestamps themselves, so the key's last commit may be newer
        // than every timestamp that region 1 has allocated. Only a prewrite that skipped the
        // conflict check can get here in that state. It must first fetch a new timestamp from
        // region 1. Without this fetch, two things could go wrong. This transaction's commit could
        // be invisible to the next transaction. A two-phase commit could also overwrite the key's
        // last commit.
        if staged.last_commit_ts > read_ts && staged.last_commit_ts > self.synced.newest_ts() {
            self.current_ts(target).await?;
        }

        let entered = staged.needs_timestamp(&request).then(|| {
            let lock = LockInfo {
                primary_lock: request.primary_lock.clone(),
                lock_version: request.start_version,
                lock_ttl: request.lock_ttl,
                txn_size: request.txn_size,
                lock_for_update_ts: request.for_update_ts,
                use_async_commit: request.use_async_commit,
                min_commit_ts: staged.floor.0,
                ..LockInfo::default()
            };
            self.in_flight.enter(
                (target.api, target.header.region_id),
                staged.keys.iter().map(|one| one.key.clone()),
                lock,
                stale_max_ts,
            )
        });
        let (batch, response) = staged.finish(
            target.api,
            &request,
            entered.as_ref().map(|entered| entered.min_commit_ts),
        );
        self.replicate_latched(target, latched, batch, entered)
            .await?;
        let mode = match (response.one_pc_commit_ts, response.min_commit_ts) {
            (0, 0) => &self.metrics.two_phase_prewrites,
            (0, _) => &self.metrics.async_prewrites,
            _ => &self.metrics.one_pc_prewrites,
        };
        mode.increment();
        Ok(response)
    }

    /// Latches a prewrite's keys, and checks them for conflicts.
    async fn stage(
        &self,
        target: &Target,
        keys: &[bytes::Bytes],
        request: &Arc<PrewriteRequest>,
    ) -> Result<(Latched, prewrite::Staged)> {
        let latched = self.latch_keys(target, keys, request.encoded_len()).await?;
        self.host.sample_keys(
            &latched.snapshot.store.region,
            target.api.space(),
            keys,
            true,
        );
        let (checked, safe) = (request.clone(), latched.snapshot.safe);
        let (now_ms, _) = self.synced.clock(self.host.now());
        let staged = self.compute(
            &latched.snapshot,
            class_of(keys.len()),
            target,
            move |reader| prewrite::check(reader, &checked, safe, now_ms),
        );
        match staged.await {
            Err(Error::Keys(errors)) => {
                self.confirm(target, latched).await?;
                Box::pin(self.resolve_leftovers(target, self.leftovers(errors.iter()))).await;
                let errors = Box::pin(self.break_commit_deadlock(target, request, errors)).await;
                Err(Error::Keys(errors))
            }
            Err(error) => self.confirm(target, latched).await.and(Err(error)),
            Ok(staged) => Ok((latched, staged)),
        }
    }

    /// Validates a prewrite, and returns the keys to latch.
    fn check_prewrite(
        &self,
        target: &Target,
        request: &PrewriteRequest,
    ) -> Result<Vec<bytes::Bytes>> {
        let is_valid = |mutation: &&Mutation| {
            matches!(
                Op::try_from(mutation.op),
                Ok(Op::Put
                    | Op::Del
                    | Op::Lock
                    | Op::Insert
                    | Op::CheckNotExists
                    | Op::StrataExpiringPut
                    | Op::StrataReplace)
            )
        };
        if let Some(mutation) = request
            .mutations
            .iter()
            .find(|mutation| !is_valid(mutation))
        {
            return Err(Error::abort(format!(
                "operation {} cannot be prewritten",
                mutation.op
            )));
        }
        self.check_expiry_level(request)?;
        // Validate the secondary keys now, because lock resolvers must later be able to check them.
        if request.use_async_commit {
            request
                .secondaries
                .iter()
                .try_for_each(|key| self.check_new_key(target.api, key))?;
        }
        self.locked_keys(
            target,
            request.mutations.iter().map(|mutation| &mutation.key),
            &request.primary_lock,
        )
    }

    pub(super) async fn commit(
        &self,
        target: &Target,
        request: CommitRequest,
    ) -> Result<CommitResponse> {
        let (start_ts, commit_ts) = (
            Timestamp(request.start_version),
            Timestamp(request.commit_version),
        );
        check_commit_order(start_ts, commit_ts)?;
        let keys = self.written_keys(target, request.keys, 0)?;
        self.check_not_future(target, commit_ts).await?;
        let grants = target.grants.clone();
        self.write_keys(target, keys, move |reader, keys, safe| {
            if let Some(grants) = &grants {
                granted::check_commit(reader, grants, keys, start_ts)?;
            }
            Ok((
                commit::commit(reader, keys, (start_ts, commit_ts), safe)?,
                (),
            ))
        })
        .await?;
        Ok(CommitResponse {
            commit_version: commit_ts.0,
            ..CommitResponse::default()
        })
    }

    pub(super) async fn batch_rollback(
        &self,
        target: &Target,
        request: BatchRollbackRequest,
    ) -> Result<BatchRollbackResponse> {
        let (start_ts, keys) = (
            Timestamp(request.start_version),
            self.written_keys(target, request.keys, 0)?,
        );
        self.check_not_future(target, start_ts).await?;
        if !keys.is_empty() {
            self.cancel_lock_requests(target, start_ts, &keys, Timestamp::MAX);
        }
        self.write_settled(target, &keys, Timestamp::MAX, move |reader, keys, safe| {
            Ok((rollback::rollback(reader, keys, start_ts, safe)?, ()))
        })
        .await?;
        Ok(BatchRollbackResponse::default())
    }

    /// Validates the timestamps of a status check. Also raises `max_ts` to the caller's own
    /// timestamps, because the caller may afterwards read at them. `lock_ts` does not count: another
    /// client has chosen it, and must not affect the keys of this caller.
    async fn observe(&self, target: &Target, lock_ts: u64, own: [u64; 2]) -> Result<()> {
        let highest = own
            .into_iter()
            .filter(|ts| *ts != u64::MAX)
            .fold(0, u64::max);
        self.check_not_future(target, Timestamp(highest.max(lock_ts)))
            .await?;
        self.raise_max_ts(target, Timestamp(highest));
        Ok(())
    }

    pub(super) async fn cleanup(
        &self,
        target: &Target,
        request: CleanupRequest,
    ) -> Result<CleanupResponse> {
        let keys = self.written_keys(target, vec![request.key], 0)?;
        self.observe(target, request.start_version, [request.current_ts, 0])
            .await?;
        let start_ts = Timestamp(request.start_version);
        let current_ts = match Timestamp(request.current_ts) {
            // The caller requests a rollback regardless of the TTL.
            Timestamp::ZERO => Timestamp::MAX,
            Timestamp::MAX => self.gc_expiry_ts(target, start_ts).await?,
            current_ts => current_ts,
        };
        let (commit_ts, _) = self
            .write_settled(target, &keys, current_ts, move |reader, keys, safe| {
                rollback::cleanup(reader, &keys[0], (start_ts, current_ts), safe)
            })
            .await?;
        Ok(CleanupResponse {
            commit_version: commit_ts.unwrap_or_default().0,
            ..CleanupResponse::default()
        })
    }

    pub(super) async fn check_txn_status(
        &self,
        target: &Target,
        request: CheckTxnStatusRequest,
    ) -> Result<CheckTxnStatusResponse> {
        self.check_key(target.api, &request.primary_key)?;
        // A store that settles a transaction reads nothing. It may relay a client's current time,
        // which must not affect keys outside that client's grants.
        let own_time = if request.strata_settles {
            0
        } else {
            request.current_ts
        };
        self.observe(target, request.lock_ts, [request.caller_start_ts, own_time])
            .await?;
        if request.current_ts == u64::MAX && !request.strata_settles {
            return Box::pin(self.check_status_for_gc(target, &request)).await;
        }
        self.check_status_once(target, request).await
    }

    /// Runs a status check whose timestamps have been validated.
    pub(super) async fn check_status_once(
        &self,
        target: &Target,
        request: CheckTxnStatusRequest,
    ) -> Result<CheckTxnStatusResponse> {
        let keys = self.written_keys(target, vec![request.primary_key.clone()], 0)?;
        let current_ts = Timestamp(request.current_ts);
        let checked = self.write_settled(target, &keys, current_ts, move |reader, _, safe| {
            check_txn_status::check_txn_status(reader, &request, safe)
        });
        let (mut status, has_rolled_back) = checked.await?;
        // The repeated command sees only the result of the rollback that this request has caused.
        if has_rolled_back {
            status.set_action(Action::TtlExpireRollback);
        }
        Ok(status)
    }

    pub(super) async fn check_secondary_locks(
        &self,
        target: &Target,
        request: CheckSecondaryLocksRequest,
    ) -> Result<CheckSecondaryLocksResponse> {
        let (start_ts, keys) = (
            Timestamp(request.start_version),
            self.written_keys(target, request.keys, 0)?,
        );
        self.check_not_future(target, start_ts).await?;
        self.write_keys(target, keys, move |reader, keys, safe| {
            check_secondary_locks::check_secondary_locks(reader, keys, start_ts, safe)
        })
        .await
    }

    pub(super) async fn heartbeat(
        &self,
        target: &Target,
        request: TxnHeartBeatRequest,
    ) -> Result<TxnHeartBeatResponse> {
        let (start_ts, advised_ms) = (Timestamp(request.start_version), request.advise_lock_ttl);
        let keys = self.written_keys(target, vec![request.primary_lock], 0)?;
        let lock_ttl = self
            .write_keys(target, keys, move |reader, keys, _| {
                heartbeat::heartbeat(reader, &keys[0], start_ts, advised_ms)
            })
            .await?;
        self.live.on_heartbeat(
            self.host.now(),
            start_ts,
            lock_ttl,
            self.synced.newest_ts(),
            self.options.gc,
        );
        Ok(TxnHeartBeatResponse {
            lock_ttl,
            ..TxnHeartBeatResponse::default()
        })
    }
}
