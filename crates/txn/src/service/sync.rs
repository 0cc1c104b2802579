//! What a store learns from region 1: a recent timestamp and the safe points.
//!
//! A region's new leader does not know which reads earlier leaders have served, or which safe
//! points they have acted on. Before it serves requests, it therefore synchronizes with region 1.
//! The sync request must be sent after the election.
//!
//! After a merge, the leader lacks the same information about the absorbed region. A leader
//! therefore also synchronizes whenever its range has changed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{Either, select};
use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::stratapb::coordinate_request::Body;
use strata_proto::stratapb::{CoordinateResponse, SyncRequest};
use strata_raftstore::RegionSnapshot;

use super::{Target, TxnService};
use crate::concurrency::KeySet;
use crate::error::{Error, Result};
use crate::host::Wait;
use crate::timestamp::{SafePoints, Timestamp};

/// How far a client's timestamp may be ahead of the newest timestamp that the store has seen. A
/// timestamp far in the future would raise `max_ts`. Later async commits would then be invisible
/// until region 1's timestamps reach that value.
const AHEAD_MS_MAX: u64 = 1000;
/// How long a request waits for region 1. After this time the request fails, and the client
/// retries.
const SYNC_TIME: Duration = Duration::from_secs(3);
/// How often a request that waits for region 1 checks that this store still leads its region.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct Synced {
    state: Mutex<State>,
    /// Number of sync requests sent to region 1 so far.
    sent: AtomicU64,
    /// The sequence number of the last sync request that succeeded. The mutex is held while a
    /// request is in flight.
    succeeded: futures::lock::Mutex<u64>,
}

#[derive(Default)]
struct State {
    newest_ts: Timestamp,
    /// When `newest_ts` arrived, by this store's clock.
    newest_at: Option<Duration>,
    safe: SafePoints,
    /// The regions that this store leads, and for which it has synchronized with region 1. The GC
    /// loop removes a region's entry once this store no longer leads the region.
    regions: BTreeMap<u64, Led>,
    /// No region has garbage while the GC safe point is below this timestamp.
    garbage_from: Timestamp,
}

/// The leader's term, paired with the `version` of the region's epoch. What the leader knows about
/// the region's data is valid only while both numbers are unchanged.
pub(crate) type Tenure = (u64, u64);

pub(crate) fn tenure(region: &Region, term: u64) -> Tenure {
    let version = region.range_version();
    (term, version * u64::from(!planted!(WidenedRegionNotSynced)))
}

struct Led {
    tenure: Tenure,
    /// The region may have garbage once the GC safe point reaches this timestamp.
    garbage_from: Timestamp,
}

impl Synced {
    pub(crate) fn safe_points(&self) -> SafePoints {
        self.state.lock().safe
    }

    pub(crate) fn newest_ts(&self) -> Timestamp {
        self.state.lock().newest_ts
    }

    /// Estimates the cluster's time in milliseconds, and returns the age of the reading behind it.
    pub(crate) fn clock(&self, now: Duration) -> (u64, Duration) {
        let state = self.state.lock();
        state.newest_at.map_or((0, Duration::MAX), |at| {
            let age = now.saturating_sub(at);
            (state.newest_ts.physical_ms() + age.as_millis() as u64, age)
        })
    }

    pub(crate) fn learn(&self, response: &CoordinateResponse) {
        let mut state = self.state.lock();
        state.newest_ts = state.newest_ts.max(Timestamp(response.timestamp));
        state.safe.txn = state.safe.txn.max(Timestamp(response.txn_safe_point));
        state.safe.gc = state.safe.gc.max(Timestamp(response.gc_safe_point));
    }

    /// Notes that the region holds a write record at this timestamp.
    pub(crate) fn note_record(&self, region_id: u64, ts: Timestamp) {
        let mut state = self.state.lock();
        state.garbage_from = state.garbage_from.min(ts);
        if let Some(led) = state.regions.get_mut(&region_id) {
            led.garbage_from = led.garbage_from.min(ts);
        }
    }

    /// Returns the regions that may have garbage. The caller must begin a GC pass on each of them.
    pub(crate) fn with_garbage(&self, safe_point: Timestamp) -> Vec<u64> {
        let mut state = self.state.lock();
        if safe_point < state.garbage_from {
            return Vec::new();
        }
        let (mut due, mut next) = (Vec::new(), Timestamp::MAX);
        for (region_id, led) in &state.regions {
            match led.garbage_from <= safe_point {
                true => due.push(*region_id),
                false => next = next.min(led.garbage_from),
            }
        }
        state.garbage_from = next;
        due
    }

    /// Returns true if a region may have garbage, and clears that mark in advance. After a true
    /// result, the caller must run a GC pass on a new snapshot, and call `note_record` for the
    /// oldest record that the pass keeps.
    pub(crate) fn begin_pass(&self, region_id: u64, safe_point: Timestamp) -> bool {
        let mut state = self.state.lock();
        let led = state
            .regions
            .get_mut(&region_id)
            .filter(|led| led.garbage_from <= safe_point);
        led.map(|led| led.garbage_from = Timestamp::MAX).is_some()
    }

    pub(crate) fn retain_regions(&self, is_led: impl Fn(u64) -> bool) {
        self.state
            .lock()
            .regions
            .retain(|region_id, _| is_led(*region_id));
    }
}

impl TxnService {
    /// Raises `max_ts` to `ts` for the keys that the caller may write. Call this before a command
    /// reports their state as of `ts`, so that no transaction can later commit at or before `ts`.
    pub(super) fn raise_max_ts(&self, target: &Target, ts: Timestamp) {
        if !planted!(ObservedWithoutMaxTs) {
            self.in_flight.raise(target.api, target.writable(), ts);
        }
    }

