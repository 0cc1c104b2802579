//! Acquires pessimistic locks, waits for them, and detects deadlocks. Detection also covers
//! transactions that block each other while they commit.
//!
//! When a waiting request is woken, the store retries it instead of returning an error, because
//! TiKV's Rust client would not retry after that error.
//!
//! However, the store may grant the lock only if the caller is certainly still waiting. That is not
//! certain for a streamed request: the Go client cannot cancel a command on its stream, and does
//! not always roll back after abandoning a command. A streamed request therefore gets a `locked`
//! error when it is woken, and the client retries. Only one client can get the lock, so only the
//! oldest streamed request is sent back at once. The others keep their places for [`HEAD_START`].
//! A new request may have to wait too, because the key is reserved (`concurrency::claims`).

use std::hash::{DefaultHasher, Hasher};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot::{Canceled, Receiver};
use futures::future::{Either, select};
use prost::Message;
use strata_planted_faults::planted;
use strata_proto::deadlock::WaitForEntry;
use strata_proto::kvrpcpb::write_conflict::Reason;
use strata_proto::kvrpcpb::{
    Deadlock, KeyError, LockInfo, Op, PessimisticLockRequest, PessimisticLockResponse,
    PrewriteRequest, WriteConflict,
};
use strata_proto::stratapb::coordinate_request::Body;

use super::steps::class_of;
use super::{Call, Target, TxnService};
use crate::command::pessimistic_lock::pessimistic_lock;
use crate::concurrency::{HEAD_START, Ticket, Turn, Wanted};
use crate::coordinator::LOCK_WAIT_MAX;
use crate::error::{Error, Result, held_conflict, locked, retryable_conflict};
use crate::host::Wait;
use crate::timestamp::Timestamp;

/// How long a request waits for a lock before it is reported to region 1 for deadlock detection.
/// Most waits end sooner.
const DETECTION_DELAY: Duration = Duration::from_millis(20);
/// Timeout for notifying region 1 that a wait has ended. If the call fails, region 1 expires the
/// wait by itself.
const END_WAIT_TIME: Duration = Duration::from_millis(100);
/// How long a blocked prewrite waits for the result of deadlock detection. After this time, the
/// store responds, and the client retries.
const PREWRITE_DETECTION_TIME: Duration = Duration::from_millis(500);

impl TxnService {
    pub(super) async fn pessimistic_lock(
        &self,
        target: &Target,
        request: PessimisticLockRequest,
    ) -> Result<PessimisticLockResponse> {
        if request.wake_up_mode != 0 {
            return Err(Error::abort(
                "fair locking is not supported: only the normal wake_up_mode is supported",
            ));
        }
        // Reject unknown operations. This also rejects TiKV's shared locks, because StrataKV's
        // protobuf definitions omit their `Op`.
        if let Some(mutation) = request
            .mutations
            .iter()
            .find(|one| Op::try_from(one.op).is_err())
        {
            return Err(Error::abort(format!(
                "shared locks are not supported: operation {} cannot lock a key",
                mutation.op
            )));
        }
        if request.lock_only_if_exists && !request.return_values {
            return Err(Error::abort("lock_only_if_exists requires return_values"));
        }
        let keys = self.locked_keys(
            target,
            request.mutations.iter().map(|mutation| &mutation.key),
            &request.primary_lock,
        )?;
        let (start_ts, keys) = (Timestamp(request.start_version), Arc::<[Bytes]>::from(keys));
        let wanted = Wanted {
            api: target.api,
            region_id: target.header.region_id,
            keys: keys.clone(),
            for_update_ts: Timestamp(request.for_update_ts),
        };
        let ticket = self.waiters.register(start_ts, wanted);
        let read_ts = start_ts.max(Timestamp(request.for_update_ts));
        self.check_not_future(target, read_ts.max(Timestamp(request.min_commit_ts)))
            .await?;
        // Raise `max_ts` as for a read, because the response may reveal the keys' values or
        // existence at this timestamp.
        self.raise_max_ts(target, read_ts);
        let mut reported = None;
        let result = self
            .acquire(target, Arc::new(request), &keys, &ticket, &mut reported)
            .await;
        self.end_wait(target, reported).await;
        result
    }

    /// Cancels a transaction's pending lock requests that include any of the sorted `keys`. If
    /// `keys` is empty, cancels its requests in the whole region. Requests with a `for_update_ts`
    /// above `up_to` are kept. Also ends the transaction's demands. Returns whether a request was
    /// cancelled.
    pub(super) fn cancel_lock_requests(
        &self,
        target: &Target,
        start_ts: Timestamp,
        keys: &[Bytes],
        up_to: Timestamp,
    ) -> bool {
        let matches = |wanted: &Wanted| {
            let overlaps = match keys {
                [] => {
                    wanted.region_id == target.header.region_id
                        && wanted.keys.iter().all(|key| target.may_write(key))
                }
                _ => wanted
                    .keys
                    .iter()
                    .any(|key| keys.binary_search(key).is_ok()),
            };
            wanted.api == target.api && wanted.for_update_ts <= up_to && overlaps
        };
        (self.demands).withdraw(start_ts.0, |key| target.may_write(key));
        !planted!(WaiterSurvivesRollback) && self.waiters.cancel(start_ts, matches)
    }

