//! Monitors the latency of Raft log syncs. A slow disk delays all writes. If the disk hangs,
//! regions led by this store complete no writes, while their heartbeats continue and prevent an
//! election.
//!
//! A slow disk is logged once, and again when it recovers.
//!
//! If the disk hangs, this store transfers its leaders away in two steps. First it moves the
//! regions whose writes a majority has committed without this disk; the stores that take over are
//! evidently healthy. Then it moves the regions that have a majority on those stores, because their
//! next write would hang here. Leaders stay if other disks hang too, or if too few stores are up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slog::{Logger, info, warn};
use strata_proto::metapb::PeerRole;
use strata_raftstore::{RegionSummary, StoreHandle};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::cluster::transfer_leaders::transfer_leaders_to;
use crate::disk::DiskSpace;
use crate::metrics::ServerMetrics;

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of samples over which the sync latency is averaged.
const SAMPLES: usize = 20;
/// Minimum number of syncs for a meaningful average.
const SYNCS_MIN: u64 = 5;
/// Average latency at which the disk counts as slow. It recovers when the average falls below half
/// of this.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(100);
/// A sync that takes this long counts as hanging.
const HANGING_SYNC: Duration = Duration::from_secs(3);
/// Timeout for the leader transfers.
const TRANSFER_TIME: Duration = Duration::from_secs(3);

/// Samples the syncs until the node stops.
pub(crate) async fn watch_log_disk(
    cluster: Arc<Cluster>,
    store: StoreHandle,
    disk: DiskSpace,
    metrics: Arc<ServerMetrics>,
    logger: Logger,
    mut stopping: watch::Receiver<bool>,
) {
    let mut times = SyncTimes::default();
    while !*stopping.borrow() {
        let stored = store.metrics();
        let (count, sum) = stored.write_stages.log_syncs();
        let since = stored.log_syncs_in_progress.oldest();
        let in_flight = since.map_or(Duration::ZERO, |since| store.now().saturating_sub(since));
        let event = times.add_sample(count, sum, in_flight);
        metrics
            .log_sync_seconds
            .set(times.mean().max(in_flight).as_secs_f64());
        let dir = disk.dir().display().to_string();
        match event {
            Some(SyncEvent::Slow(mean)) => warn!(logger,
                "the disk is slow: writes are waiting for Raft log syncs";
                "sync_ms" => mean.as_millis() as u64, "folder" => dir),
            Some(SyncEvent::Recovered) => info!(logger, "Raft log sync latency is back to normal"),
            Some(SyncEvent::Hangs) => {
                warn!(logger, "the disk is unresponsive: transferring leadership of regions with writes to other nodes";
                    "sync_ms" => in_flight.as_millis() as u64, "folder" => dir);
                transfer_stuck_leaders(&cluster, &store, &logger).await;
            }
            None => {}
        }
        tokio::select! {
            () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
            _ = stopping.changed() => return,
        }
    }
}

async fn transfer_stuck_leaders(cluster: &Cluster, store: &StoreHandle, logger: &Logger) {
    let others: BTreeSet<u64> = cluster.others().into_iter().collect();
    let end = Instant::now() + TRANSFER_TIME;
    // Select regions with committed but unapplied entries. Such an entry waits for this disk, so a
    // majority must have synced it on working disks.
    let waits = |region: &RegionSummary| {
        let state = store.region_state(region.region.id);
        state.is_some_and(|state| state.applied_index < state.committed_index)
    };
    let healthy = transfer_leaders_to(cluster, store, &others, waits, end, logger).await;
    let has_majority = |region: &RegionSummary| {
        let voters = region.region.peers.iter();
        let voters = voters.filter(|peer| peer.role() == PeerRole::Voter);
        let (all, is_healthy): (Vec<_>, Vec<_>) = voters
            .map(|peer| (peer.store_id, healthy.contains(&peer.store_id)))
            .unzip();
        is_healthy
            .into_iter()
            .filter(|is_healthy| *is_healthy)
            .count()
            > all.len() / 2
    };
    transfer_leaders_to(cluster, store, &healthy, has_majority, end, logger).await;
}

