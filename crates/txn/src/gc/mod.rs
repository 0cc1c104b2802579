//! A store's part in garbage collection. The [`Coordinator`](crate::Coordinator) runs the rounds.
//!
//! * Report: the store sends its progress and its oldest live transaction to region 1, and learns
//!   the safe points.
//! * Resolve: while a round is open, the store resolves the locks up to the transaction safe point
//!   in each region that it leads (`resolve`).
//! * Collect: the store deletes the versions that no read at or after the GC safe point can see.
//!   The deletions go through the Raft log. A compaction filter would be cheaper, but the data
//!   engine has no WAL, so it replays the Raft log after a crash. The replayed commands would then
//!   see different data, depending on what the filter had dropped.
//! * Sweep: independently of the rounds, the store resolves expired locks (`sweep`).
//! * Expire: it also deletes the keys whose time has passed (`expiry`).
//!
//! Invariant: versions up to a timestamp are deleted only once no older lock remains anywhere in
//! the cluster. Otherwise GC could delete a primary's commit record while one of its secondary
//! locks remains, and that lock would then be wrongly rolled back.

mod expiry;
mod live;
mod options;
mod pace;
mod resolve;
mod sweep;
mod tenures;
mod timers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join4};
use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::stratapb::GcReport;
use strata_proto::stratapb::coordinate_request::Body;
use strata_raftstore::{ReadClass, RequestHeader};

pub(crate) use live::LiveTransactions;
pub use options::GcOptions;
use pace::{Pace, Rests};
pub(crate) use timers::Timers;

use crate::command::collect::{Pass, collect};
use crate::coordinator::Coverage;
use crate::error::Result;
use crate::host::LedRegions;
use crate::mvcc::{Api, ReadAt};
use crate::service::{Call, Target, TxnService};
use crate::timestamp::Timestamp;

/// Timeout for one step of GC: a report, a batch of lock resolution, or a batch of deletions.
const STEP_TIME: Duration = Duration::from_secs(5);
/// Maximum number of resolved ranges in one report.
const REPORTED_RANGES_MAX: usize = 4096;

/// This store's progress in the latest GC round that the store has learned about.
#[derive(Default)]
struct Progress {
    round: Timestamp,
    resolved: Coverage,
    failure: String,
}