    /// Acquires the locks, waiting if necessary. Sets `reported` to the last wait that was reported
    /// to region 1. The caller uses it to notify region 1 that the wait has ended.
    async fn acquire(
        &self,
        target: &Target,
        request: Arc<PessimisticLockRequest>,
        keys: &[Bytes],
        ticket: &Ticket,
        reported: &mut Option<WaitForEntry>,
    ) -> Result<PessimisticLockResponse> {
        let max_wait = match u64::try_from(request.wait_timeout) {
            Ok(0) => LOCK_WAIT_MAX,
            Ok(ms) => LOCK_WAIT_MAX.min(Duration::from_millis(ms)),
            Err(_) => Duration::ZERO,
        };
        let until = target.deadline().min(self.host.now() + max_wait);
        let (mut turn, mut released): (Option<Turn>, Option<LockInfo>) = (None, None);
        let txn = request.start_version;
        let demand = (keys.len() == 1).then(|| self.demands.begin(target.api, &keys[0], txn));
        loop {
            let latched = self.latch_keys(target, keys, request.encoded_len()).await?;
            // Wake the next waiter only after this request has acquired the latches. The next
            // waiter then cannot overtake this request in the latch queue.
            drop(turn.take());
            if ticket.is_cancelled() {
                let conflict = WriteConflict {
                    start_ts: request.start_version,
                    conflict_ts: request.start_version,
                    key: keys.first().cloned().unwrap_or_default(),
                    primary: request.primary_lock.clone(),
                    conflict_commit_ts: 0,
                    reason: Reason::PessimisticRetry.into(),
                };
                return Err(
                    retryable_conflict(conflict, "it has withdrawn the lock request").into(),
                );
            }
            let (safe, bytes_max, attempt) = (
                latched.snapshot.safe,
                self.options.max_response_bytes,
                request.clone(),
            );
            let computed = self.compute(
                &latched.snapshot,
                class_of(keys.len()),
                target,
                move |reader| pessimistic_lock(reader, &attempt, safe, bytes_max),
            );
            let computed = computed.await;
            let now = self.host.now();
            let wanted = (target.api, keys);
            // If the key is reserved for another transaction, this request waits only if it would
            // still have time to take the lock after the reservation.
            let latest = until.saturating_sub(END_WAIT_TIME + HEAD_START);
            let reserved = self.claims.reserved(wanted, txn, now, latest);
            let (reserved_until, lock) = match (computed, reserved) {
                (Ok(_), Some((end, lock))) => (Some(end), lock),
                (Ok((batch, response)), None) => {
                    if let Some(lock) = released.filter(|_| target.call == Call::Streamed) {
                        self.claims.send_back(target.api, txn, &lock, now);
                        if let Some(demand) = demand {
                            demand.send_back(now);
                        }
                        return Err(locked(lock).into());
                    }
                    self.claims.grant(wanted, txn);
                    drop(demand);
                    self.host.sample_keys(
                        &latched.snapshot.store.region,
                        target.api.space(),
                        keys,
                        true,
                    );
                    return self
                        .replicate_latched(target, latched, batch, None)
                        .await
                        .map(|()| response);
                }
                (Err(Error::Keys(mut errors)), _) if errors[0].locked.is_some() => {
                    (None, errors.swap_remove(0).locked.unwrap_or_default())
                }
                (Err(error), _) => {
                    if let Error::Keys(errors) = &error
                        && let Some(conflict) = &errors[0].conflict
                    {
                        if let Some(lock) = released.filter(|lock| lock.key == conflict.key) {
                            self.claims.send_back(target.api, txn, &lock, now);
                        }
                        if let Some(demand) = demand {
                            demand.send_back(now);
                        }
                    }
                    return self.confirm(target, latched).await.and(Err(error));
                }
            };
            if now >= until {
                return self
                    .confirm(target, latched)
                    .await
                    .and(Err(locked(lock).into()));
            }
            // A wait needs no confirmed snapshot. It can outlast the leadership in any case.
            let (since, entry) = (now, wait_entry(txn, &lock));
            let mut latched = Some(latched);
            if planted!(EnqueuedAfterLatch) {
                latched = None;
                let mut has_yielded = false;
                std::future::poll_fn(|context| {
                    context.waker().wake_by_ref();
                    match std::mem::replace(&mut has_yielded, true) {
                        true => std::task::Poll::Ready(()),
                        false => std::task::Poll::Pending,
                    }
                })
                .await;
            }
            let Some(mut wait) = self.waiters.enqueue(ticket, entry, since) else {
                return Err(locked(lock).into());
            };
            if let Some(demand) = &demand {
                demand.wait(now);
            }
            drop(latched);
            self.metrics.lock_waits.increment();
            self.host.note_wait(Some(Wait::Lock));
            let woken = match reserved_until {
                // The key is free, but reserved for another transaction. Once that locks it, this
                // wait may be part of a deadlock, which is detected only for a known holder. So
                // wait briefly, and then check the key again.
                Some(end) => {
                    self.end_wait(target, reported.take()).await;
                    let end = end.min(since + HEAD_START);
                    let woken = self.within(end, &mut wait.woken).await;
                    woken.or(Some(Err(Canceled)))
                }
                None => {
                    self.wait_for_holder(target, &request, &lock, &mut wait.woken, until, reported)
                        .await?
                }
            };
            self.count_wait(since);
            let Some(woken) = woken else {
                self.metrics.lock_wait_timeouts.increment();
                return Err(locked(lock).into());
            };
            turn = woken.ok();
            if target.call == Call::Streamed {
                let waiter = (ticket, &wait_entry(request.start_version, &lock), since);
                // Dropping the old wait later would remove the new one, which has the same place.
                drop(wait);
                turn = self
                    .yield_to_older(target, waiter, turn, until, reported)
                    .await;
            }
            self.host.note_wait(None);
            released = Some(lock);
        }
    }

