//! Watches how long syncs of the raft log take. A slow disk delays all writes. With a disk that hangs,
//! regions led here answer no writes, while their heartbeats go on and prevent an election.
//!
//! Slow   Logs a line when the disk becomes slow, and another when it has recovered.
//! Hang   Transfers leaders away. First those of regions with writes that a majority has committed without
//!        this disk: their new leaders show which other stores are healthy. Then those of regions with a
//!        majority on healthy stores, as they would hang with their next write. Where other disks hang
//!        too, or too few stores are up, leaders stay.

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

/// Pause between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Samples over which syncs are averaged.
const SAMPLES: usize = 20;
/// Fewest syncs for a meaningful average.
const SYNCS_MIN: u64 = 5;
/// Average from which on the disk counts as slow, until the average falls below half of it.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(100);
/// A sync that takes this long counts as hanging.
const HANGING_SYNC: Duration = Duration::from_secs(3);
/// Time for the leader transfers.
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
        let under_way = since.map_or(Duration::ZERO, |since| store.now().saturating_sub(since));
        let event = times.add_sample(count, sum, under_way);
        metrics
            .log_sync_seconds
            .set(times.mean().max(under_way).as_secs_f64());
        let dir = disk.dir().display().to_string();
        match event {
            Some(SyncEvent::Slow(mean)) => warn!(logger,
                "the disk is slow: writes are waiting for Raft log syncs";
                "sync_ms" => mean.as_millis() as u64, "folder" => dir),
            Some(SyncEvent::Recovered) => info!(logger, "Raft log sync latency is back to normal"),
            Some(SyncEvent::Hangs) => {
                warn!(logger, "the disk is unresponsive: transferring leadership of regions with writes to other nodes";
                    "sync_ms" => under_way.as_millis() as u64, "folder" => dir);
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
    // An entry that is committed and not synced here lies on a majority of disks that work.
    let waits = |region: &RegionSummary| {
        let state = store.region_state(region.region.id);
        state.is_some_and(|state| state.applied_index < state.committed_index)
    };
    let healthy = transfer_leaders_to(cluster, store, &others, waits, end, logger).await;
    let has_majority = |region: &RegionSummary| {
        let voters = region.region.peers.iter();
        let voters = voters.filter(|peer| peer.role() == PeerRole::Voter);
        let (all, well): (Vec<_>, Vec<_>) = voters
            .map(|peer| (peer.store_id, healthy.contains(&peer.store_id)))
            .unzip();
        well.into_iter().filter(|well| *well).count() > all.len() / 2
    };
    transfer_leaders_to(cluster, store, &healthy, has_majority, end, logger).await;
}

/// A change that is logged.
#[derive(Debug, PartialEq, Eq)]
enum SyncEvent {
    /// Syncs take this long on average.
    Slow(Duration),
    /// Syncs are quick again.
    Recovered,
    /// A sync does not end.
    Hangs,
}

/// The latest samples of syncs.
#[derive(Debug, Default)]
struct SyncTimes {
    /// Number and total time of all syncs since the start, the latest sample last.
    samples: Vec<(u64, Duration)>,
    is_slow: bool,
    /// Samples until a hang is reported again: other stores may be back by then.
    quiet_samples: usize,
}

impl SyncTimes {
    /// `count` and `sum`: number and total time of completed syncs; `under_way`: age of the oldest sync
    /// that is not completed.
    fn add_sample(&mut self, count: u64, sum: Duration, under_way: Duration) -> Option<SyncEvent> {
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
        if under_way >= HANGING_SYNC {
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

    /// Average time of the latest syncs; zero if there were too few.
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
    fn slow_disk_is_named_once_and_when_it_is_well_again() {
        let mut times = SyncTimes::default();
        let (mut count, mut sum) = (1000, 1000 * MS);
        let mut look = |syncs: u64, each: Duration| {
            count += syncs;
            sum += each * syncs as u32;
            times.add_sample(count, sum, Duration::ZERO)
        };
        assert_eq!(look(0, MS), None);
        assert_eq!(look(100, MS), None);
        assert_eq!(look(4, 900 * MS), None, "the others were quick");
        for _ in 0..SAMPLES {
            assert_eq!(look(0, MS), None);
        }
        assert_eq!(look(4, 900 * MS), None, "too few");
        assert_eq!(look(1, 900 * MS), Some(SyncEvent::Slow(900 * MS)));
        assert_eq!(look(1, 300 * MS), None);
        assert_eq!(look(100, MS), Some(SyncEvent::Recovered));
    }

    #[test]
    fn sync_that_hangs_is_told_again_and_again_with_pauses() {
        let mut times = SyncTimes::default();
        let mut look = |under_way| times.add_sample(10, 10 * MS, under_way);
        assert_eq!(look(HANGING_SYNC - MS), None);
        for _ in 0..3 {
            assert_eq!(look(HANGING_SYNC), Some(SyncEvent::Hangs));
            for _ in 1..SAMPLES {
                assert_eq!(look(HANGING_SYNC), None);
            }
        }
        // Also where it is another sync each time.
        assert_eq!(look(HANGING_SYNC), Some(SyncEvent::Hangs));
        assert_eq!(look(Duration::ZERO), None);
        assert_eq!(look(HANGING_SYNC), None);
    }
}
