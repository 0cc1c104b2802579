//! The calls of the change feed. The store keeps no position for a consumer, and never waits for one.
//!
//! Unless a survey is held, both calls first raise `max_ts` to `to_ts`. Every commit up to that timestamp is then applied, has
//! a stored lock, or is in flight. The caller must have checked the grants.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use strata_keys::is_before;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::{ApiVersion, Context};
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, FeedCursor, FeedLock, FeedRange, FeedSpace, SurveyRequest,
    SurveyResponse, SurveyedReplica,
};
use strata_raftstore::{Journal, ReadClass};
use strata_storage::{keys, read_apply_state, read_region_state};

use super::admit::STORED_KEY_BYTES_MAX;
use super::{Snapshot, Target, TxnService};
use crate::command::changes::{self, Locks, api_of, boundaries, records_max};
use crate::concurrency::KeySet;
use crate::error::{Error, Refusal, Result};
use crate::mvcc::{Api, Reader};
use crate::timestamp::Timestamp;

/// Maximum time for which one call enables the journal.
const JOURNAL_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// A lock is resolved or pushed only after it has held a feed back for this long, because a push
/// makes its transaction retry the commit.
const BLOCKED_MS_MIN: u64 = 1000;
/// Maximum time that one call spends on such locks.
const UNBLOCK_TIME: Duration = Duration::from_millis(500);
/// Maximum number of pushes that the store remembers.
const PUSHES_MAX: usize = 1024;
/// Maximum time for which a survey is held.
const HOLD_TIME_MAX: Duration = Duration::from_secs(60);
/// The memory that is reserved for a held survey, including its call's task and HTTP/2 stream, and for
/// each of its regions. It also keeps this many copies of its range.
const HELD_BYTES: usize = 10 << 10;
const HELD_REGION_BYTES: usize = 256;
const HELD_RANGE_COPIES: usize = 3;