    /// Waits until `lock` is released, and fails in a deadlock. Returns `None` after a timeout.
    async fn wait_for_holder(
        &self,
        target: &Target,
        request: &PessimisticLockRequest,
        lock: &LockInfo,
        woken: &mut Receiver<Turn>,
        until: Duration,
        reported: &mut Option<WaitForEntry>,
    ) -> Result<Option<Result<Turn, Canceled>>> {
        let mut waking = Box::pin(self.resolve_while_waiting(target, lock, woken));
        let report_at = self.host.now() + DETECTION_DELAY;
        // A transaction that requests its first lock holds none that others could wait for. It
        // cannot be part of a deadlock, so its wait is not reported.
        if !request.is_first_lock && report_at < until {
            if let Some(turn) = self.within(report_at, &mut waking).await {
                return Ok(Some(turn));
            }
            let entry = wait_entry(request.start_version, lock);
            let earlier = reported.take_if(|earlier| earlier.key_hash != entry.key_hash);
            self.end_wait(target, earlier).await;
            *reported = Some(entry.clone());
            // If this request is woken, stop waiting for the result of deadlock detection. Region 1
            // may be slow, and later waiters are blocked until this request takes its turn.
            match select(pin!(self.detect_deadlock(entry, until)), &mut waking).await {
                Either::Left((detected, _)) => detected?,
                Either::Right((turn, _)) => return Ok(Some(turn)),
            }
        }
        Ok(self.within(until, &mut waking).await)
    }

    /// Pauses an optimistic prewrite while a key that it only checks is demanded. Later demands do not
    /// extend the pause, which takes at most half of the request's time.
    pub(super) async fn yield_to_demands(&self, target: &Target, request: &PrewriteRequest) {
        let demanded_until = || {
            let checks = request.mutations.iter().filter(|one| one.op() == Op::Lock);
            checks
                .filter_map(|check| self.demands.end(target.api, &check.key))
                .max()
        };
        if request.for_update_ts == 0
            && let Some(end) = demanded_until()
        {
            let until = end.min(self.host.now() / 2 + target.deadline() / 2);
            while self.host.now() + HEAD_START < until && demanded_until() > Some(self.host.now()) {
                Box::pin(self.pause_for_demand()).await;
            }
        }
    }

    /// Pauses a prewrite that must yield to a waiting lock request, before it checks again whether
    /// that request still demands the key.
    async fn pause_for_demand(&self) {
        let began = self.host.now();
        self.host.note_wait(Some(Wait::Lock));
        self.host.sleep_until(began + HEAD_START).await;
        self.host.note_wait(None);
        self.count_wait(began);
    }

