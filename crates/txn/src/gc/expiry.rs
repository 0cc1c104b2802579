//! Deletes the keys that have expired, in the regions that this store leads.
//!
//! A leader reads a region's index of expiring puts once after each election, and once after each
//! change of the region's range. From then on, its timers say when to read which part again, so a
//! region without due keys costs nothing.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use strata_planted_faults::planted;
use strata_raftstore::{ReadClass, SYSTEM_REGION_ID};

use super::tenures::Tenures;
use crate::command::expire::{Piece, survey};
use crate::error::Result;
use crate::mvcc::{Api, Span};
use crate::service::{Target, TxnService};

/// How often the timers are checked. The keys of a region that expire in between share one commit.
const TICK: Duration = Duration::from_millis(200);
/// While timers wait, the cluster's time is read this often, so that outages and corrected clocks are
/// noticed.
const CLOCK_AGE_MAX: Duration = Duration::from_secs(5);
/// A short outage matters only to a lock that is about to expire. The time is therefore read more often
/// while a timer is near.
const NEAR_CLOCK_AGE_MAX: Duration = Duration::from_secs(1);
const NEAR_MS: u64 = 15_000;
/// Maximum number of regions in which keys are being deleted at once.
const CONCURRENT_REGIONS: usize = 32;
/// Maximum size of the keys that one commit deletes.
const KEY_BYTES_MAX: usize = 128 << 10;
/// The job that reads the cluster's time. Other jobs are named by their region's index too.
const CLOCK: (u64, Api) = (SYSTEM_REGION_ID, Api::V1);

impl TxnService {
    pub(super) async fn expire_keys(&self) {
        let (mut tenures, mut jobs) = (Tenures::default(), FuturesUnordered::new());
        // `begun` has the jobs that are queued or running.
        let (mut queue, mut begun) = (VecDeque::new(), BTreeSet::new());
        let mut tick = self.host.now() + TICK;
        loop {
            while jobs.len() < CONCURRENT_REGIONS
                && let Some(job) = queue.pop_front()
            {
                jobs.push(self.run_job(job).map(move |has_more| (job, has_more)));
            }
            if jobs.is_empty() {
                self.host.sleep_until(tick).await;
            } else if let Some(Some((job, has_more))) = self.within(tick, jobs.next()).await {
                match has_more {
                    true => queue.push_back(job),
                    false => drop(begun.remove(&job)),
                }
            }
            if self.host.now() >= tick {
                tick = self.host.now() + TICK;
                let due = self.due_jobs(&mut tenures).into_iter();
                queue.extend(due.filter(|job| begun.insert(*job)));
            }
        }
    }

    fn due_jobs(&self, tenures: &mut Tenures) -> Vec<(u64, Api)> {
        let changed = tenures.update(self.host.cluster().led_regions());
        if !changed.is_empty() {
            self.uptime.lock().retain_regions(|id| tenures.leads(id));
        }
        for region_id in changed {
            if !planted!(ExpiryForgottenAtElection) {
                self.timers.reset(region_id);
            }
        }
        let now = self.host.now();
        let (clock_ms, age) = self.synced.clock(now);
        let (mut jobs, next_ms) = self.timers.due(clock_ms, |id| tenures.leads(id));
        let age_max = match next_ms {
            Some(next_ms) if next_ms <= clock_ms + NEAR_MS => NEAR_CLOCK_AGE_MAX,
            _ => CLOCK_AGE_MAX,
        };
        if age < age_max {
            self.uptime.lock().on_tick(now);
        } else if next_ms.is_some() {
            jobs.push(CLOCK);
        }
        jobs
    }

    /// Deletes one batch of a region's keys, and returns whether to continue at once. After a
    /// failure, the next tick tries again.
    async fn run_job(&self, index @ (region_id, api): (u64, Api)) -> bool {
        let target = self.step_target(region_id, api);
        if index == CLOCK {
            let _ = self.sync(target.deadline()).await;
            return false;
        }
        let (clock_ms, _) = self.synced.clock(self.host.now());
        let spans = self.timers.take(index, clock_ms);
        let unchanged = Vec::from_iter(spans.iter().map(|span| (span.start.clone(), 0)));
        let done = Box::pin(self.expire_spans(&target, spans, clock_ms)).await;
        let (pieces, again, has_progress) = done.unwrap_or((Vec::new(), unchanged, false));
        let has_more = self.timers.settle(index, &pieces, clock_ms);
        self.timers.note(index, again);
        has_more && has_progress
    }

    /// Returns the new pieces of these spans, the due puts that had to stay, and whether those were
    /// not all of them.
    async fn expire_spans(
        &self,
        target: &Target,
        spans: Vec<Span>,
        clock_ms: u64,
    ) -> Result<(Vec<Piece>, Vec<Piece>, bool)> {
        // A replaced leader can only miss puts that its successor finds, so no round is needed.
        let is_tentative = true;
        let snapshot = self.unsynced_snapshot(target, is_tentative).await?;
        let store = &snapshot.store;
        (self.uptime.lock()).on_leading(&store.region, store.term, self.host.now());
        let bytes_max = KEY_BYTES_MAX.min(self.options.max_entry_bytes / 16);
        let found = self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
            survey(reader, &spans, clock_ms, bytes_max)
        });
        let found = found.await?;
        drop(snapshot);
        let due = found.due.len();
        let kept = self.expire(target, found.due).await?;
        let has_progress = kept.len() < due.max(1);
        Ok((found.pieces, kept, has_progress))
    }
}