    /// Synchronizes with region 1, and returns the safe points. Skips the synchronization if the
    /// region's leader has already synchronized for the snapshot's term and key range.
    pub(super) async fn sync_leader(
        &self,
        target: &Target,
        snapshot: &RegionSnapshot,
    ) -> Result<SafePoints> {
        let (region_id, tenure) = (snapshot.region.id, tenure(&snapshot.region, snapshot.term));
        {
            let state = self.synced.state.lock();
            if state
                .regions
                .get(&region_id)
                .is_some_and(|led| led.tenure.0 == tenure.0 && led.tenure >= tenure)
            {
                return Ok(state.safe);
            }
        }
        if !planted!(NewLeaderNotSynced) {
            Box::pin(self.sync_while_leading(target)).await?;
        }
        let mut state = self.synced.state.lock();
        if state
            .regions
            .get(&region_id)
            .is_none_or(|led| led.tenure < tenure)
        {
            state.garbage_from = Timestamp::ZERO;
            state.regions.insert(
                region_id,
                Led {
                    tenure,
                    garbage_from: Timestamp::ZERO,
                },
            );
        }
        Ok(state.safe)
    }

    /// Refuses a timestamp that region 1 has not allocated yet.
    pub(super) async fn check_not_future(&self, target: &Target, ts: Timestamp) -> Result<()> {
        let is_ahead = || ts.physical_ms() > self.synced.newest_ts().physical_ms() + AHEAD_MS_MAX;
        if !is_ahead() || planted!(FutureTimestampAccepted) {
            return Ok(());
        }
        Box::pin(self.sync_while_leading(target)).await?;
        match is_ahead() {
            true => Err(Error::abort(format!(
                "timestamp {ts} is in the future: the current timestamp is {}",
                self.synced.newest_ts()
            ))),
            false => Ok(()),
        }
    }

    /// Like [`TxnService::check_not_future`], but allows `Timestamp::MAX`, which reads the latest
    /// version. If the caller may not write all of `keys`, it cannot raise their `max_ts` itself,
    /// so this waits until a timestamp from region 1 has done so.
    pub(super) async fn check_read_ts(
        &self,
        target: &Target,
        keys: &KeySet<'_>,
        ts: Timestamp,
    ) -> Result<()> {
        if ts == Timestamp::MAX {
            return Ok(());
        }
        self.check_not_future(target, ts).await?;
        if target.may_write_all(keys) {
            return Ok(());
        }
        while ts > self.synced.newest_ts() {
            let current_ts = self.current_ts(target).await?;
            if ts <= current_ts {
                break;
            }
            let ahead = Duration::from_millis(ts.physical_ms() - current_ts.physical_ms() + 1);
            let reached_at = target.deadline().min(self.host.now() + ahead);
            self.host.note_wait(Some(Wait::Timestamp));
            self.host.sleep_until(reached_at).await;
            self.host.note_wait(None);
            if self.host.now() >= target.deadline() {
                return Err(Error::unavailable(format!(
                    "region 1 has not reached timestamp {ts} yet"
                )));
            }
        }
        Ok(())
    }

    /// Returns a timestamp that region 1 allocates during this call. Also refreshes the safe
    /// points.
    pub(crate) async fn current_ts(&self, target: &Target) -> Result<Timestamp> {
        Box::pin(self.sync_while_leading(target)).await?;
        Ok(self.synced.newest_ts())
    }

    /// Like [`TxnService::sync`], but fails with a region error once this store no longer leads the
    /// target region. The client then looks for the new leader. If the error only said that region
    /// 1 is unavailable, the client would keep retrying at this store, which may be isolated.
    async fn sync_while_leading(&self, target: &Target) -> Result<()> {
        let sync = pin!(self.sync(target.deadline()));
        let mut sync = pin!(self.waiting(Wait::Timestamp, sync));
        loop {
            let check_at = self.host.now() + LEADER_CHECK_INTERVAL;
            if let Some(result) = self.within(check_at, &mut sync).await {
                return result;
            }
            // Keep polling the sync request during the leadership check, because other callers may
            // be waiting for that request.
            match select(&mut sync, pin!(self.request_snapshot(target, false))).await {
                Either::Left((Ok(()), _)) => return Ok(()),
                Either::Left((failure, check)) => return check.await.and(failure),
                Either::Right((checked, _)) => drop(checked?),
            }
        }
    }

    /// Fetches a timestamp and the safe points from region 1. The request to region 1 is always
    /// sent after this call begins. Concurrent callers can share one request.
    pub(crate) async fn sync(&self, deadline: Duration) -> Result<()> {
        let deadline = deadline.min(self.host.now() + SYNC_TIME);
        let unavailable =
            |why: &str| Error::unavailable(format!("cannot get a timestamp from region 1: {why}"));
        let sent_before = self.synced.sent.load(Ordering::SeqCst);
        let turn = self.within(deadline, self.synced.succeeded.lock()).await;
        let mut succeeded = turn.ok_or_else(|| unavailable("timed out"))?;
        if *succeeded > sent_before {
            return Ok(());
        }
        let number = self.synced.sent.fetch_add(1, Ordering::SeqCst) + 1;
        let response = self
            .host
            .coordinate(Body::Sync(SyncRequest {}), deadline)
            .await;
        let response = response.map_err(|why| unavailable(&why))?;
        self.in_flight
            .raise_to_allocated(Timestamp(response.timestamp));
        self.synced.learn(&response);
        let (clock_ms, now) = (Timestamp(response.timestamp).physical_ms(), self.host.now());
        self.synced.state.lock().newest_at = Some(now);
        self.uptime.lock().on_answer(clock_ms, now);
        *succeeded = number;
        Ok(())
    }
}