    /// Keeps a woken streamed request queued until it is the oldest one when the lock is released,
    /// or until there has been no release for [`HEAD_START`]. It enqueues without the latch, so it
    /// can miss a release, but that only delays it by the same time.
    async fn yield_to_older(
        &self,
        target: &Target,
        (ticket, entry, since): (&Ticket, &WaitForEntry, Duration),
        mut turn: Option<Turn>,
        until: Duration,
        reported: &mut Option<WaitForEntry>,
    ) -> Option<Turn> {
        while std::mem::replace(&mut turn.as_mut()?.is_promised, true) {
            let began = self.host.now();
            if began >= until {
                break;
            }
            drop(turn);
            // The reported holder has released the lock. Do not enqueue before region 1 has
            // responded, because later waiters would be blocked if the turn came meanwhile.
            self.end_wait(target, reported.take()).await;
            let mut wait = self.waiters.enqueue(ticket, entry.clone(), since)?;
            let woken = self
                .within(until.min(began + HEAD_START), &mut wait.woken)
                .await;
            self.count_wait(began);
            turn = woken?.ok();
        }
        turn
    }

    /// Reports a wait to region 1, and fails if the wait would cause a deadlock. If region 1 is
    /// unreachable, the wait simply times out.
    async fn detect_deadlock(&self, entry: WaitForEntry, until: Duration) -> Result<()> {
        let response = self
            .host
            .coordinate(Body::BeginWait(entry.clone()), until)
            .await;
        let mut wait_chain = response.unwrap_or_default().cycle;
        let Some(last) = wait_chain.last().cloned() else {
            return Ok(());
        };
        self.metrics.deadlocks.increment();
        wait_chain.push(entry.clone());
        let deadlock = Deadlock {
            lock_ts: entry.wait_for_txn,
            lock_key: entry.key,
            deadlock_key_hash: last.key_hash,
            deadlock_key: last.key,
            wait_chain,
        };
        Err(KeyError {
            deadlock: Some(deadlock),
            ..KeyError::default()
        }
        .into())
    }

    /// Detects deadlocks that involve a blocked prewrite.
    ///
    /// If a prewrite fails only because of other transactions' locks, the client keeps retrying it.
    /// Meanwhile, the client keeps its own locks alive with heartbeats. A prewrite can therefore
    /// deadlock like a lock request, so the store reports it to region 1 as a wait. Region 1 later
    /// expires that wait by itself.
    ///
    /// A prewrite that closes a cycle gets a write conflict instead of its `locked` errors. It gets
    /// no deadlock error, because clients do not expect one from a commit.
    pub(super) async fn break_commit_deadlock(
        &self,
        target: &Target,
        request: &PrewriteRequest,
        errors: Vec<KeyError>,
    ) -> Vec<KeyError> {
        // Report only waits that can deadlock. An optimistic 1PC cannot deadlock, because it holds
        // no lock. Any other optimistic transaction waits only for older transactions. If a younger
        // transaction blocks it, its client aborts it. Reporting that case as a wait could make the
        // younger transaction fail too.
        let waits_for = |lock: &LockInfo| {
            request.for_update_ts != 0
                || (!request.try_one_pc && lock.lock_version < request.start_version)
        };
        let waits = errors
            .iter()
            .all(|error| error.locked.as_ref().is_some_and(waits_for));
        // It is enough to report only the first blocking lock. Once that lock is released, the
        // client retries, and any wait for the next lock is reported then.
        let Some(lock) = errors[0].locked.as_ref().filter(|_| waits) else {
            return errors;
        };
        let until = self.halfway(target.deadline(), PREWRITE_DETECTION_TIME);
        let entry = wait_entry(request.start_version, lock);
        if self.detect_deadlock(entry, until).await.is_ok() {
            return errors;
        }
        let writer = (
            request.start_version,
            request.primary_lock.clone(),
            request.for_update_ts,
        );
        vec![held_conflict(writer, lock, ", and waiting would deadlock")]
    }

    /// Notifies region 1 that a wait has ended. Call this before responding to the client.
    /// Otherwise region 1 could combine the stale wait with the client's next request, and detect a
    /// false deadlock.
    async fn end_wait(&self, target: &Target, reported: Option<WaitForEntry>) {
        if let Some(entry) = reported {
            let deadline = target.deadline().min(self.host.now() + END_WAIT_TIME);
            drop(self.host.coordinate(Body::EndWait(entry), deadline).await);
        }
    }

    /// Adds a wait for a lock, which ends now, to the metrics.
    fn count_wait(&self, began: Duration) {
        let waited = self.host.now().saturating_sub(began);
        self.metrics.lock_wait_micros.add(waited.as_micros() as u64);
    }
}

fn wait_entry(txn: u64, lock: &LockInfo) -> WaitForEntry {
    let mut hasher = DefaultHasher::new();
    hasher.write(&lock.key);
    // Copy the key, so that the entry does not keep the whole request's buffer alive.
    WaitForEntry {
        txn,
        wait_for_txn: lock.lock_version,
        key_hash: hasher.finish(),
        key: Bytes::copy_from_slice(&lock.key),
        wait_time: 0,
    }
}