/// A change in the log disk's condition that should be logged.
#[derive(Debug, PartialEq, Eq)]
enum SyncEvent {
    /// Syncs take this long on average.
    Slow(Duration),
    /// Syncs are fast again.
    Recovered,
    /// A sync is not completing.
    Hangs,
}

/// The latest samples of syncs.
#[derive(Debug, Default)]
struct SyncTimes {
    /// Cumulative number and duration of syncs at each sample, oldest first.
    samples: Vec<(u64, Duration)>,
    is_slow: bool,
    /// Number of samples to wait before reporting a hang again. Each report retries the leader
    /// transfers, in case other stores have recovered.
    quiet_samples: usize,
}

impl SyncTimes {
    /// Adds a sample. `count` and `sum` are the number and total duration of completed syncs, and
    /// `in_flight` is the age of the oldest pending sync.
    fn add_sample(&mut self, count: u64, sum: Duration, in_flight: Duration) -> Option<SyncEvent> {
        if let Some((before, _)) = self.samples.last() {
            assert!(
                *before <= count,
                "the count of syncs fell: {before} -> {count}"
            );
        }
        if self.samples.len() > SAMPLES {
            self.samples.remove(0);
        }
        self.samples.push((count, sum));
        self.quiet_samples = self.quiet_samples.saturating_sub(1);
        if in_flight >= HANGING_SYNC {
            let is_due = self.quiet_samples == 0;
            self.quiet_samples = if is_due { SAMPLES } else { self.quiet_samples };
            return is_due.then_some(SyncEvent::Hangs);
        }
        let mean = self.mean();
        let was_slow = self.is_slow;
        self.is_slow = match was_slow {
            true => mean >= SLOW_SYNC / 2,
            false => mean >= SLOW_SYNC,
        };
        match (was_slow, self.is_slow) {
            (false, true) => Some(SyncEvent::Slow(mean)),
            (true, false) => Some(SyncEvent::Recovered),
            _ => None,
        }
    }

    /// Returns the average duration of the recent syncs, or zero if there were too few.
    fn mean(&self) -> Duration {
        let [(first, before), .., (last, sum)] = self.samples[..] else {
            return Duration::ZERO;
        };
        match last - first {
            count if count >= SYNCS_MIN => {
                let count = u32::try_from(count).unwrap_or(u32::MAX);
                sum.saturating_sub(before) / count
            }
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn slow_disk_and_its_recovery_are_each_reported_once() {
        let mut times = SyncTimes::default();
        let (mut count, mut sum) = (1000, 1000 * MS);
        let mut sample = |syncs: u64, each: Duration| {
            count += syncs;
            sum += each * syncs as u32;
            times.add_sample(count, sum, Duration::ZERO)
        };
        assert_eq!(sample(0, MS), None);
        assert_eq!(sample(100, MS), None);
        assert_eq!(sample(4, 900 * MS), None, "the others were quick");
        for _ in 0..SAMPLES {
            assert_eq!(sample(0, MS), None);
        }
        assert_eq!(sample(4, 900 * MS), None, "too few");
        assert_eq!(sample(1, 900 * MS), Some(SyncEvent::Slow(900 * MS)));
        assert_eq!(sample(1, 300 * MS), None);
        assert_eq!(sample(100, MS), Some(SyncEvent::Recovered));
    }

    #[test]
    fn hanging_sync_is_reported_periodically() {
        let mut times = SyncTimes::default();
        let mut sample = |in_flight| times.add_sample(10, 10 * MS, in_flight);
        assert_eq!(sample(HANGING_SYNC - MS), None);
        for _ in 0..3 {
            assert_eq!(sample(HANGING_SYNC), Some(SyncEvent::Hangs));
            for _ in 1..SAMPLES {
                assert_eq!(sample(HANGING_SYNC), None);
            }
        }
        // Reports stay rate-limited even if one sync completes and another one hangs.
        assert_eq!(sample(HANGING_SYNC), Some(SyncEvent::Hangs));
        assert_eq!(sample(Duration::ZERO), None);
        assert_eq!(sample(HANGING_SYNC), None);
    }
}