impl TxnService {
    /// Collects garbage and deletes expired keys, for as long as the future is polled.
    pub fn collect_garbage(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let progress = Mutex::new(Progress::default());
            // Send the reports from a separate loop, so that a long GC pass does not delay
            // reporting this store's live transactions.
            let reporting = async {
                loop {
                    self.pause().await;
                    self.report(&progress).await;
                }
            };
            let working = async {
                let mut led = LedRegions::default();
                loop {
                    self.pause().await;
                    self.resolve_regions(&progress).await;
                    self.collect_regions(&progress, &mut led).await;
                }
            };
            join4(reporting, working, self.sweep_locks(), self.expire_keys())
                .await
                .0
        })
    }

    async fn pause(&self) {
        self.host
            .sleep_until(self.host.now() + self.options.gc.report_interval())
            .await;
    }

    async fn report(&self, progress: &Mutex<Progress>) {
        let oldest_live = self.live.oldest(self.host.now(), self.safe_points().txn);
        let mut report = {
            let progress = progress.lock();
            GcReport {
                store_id: self.host.store_id(),
                round: progress.round.0,
                resolved: progress.resolved.ranges(),
                oldest_live_ts: oldest_live.unwrap_or_default().0,
                failure: progress.failure.clone(),
            }
        };
        loop {
            let rest = (report.resolved).split_off(REPORTED_RANGES_MAX.min(report.resolved.len()));
            let (part, deadline) = (Body::GcReport(report.clone()), self.host.now() + STEP_TIME);
            // A failure is ignored, because the next report repeats the information.
            let Ok(response) = self.host.coordinate(part, deadline).await else {
                return;
            };
            self.synced.learn(&response);
            if rest.is_empty() {
                return;
            }
            report.resolved = rest;
        }
    }

    async fn resolve_regions(&self, progress: &Mutex<Progress>) {
        let safe = self.safe_points();
        if safe.txn == safe.gc {
            let mut progress = progress.lock();
            (progress.resolved, progress.failure) = Default::default();
            return;
        }
        if progress.lock().round != safe.txn {
            *progress.lock() = Progress {
                round: safe.txn,
                ..Progress::default()
            };
        }
        let (mut failure, mut has_progress) = (String::new(), false);
        let led = self.host.cluster().led_regions();
        let mut pace = Pace::new(&*self.host, self.options.gc, led.len());
        for (region, _) in led.iter() {
            if progress
                .lock()
                .resolved
                .covers(&region.start_key, &region.end_key)
            {
                continue;
            }
            pace.next(&*self.host).await;
            match self.resolve_region(region.id, safe.txn).await {
                Ok((start, end)) => {
                    progress.lock().resolved.add(start, end);
                    has_progress = true;
                }
                Err(error) => failure = format!("region {}: {error}", region.id),
            }
        }
        progress.lock().failure = failure;
        if has_progress {
            self.report(progress).await;
        }
    }

    /// Collects the garbage of all regions. `listed` holds the regions that this store led when
    /// this function last ran.
    async fn collect_regions(&self, progress: &Mutex<Progress>, listed: &mut LedRegions) {
        let safe_point = || match planted!(CollectedBeforeRoundEnds) {
            true => progress.lock().round,
            false => self.safe_points().gc,
        };
        // `due` lists the regions that need a GC pass. A region is omitted until its leader has
        // synchronized with region 1 in the current term. That happens at the latest in the next GC
        // round, when the leader resolves the region's locks.
        let due = match safe_point() {
            Timestamp::ZERO => Vec::new(),
            safe_point => self.synced.with_garbage(safe_point),
        };
        let earlier = std::mem::replace(listed, self.host.cluster().led_regions());
        if !Arc::ptr_eq(&earlier, listed) || !due.is_empty() {
            let led = BTreeSet::from_iter(listed.iter().map(|(region, _)| region.id));
            self.synced
                .retain_regions(|region_id| led.contains(&region_id));
        }
        drop(earlier);
        let mut pace = Pace::new(&*self.host, self.options.gc, due.len());
        let mut rests = Rests::new(self.host.now(), self.options.gc);
        for region_id in due {
            pace.next(&*self.host).await;
            let safe_point = safe_point();
            if !self.synced.begin_pass(region_id, safe_point) {
                continue;
            }
            self.metrics.gc_passes.increment();
            for api in Api::ALL {
                // If the GC pass fails, act as if it had kept a record with timestamp 0. The region
                // then still counts as having garbage, and the pass is repeated.
                let kept = self
                    .collect_region(region_id, api, safe_point, &mut rests)
                    .await
                    .unwrap_or(Some(Timestamp::ZERO));
                if let Some(ts) = kept {
                    self.synced.note_record(region_id, ts);
                }
            }
        }
    }

    /// Collects one region's garbage. Returns the lowest record timestamp that is above the safe
    /// point.
    async fn collect_region(
        &self,
        region_id: u64,
        api: Api,
        safe_point: Timestamp,
        rests: &mut Rests,
    ) -> Result<Option<Timestamp>> {
        let mut pass = Pass::default();
        while !pass.is_done {
            let target = self.step_target(region_id, api);
            let snapshot = self.snapshot(&target).await?;
            assert!(
                safe_point <= snapshot.safe.gc || planted!(CollectedBeforeRoundEnds),
                "collecting up to {safe_point}, but reads are served from {}",
                snapshot.safe.gc
            );
            let slice = self.compute(&snapshot, ReadClass::Scan, &target, move |reader| {
                collect(reader, pass.clone(), safe_point)
            });
            let began = self.host.now();
            let batch;
            (batch, pass) = slice.await?;
            let rest = rests.after_read(self.host.now(), self.host.now() - began);
            self.replicate(&target, snapshot, batch, ()).await?;
            self.metrics
                .gc_deleted_versions
                .add(std::mem::take(&mut pass.deleted));
            self.metrics
                .gc_corrupt_keys
                .add(std::mem::take(&mut pass.corrupt));
            if let Some(end) = rest {
                self.host.sleep_until(end).await;
            }
        }
        Ok(pass.oldest_kept)
    }

    /// Returns the target of one step of background work in a region that this store leads. It
    /// matches the region at any epoch.
    fn step_target(&self, region_id: u64, api: Api) -> Target {
        Target {
            header: RequestHeader {
                region_id,
                deadline: self.host.now() + STEP_TIME,
                ..RequestHeader::default()
            },
            api,
            call: Call::Unary,
            grants: None,
            may_use_reserve: false,
            read: ReadAt::default(),
        }
    }
}