impl TxnService {
    /// Changes: returns a page of a region's changes. `is_admin` says whether the caller may write all keys.
    pub fn changes(
        &self,
        request: ChangesRequest,
        is_admin: bool,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<ChangesResponse, Refusal>> {
        Box::pin(async move {
            let result = self
                .read_changes(Arc::new(request), is_admin, deadline)
                .await;
            let is_final = || self.host.cluster().serves_damaged();
            result.map_err(|error| error.into_refusal().for_damage(true, is_final))
        })
    }

    /// Survey: returns where the logs of this store's replicas end, or waits for a change.
    pub fn survey(
        &self,
        request: SurveyRequest,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<SurveyResponse, Refusal>> {
        Box::pin(async move {
            let result = self.read_views(request, deadline).await;
            result.map_err(Error::into_refusal)
        })
    }

    /// Returns the store's journal.
    #[must_use]
    pub fn journal(&self) -> Arc<Journal> {
        self.host.cluster().replicas().journal.clone()
    }

    fn admit_feed(&self, ranges: &[FeedRange], journal_ms: u64) -> Result<()> {
        let is_valid = |range: &FeedRange| {
            FeedSpace::try_from(range.space).is_ok()
                && is_before(&range.start, &range.end)
                && range.start.len().max(range.end.len()) <= STORED_KEY_BYTES_MAX + 1
        };
        if ranges.is_empty()
            || !ranges.is_sorted_by(|a, b| a.space < b.space)
            || !ranges.iter().all(is_valid)
        {
            return Err(Error::abort(
                "expected ranges that are not empty, in distinct and ascending key spaces",
            ));
        }
        let time = JOURNAL_TIME_MAX.min(Duration::from_millis(journal_ms));
        if !time.is_zero() {
            self.journal().keep_until(self.host.now() + time);
        }
        Ok(())
    }

    /// Raises `max_ts` through `sync`, so that a user with grants cannot move others' commits into the future.
    async fn reach<T>(&self, to_ts: u64, sync: impl Future<Output = Result<T>>) -> Result<()> {
        let is_ahead = || to_ts > self.in_flight.max_ts().0 && !planted!(FeedWithoutMaxTs);
        if is_ahead() {
            sync.await?;
        }
        if is_ahead() {
            return Err(Error::abort(format!("timestamp {to_ts} is in the future")));
        }
        Ok(())
    }

    async fn read_changes(
        &self,
        request: Arc<ChangesRequest>,
        is_admin: bool,
        deadline: Duration,
    ) -> Result<ChangesResponse> {
        self.admit_feed(&request.ranges, request.journal_ms)?;
        // Unlike API v1, API v2 is admitted in every cluster. Each range names its own API.
        let context = Context {
            api_version: ApiVersion::V2.into(),
            ..request.context.clone().unwrap_or_default()
        };
        let target = self.admit(context, deadline).await?;
        let (snapshot, locks) = if request.resume.is_some() {
            (self.snapshot(&target).await?, None)
        } else if request.is_recopy && !planted!(RecopyWithoutLatch) {
            let snapshot = self.latch_region(&target).await?.snapshot;
            (snapshot, None)
        } else {
            // An administrator can raise `max_ts` with any read, and so need not wait for region 1.
            // As in a read, it must then itself ensure that the timestamp is not slightly in the future.
            if is_admin && !planted!(FeedWithoutMaxTs) {
                let to_ts = Timestamp(request.to_ts);
                self.check_not_future(&target, to_ts).await?;
                self.raise_max_ts(&target, to_ts);
            }
            let (snapshot, locks) = self.resolved_snapshot(&target, &request).await?;
            (snapshot, Some(locks))
        };
        // Garbage collection removes deletions, so every page needs this check.
        if request.from_ts < snapshot.safe.gc.0 {
            return Ok(ChangesResponse {
                passed_safe_point: snapshot.safe.gc.0,
                ..ChangesResponse::default()
            });
        }
        let (journal, to_ts) = (self.journal(), request.to_ts);
        let read = self.compute(&snapshot, ReadClass::Scan, &target, move |reader| {
            let cursor = cursor_of(reader)?;
            Ok((
                changes::page(reader, &journal, &request, cursor.index)?,
                cursor,
            ))
        });
        let (found, cursor) = read.await?;
        self.metrics.feed_records.add(found.records as u64);
        if found.is_scan {
            self.metrics.feed_scan_requests.increment();
        } else {
            self.metrics.feed_journal_requests.increment();
        }
        let mut response = ChangesResponse {
            page: Some(found.page),
            resume: found.resume,
            is_scan: found.is_scan,
            ..ChangesResponse::default()
        };
        if let Some(Locks {
            exist,
            blocking,
            delay,
        }) = locks
        {
            response.delay = (!delay.ranges.is_empty()).then_some(delay);
            let oldest = blocking.first_key_value();
            response.cursor = Some(FeedCursor {
                has_locks: exist,
                ..cursor
            });
            response.resolved_ts = oldest.map_or(to_ts, |((bound, ..), _)| *bound);
            assert!(
                response.resolved_ts <= to_ts,
                "a read up to {to_ts} resolves {}",
                response.resolved_ts
            );
            // A survey could otherwise call the region quiet, and the feed would pass the lock.
            assert!(
                exist || response.resolved_ts == to_ts,
                "a cursor without locks resolves only {} of {to_ts}",
                response.resolved_ts
            );
            response.oldest_lock = oldest.map(|(_, locks)| FeedLock {
                key: locks[0].key.clone(),
                start_ts: locks[0].lock_version,
            });
        }
        Ok(response)
    }

    /// Takes a snapshot that has a version or a lock for every commit up to `to_ts`.
    async fn resolved_snapshot(
        &self,
        target: &Target,
        request: &Arc<ChangesRequest>,
    ) -> Result<(Snapshot, Locks)> {
        let to_ts = Timestamp(request.to_ts);
        self.reach(to_ts.0, self.current_ts(target)).await?;
        for range in &request.ranges {
            let Some(api) = api_of(range).filter(|_| !planted!(FeedIgnoresInFlight)) else {
                continue;
            };
            let keys = KeySet::Range(&range.start, &range.end);
            let ts = if planted!(FeedWithoutMaxTs) {
                Timestamp::MAX
            } else {
                to_ts
            };
            for blocker in
                self.in_flight
                    .begin_read((api, target.header.region_id), &keys, None, ts)
            {
                if self
                    .within(target.deadline(), blocker.ended)
                    .await
                    .is_none()
                {
                    return Err(Error::unavailable(
                        "a write in the region has not completed",
                    ));
                }
            }
        }
        let (snapshot, mut locks) = self.snapshot_with_locks(target, request).await?;
        let is_old = |bound: u64| {
            Timestamp(bound.max(request.from_ts)).physical_ms() + BLOCKED_MS_MIN
                <= to_ts.physical_ms()
        };
        if !locks.blocking.keys().any(|(bound, ..)| is_old(*bound)) {
            return Ok((snapshot, locks));
        }
        drop(snapshot);
        locks.blocking.retain(|(bound, ..), _| is_old(*bound));
        self.unblock(target, locks, to_ts).await;
        self.snapshot_with_locks(target, request).await
    }

    async fn snapshot_with_locks(
        &self,
        target: &Target,
        request: &Arc<ChangesRequest>,
    ) -> Result<(Snapshot, Locks)> {
        // Otherwise a commit up to `to_ts` could still begin after the snapshot.
        let max_ts = self.in_flight.max_ts().0;
        assert!(
            request.to_ts <= max_ts || planted!(FeedWithoutMaxTs),
            "locks are read up to {}, but max_ts is {max_ts}",
            request.to_ts
        );
        let (snapshot, request) = (self.snapshot(target).await?, request.clone());
        let pushes = self.feed_pushes.lock().clone();
        let locks = self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
            changes::locks(reader, &request, &pushes)
        });
        let locks = locks.await?;
        Ok((snapshot, locks))
    }

