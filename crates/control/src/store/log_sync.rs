//! Monitors the latency of Raft log syncs. A slow disk delays all writes. If the disk hangs, the
//! regions that this store leads complete no writes. Their heartbeats continue, however, so their
//! followers start no election.
//!
//! A slow disk is logged once, and again when it recovers.
//!
//! A disk that is slow or hangs for several seconds impairs the store's health, so that it
//! [hands over its leaders](super::hand_over).

use std::time::Duration;

use parking_lot::Mutex;
use slog::{info, warn};

use crate::context::Context;
use crate::health::{HANGING_SYNC, SLOW_SYNC};
use crate::host::Observation;

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between probes of an idle disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples over which the sync latency is averaged.
const SAMPLES: usize = 20;
/// Minimum number of syncs for a meaningful average.
const SYNCS_MIN: u64 = 5;
/// The store becomes impaired after this many slow samples with no fast sample between them. It
/// recovers after [`SAMPLES`] fast ones.
const IMPAIRING_SAMPLES: usize = 6;

/// Tracks the oldest sync in progress, which is either a Raft log sync or a probe.
#[derive(Default)]
pub(crate) struct PendingSync {
    probe_began: Mutex<Option<Duration>>,
    last_probe: Mutex<Duration>,
}

impl PendingSync {
    /// Returns the age of the oldest pending sync, or zero if there is none. A probe (a test sync)
    /// counts only once it has been pending for `HANGING_SYNC`, because a probe's duration does not
    /// reflect the latency of the log.
    fn age(&self, context: &Context) -> Duration {
        let age = |began: Duration| context.now().saturating_sub(began);
        let probe = self.probe_began.lock().map(age);
        let log = context.host.log_syncs().pending_since.map(age);
        (log.max(probe.filter(|age| *age >= HANGING_SYNC))).unwrap_or_default()
    }

    pub(super) fn hangs(&self, context: &Context) -> bool {
        self.age(context) >= HANGING_SYNC
    }
}

/// Performs a test sync (a probe) periodically while the log is idle. Without probes, a disk that
/// hangs during a read could go unnoticed: writes would wait for that read, so no log sync would
/// ever start.
pub(crate) async fn probe_idle_disk(context: &Context, pending: &PendingSync) {
    let host = &context.host;
    loop {
        let before = host.log_syncs().count;
        host.sleep(PROBE_INTERVAL).await;
        if host.log_syncs().count == before {
            let began = host.now();
            *pending.probe_began.lock() = Some(began);
            host.probe_disk().await;
            *pending.probe_began.lock() = None;
            *pending.last_probe.lock() = host.now() - began;
        }
    }
}

/// Samples the syncs, and reacts when they are slow or hang.
pub(crate) async fn watch_log_syncs(context: &Context, pending: &PendingSync) {
    let (host, logger, dir) = (&context.host, &context.logger, &context.options.data_dir);
    let mut times = SyncTimes::default();
    loop {
        let (syncs, in_flight) = (host.log_syncs(), pending.age(context));
        times.last_probe = *pending.last_probe.lock();
        let event = times.add_sample(syncs.count, syncs.total, in_flight);
        let latency = times.mean().max(in_flight);
        context.health.measure(|health, own| {
            health.disk_slow = times.is_impaired || own.slow_read_ms > 0;
            own.sync_ms = latency.as_millis() as u64;
        });
        host.observe(Observation::LogSyncLatency(latency));
        match event {
            Some(SyncEvent::Slow(mean)) => warn!(logger,
                "the disk is slow: writes are waiting for Raft log syncs";
                "sync_ms" => mean.as_millis() as u64, "folder" => dir),
            Some(SyncEvent::Recovered) => info!(logger, "Raft log sync latency is back to normal"),
            Some(SyncEvent::Hangs) => {
                warn!(logger, "the disk is unresponsive: transferring leadership to other nodes";
                    "sync_ms" => in_flight.as_millis() as u64, "folder" => dir);
            }
            None => {}
        }
        host.sleep(SAMPLE_INTERVAL).await;
    }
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
    is_impaired: bool,
    /// Number of samples in a row that contradict `is_impaired`.
    evidence: usize,
    last_probe: Duration,
}

impl SyncTimes {
    /// Adds a sample. `count` and `sum` are the number and total duration of completed syncs, and
    /// `in_flight` is the age of the oldest pending sync.
    fn add_sample(&mut self, count: u64, sum: Duration, in_flight: Duration) -> Option<SyncEvent> {
        if let Some(&(before, total)) = self.samples.last() {
            assert!(
                before <= count,
                "the count of syncs fell: {before} -> {count}"
            );
            self.judge(count - before, sum.saturating_sub(total), in_flight);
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

    /// Updates `is_impaired` from the syncs of one sample. The average over all samples would rise
    /// too slowly when the disk slows down. A disk completes far more syncs while it is fast, so
    /// the earlier, fast samples would dominate that average.
    fn judge(&mut self, syncs: u64, total: Duration, in_flight: Duration) {
        let syncs = u32::try_from(syncs).unwrap_or(u32::MAX);
        let is_slow = in_flight.max(total / syncs.max(1)) >= SLOW_SYNC;
        // An idle disk may get no writes until the store leads again, so a fast probe counts for its
        // recovery. A slow probe proves nothing about the log.
        if syncs == 0 && !is_slow && !(self.is_impaired && self.last_probe < SLOW_SYNC) {
            return;
        }
        self.evidence = (self.evidence + 1) * usize::from(is_slow != self.is_impaired);
        let needed = if is_slow { IMPAIRING_SAMPLES } else { SAMPLES };
        if self.evidence >= needed || in_flight >= HANGING_SYNC {
            (self.is_impaired, self.evidence) = (is_slow, 0);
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
    fn store_is_impaired_only_after_several_slow_samples() {
        let mut times = SyncTimes::default();
        let (mut count, mut sum) = (0, Duration::ZERO);
        let mut sample = |repeats: usize, syncs: u32, each: Duration| {
            for _ in 0..repeats {
                (count, sum) = (count + u64::from(syncs), sum + each * syncs);
                times.add_sample(count, sum, Duration::ZERO);
            }
            times.is_impaired
        };
        assert!(!sample(SAMPLES, 1000, MS));
        assert!(!sample(IMPAIRING_SAMPLES - 1, 2, 200 * MS));
        assert!(!sample(1, 1, MS));
        assert!(!sample(IMPAIRING_SAMPLES - 1, 2, 200 * MS));
        assert!(!sample(3, 0, MS), "idle samples prove nothing");
        assert!(sample(1, 2, 200 * MS));
        assert!(sample(SAMPLES - 1, 1000, MS));
        assert!(!sample(1, 1, MS));
        assert!(sample(IMPAIRING_SAMPLES, 1, SLOW_SYNC));
        assert!(sample(SAMPLES - 1, 0, MS));
        assert!(!sample(1, 0, MS), "the probes are fast");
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