    /// Resolves the locks of ended transactions, and pushes live ones past `to_ts`. A transaction that
    /// cannot be pushed delays only its own keys, so the others are still tried.
    async fn unblock(&self, target: &Target, locks: Locks, to_ts: Timestamp) -> Option<()> {
        let mut target = target.clone();
        target.header.deadline = self.halfway(target.deadline(), UNBLOCK_TIME);
        for ((_, start_ts, api), locks) in locks.blocking {
            target.api = api;
            for lock in self.settle_hidden(&target, locks).await.ok()? {
                let ts = to_ts.min(self.synced.newest_ts()).0;
                if !self.push_past(&target, &lock, ts).await.ok()? {
                    break;
                }
                let mut shared = self.feed_pushes.lock();
                let pushes = Arc::make_mut(&mut shared);
                if pushes.len() >= PUSHES_MAX {
                    pushes.clear();
                }
                pushes.insert((api, start_ts, lock.primary_lock), ts);
            }
        }
        Some(())
    }

    async fn read_views(
        &self,
        request: SurveyRequest,
        deadline: Duration,
    ) -> Result<SurveyResponse> {
        self.admit_feed(&request.ranges, request.journal_ms)?;
        let peer = request.context.as_ref().and_then(|context| context.peer);
        if peer.map(|peer| peer.store_id) != Some(self.host.store_id()) {
            return Err(Error::unavailable("the survey is meant for another store"));
        }
        if !self.host.cluster().has_intact_logs() {
            return Err(Error::unavailable("the store does not take part in Raft"));
        }
        self.metrics.feed_surveys.increment();
        if request.hold_ms != 0 {
            return Ok(self.hold(&request, deadline).await.unwrap_or_default());
        }
        Box::pin(self.reach(request.to_ts, self.sync(deadline))).await?;
        // A commit leaves this list only after it has entered the log, so the views are read later.
        let busy = self.in_flight.regions_up_to(Timestamp(request.to_ts));
        let regions = self.host.cluster().replicas();
        let mut spans = Vec::from_iter(request.ranges.iter().map(boundaries));
        spans.sort_unstable();
        let (mut response, mut next) = (SurveyResponse::default(), request.start);
        for [start, end] in spans {
            let start = start.max(next.clone());
            if !is_before(&start, &end) {
                continue;
            }
            for local in regions.between(&start, &end) {
                let (region_id, last_index) = (local.region.id, local.view.last_index());
                let is_settled = local.leads()
                    && (!busy.contains(&region_id) || planted!(SurveyIgnoresInFlight));
                response.replicas.push(SurveyedReplica {
                    region_id,
                    last_index,
                    settled_term: if is_settled { local.view.term() } else { 0 },
                });
                next = local.region.end_key.clone();
                if next.is_empty() || response.replicas.len() >= records_max(request.records_max) {
                    return Ok(SurveyResponse { next, ..response });
                }
            }
        }
        Ok(response)
    }

    /// Waits for a change after the request's cursors. Returns `None` if the caller must poll.
    async fn hold(&self, request: &SurveyRequest, deadline: Duration) -> Option<SurveyResponse> {
        let [range] = &request.ranges[..] else {
            return None;
        };
        let [start, end] = boundaries(range);
        let (start, end) = keys::data_range(&start, &end);
        let bytes = HELD_BYTES
            + HELD_REGION_BYTES * request.cursors.len()
            + HELD_RANGE_COPIES * (start.len() + end.len());
        let keys = (api_of(range)? == Api::V2, start.into(), end.into());
        let (journal, now) = (self.journal(), self.host.now());
        let _memory = journal.subscriptions.reserve(bytes)?;
        let mut changes = FuturesUnordered::new();
        for cursor in &request.cursors {
            let regions = self.host.cluster().replicas();
            let local = regions.get(cursor.region_id)?;
            let subscription = journal.subscriptions.subscribe(local, &keys, now)?;
            changes.push(async move {
                SurveyedReplica {
                    last_index: subscription.changed_after(cursor.last_index).await,
                    ..*cursor
                }
            });
        }
        let until = deadline.min(now + HOLD_TIME_MAX.min(Duration::from_millis(request.hold_ms)));
        let changed = self.within(until, changes.next()).await;
        Some(SurveyResponse {
            replicas: Vec::from_iter(changed.flatten()),
            was_held: true,
            ..SurveyResponse::default()
        })
    }
}

/// Reads the cursor from the snapshot itself, which may be ahead of the published region.
fn cursor_of(reader: &Reader<'_>) -> Result<FeedCursor> {
    let unreadable = |error| Error::unavailable(format!("cannot read the region's state: {error}"));
    let applied = read_apply_state(reader.view, reader.region.id).map_err(unreadable)?;
    let state = read_region_state(reader.view, reader.region.id).map_err(unreadable)?;
    match (applied, state.and_then(|state| state.region)) {
        (Some(applied), Some(region)) if region.region_epoch == reader.region.region_epoch => {
            Ok(FeedCursor {
                region: Some(region),
                index: applied.applied_index,
                term: applied.applied_term,
                has_locks: false,
            })
        }
        _ => Err(Error::unavailable("the region is changing")),
    }
}
