//! Slows a store's snapshots down while they delay its writes.
//!
//! Snapshot generation and sending share one budget, in bytes per second. The budget applies in
//! addition to their configured rate limits. Every [`INTERVAL`], the mean latencies of two write
//! stages are compared with their *baselines*, which are their latencies without snapshots:
//!
//! * The `total` stage of the writes that this store leads. When CPU time is short, writes can
//!   queue in any stage, so no single stage would do.
//! * The `log_write` stage, which also covers the regions that this store follows.
//!
//! If either latency is more than twice its baseline, the budget is halved. Otherwise the budget
//! rises in small steps. A store with almost no writes is not throttled. It also discards its
//! baselines, because its next workload may have different latencies.
//!
//! The budget never drops below a minimum rate, the *floor*, so a recovery finishes under any load.
//! If latency stays high at the floor, it is attributed to the workload and slowly becomes the new
//! baseline.

use std::time::Duration;

use crate::metrics::StoreMetrics;
use crate::metrics::histogram::Histogram;
use crate::options::StoreOptions;
use crate::snapshot_transfer::RateLimit;

/// Minimum time between two changes of the budget.
const INTERVAL: Duration = Duration::from_millis(200);
/// Minimum number of samples needed to compute a mean latency.
const SAMPLES_MIN: u64 = 16;
/// A write stage counts as idle if it records fewer than [`SAMPLES_MIN`] samples in this time. The
/// time is long enough that a brief stall of all writes is not mistaken for idleness.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// A latency is too high if it exceeds its baseline by this factor.
const SLOW_FACTOR: f64 = 2.0;
/// The baseline is a moving average of mean latencies. This is the weight of each new mean while no
/// snapshot is in progress.
const FAST_WEIGHT: f64 = 1.0 / 8.0;
/// The weight of each new mean latency in the baseline during a snapshot. With this weight, the
/// baseline needs about 20 s to double.
const SLOW_WEIGHT: f64 = 1.0 / 128.0;
/// While latency is normal, each interval raises the budget by `floor / STEPS_PER_FLOOR`, where
/// `floor` is the configured minimum budget.
const STEPS_PER_FLOOR: u64 = 4;
/// The minimum budget is at least this multiple of the rate at which the store's Raft logs grow.
/// Each snapshot byte is charged twice, for generation and for sending. With this factor, the log
/// that accumulates during a snapshot therefore stays smaller than the snapshot.
const LOG_RATE_FACTOR: u64 = 2;

/// How a write stage's latency compares with its baseline. When the verdicts of two stages are
/// combined, the variant that is declared later wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    #[default]
    Idle,
    /// There are too few new samples, and the previous mean latency was normal.
    WasNormal,
    Normal,
    /// There are too few new samples, and the previous mean latency was too high.
    WasSlow,
    Slow,
}

/// The latency of one write stage.
#[derive(Debug, Default)]
struct Latency {
    /// When the current sampling period began, and the histogram's count and sum at that time.
    begin: (Duration, u64, u64),
    baseline_us: Option<f64>,
    /// The verdict to return until there are enough new samples.
    interim: Verdict,
}

impl Latency {
    /// Compares the mean of the new samples with the baseline, and updates the baseline.
    fn judge(&mut self, now: Duration, stage: &Histogram, snapshots: Snapshots) -> Verdict {
        let (found, (began, count, sum_us)) = (stage.snapshot(), self.begin);
        let (samples, begin) = (found.count - count, (now, found.count, found.sum_us));
        if samples < SAMPLES_MIN {
            if now >= began + IDLE_AFTER {
                (self.begin, self.baseline_us, self.interim) = (begin, None, Verdict::Idle);
            }
            return self.interim;
        }
        (self.begin, self.interim) = (begin, Verdict::WasSlow);
        let mean = (found.sum_us.wrapping_sub(sum_us) as f64 / samples as f64).max(1.0);
        if self.baseline_us.is_none() && snapshots == Snapshots::AboveFloor {
            // Writes began during a snapshot, so there is no baseline yet. Slow the snapshot to the
            // minimum rate first, so that it distorts the baseline as little as possible.
            return Verdict::Slow;
        }
        let baseline = self.baseline_us.get_or_insert(mean);
        let limit = *baseline * SLOW_FACTOR;
        let weight = match snapshots {
            Snapshots::Absent => FAST_WEIGHT,
            Snapshots::AboveFloor if mean > *baseline => 0.0,
            Snapshots::AboveFloor | Snapshots::AtFloor => SLOW_WEIGHT,
        };
        // Cap the mean, so that a single stall barely moves the baseline.
        *baseline += (mean.min(limit) - *baseline) * weight;
        if mean > limit {
            return Verdict::Slow;
        }
        self.interim = Verdict::WasNormal;
        Verdict::Normal
    }
}

/// How fast snapshots ran during an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Snapshots {
    Absent,
    AtFloor,
    AboveFloor,
}

/// A store's budget for generating and sending snapshots.
#[derive(Debug)]
pub(crate) struct SnapshotThrottle {
    /// The configured minimum budget, in bytes per second.
    floor: u64,
    /// Throttling ends when the budget reaches this rate. 0 disables throttling.
    ceiling: u64,
    budget: Option<u64>,
    is_at_floor: bool,
    bucket: RateLimit,
    latencies: [Latency; 2],
    /// When the current interval began, and the value of the counter `log_bytes` at that time.
    begin: (Duration, u64),
    /// Snapshot bytes in the current interval.
    bytes: u64,
    /// When the last of the imposed pauses ends. Until then, a snapshot counts as in progress even
    /// if it is charged no bytes.
    waits_until: Duration,
}

impl SnapshotThrottle {
    pub(crate) fn new(options: &StoreOptions) -> Self {
        SnapshotThrottle {
            floor: options.snapshot_bytes_per_second_min,
            ceiling: options.snapshot_bytes_per_second,
            budget: None,
            is_at_floor: false,
            bucket: RateLimit::new(0),
            latencies: Default::default(),
            begin: (Duration::ZERO, 0),
            bytes: 0,
            waits_until: Duration::ZERO,
        }
    }

    /// Charges `bytes` to the budget, and returns how long the snapshot must pause. Call this about
    /// once per [`INTERVAL`] even if `bytes` is 0, to keep the latency baselines current.
    pub(crate) fn take(&mut self, now: Duration, bytes: u64, metrics: &StoreMetrics) -> Duration {
        if now >= self.begin.0 + INTERVAL {
            self.adjust(now, metrics);
        }
        if bytes == 0 {
            return Duration::ZERO;
        }
        self.bytes += bytes;
        let wait = self.bucket.take(now, bytes);
        self.waits_until = self.waits_until.max(now + wait);
        wait
    }

    fn adjust(&mut self, now: Duration, metrics: &StoreMetrics) {
        let (began, log_bytes) = std::mem::replace(&mut self.begin, (now, metrics.log_bytes.get()));
        let per_second = |bytes: u64| (bytes as f64 / (now - began).as_secs_f64()) as u64;
        let used = per_second(std::mem::take(&mut self.bytes));
        let log_rate = per_second(self.begin.1 - log_bytes);
        let floor = self.floor.max(log_rate.saturating_mul(LOG_RATE_FACTOR));
        let snapshots = match (used > 0 || self.waits_until > began, self.is_at_floor) {
            (false, _) => Snapshots::Absent,
            (true, true) => Snapshots::AtFloor,
            (true, false) => Snapshots::AboveFloor,
        };
        let [total, log_write] = &mut self.latencies;
        let stages = &metrics.write_stages;
        let verdict = (total.judge(now, stages.total(), snapshots)).max(log_write.judge(
            now,
            stages.log_write(),
            snapshots,
        ));
        let before = self.budget.unwrap_or(self.ceiling);
        let budget = match verdict {
            Verdict::Idle => self.ceiling,
            _ if snapshots == Snapshots::Absent => return,
            Verdict::WasNormal | Verdict::WasSlow => return,
            Verdict::Normal => before.saturating_add(self.floor / STEPS_PER_FLOOR),
            // Halve the measured rate if it is below the budget. Halving a mostly unused budget
            // would not slow the snapshot.
            Verdict::Slow => before.min(used) / 2,
        };
        self.is_at_floor = budget <= floor;
        self.budget = Some(budget.max(floor)).filter(|budget| *budget < self.ceiling);
        self.bucket.set_rate(self.budget.unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const FLOOR: u64 = 25;
    /// The rate of a snapshot that the throttle does not delay, in MiB/s.
    const FULL: u64 = 200;
    const STEP: Duration = Duration::from_millis(5);

    /// Simulates a store that completes one write per [`STEP`], while a snapshot processes up to 1
    /// MiB per step.
    struct Model {
        throttle: SnapshotThrottle,
        metrics: StoreMetrics,
        now: Duration,
        paused_until: Duration,
        has_snapshot: bool,
        stage: fn(&StoreMetrics) -> &Histogram,
        write_bytes: u64,
        /// The snapshot's rate in the last 100 ms, in MiB/s.
        rate: u64,
    }

    impl Model {
        fn new(options: &StoreOptions) -> Self {
            Model {
                throttle: SnapshotThrottle::new(options),
                metrics: StoreMetrics::default(),
                now: Duration::from_secs(9),
                paused_until: Duration::ZERO,
                has_snapshot: false,
                stage: |metrics| metrics.write_stages.total(),
                write_bytes: 0,
                rate: 0,
            }
        }

        /// Returns a model that has served writes with a latency of 1 ms, and now starts a
        /// snapshot.
        fn loaded() -> Self {
            Model::new(&StoreOptions::default()).after_load()
        }

        fn after_load(mut self) -> Self {
            self.run(5, |_| Some(1));
            self.has_snapshot = true;
            self
        }

        /// Runs the model for `seconds`, and returns the snapshot's mean rate in MiB/s.
        /// `latency_ms` maps the snapshot's current rate to the write latency, or to `None` if no
        /// write completes.
        fn run(&mut self, seconds: u64, latency_ms: impl Fn(u64) -> Option<u64>) -> u64 {
            let mut sum = 0;
            for _ in 0..seconds * 10 {
                let mut taken = 0;
                for _ in 0..20 {
                    self.now += STEP;
                    if let Some(ms) = latency_ms(self.rate) {
                        (self.stage)(&self.metrics).record(ms * 1000, 1);
                        self.metrics.log_bytes.add(self.write_bytes);
                    }
                    let mib = u64::from(self.has_snapshot && self.now >= self.paused_until);
                    let wait = self.throttle.take(self.now, mib * MIB, &self.metrics);
                    self.paused_until = self.paused_until.max(self.now + wait);
                    taken += mib;
                }
                self.rate = taken * 10;
                sum += taken;
            }
            sum / seconds
        }

        /// Asserts that the snapshot slows down to about `expected` MiB/s within two seconds.
        fn assert_slows_to(&mut self, expected: u64, latency_ms: u64) {
            self.run(2, |_| Some(latency_ms));
            let rate = self.run(5, |_| Some(latency_ms));
            assert!(rate.abs_diff(expected) <= 1, "{rate}, not {expected}");
        }
    }

    #[test]
    fn snapshot_that_does_not_delay_writes_runs_at_full_rate() {
        assert_eq!(Model::loaded().run(10, |_| Some(1)), FULL);
        assert_eq!(Model::loaded().run(10, |_| None), FULL);
    }

    /// Models a fixed write rate: latency stays low until the snapshot saturates the CPUs, and then
    /// jumps because writes queue.
    #[test]
    fn snapshot_settles_below_the_rate_that_saturates_the_store() {
        let latency = |rate| Some(if rate > 100 { 10 } else { 1 });
        let mut model = Model::loaded();
        model.run(2, latency);
        let rate = model.run(600, latency);
        assert!((60..100).contains(&rate), "{rate}");
    }

    #[test]
    fn slow_log_writes_throttle_snapshots_on_a_store_with_only_followers() {
        let mut model = Model::new(&StoreOptions::default());
        model.stage = |metrics| metrics.write_stages.log_write();
        model.after_load().assert_slows_to(FLOOR, 10);
    }

    #[test]
    fn minimum_budget_is_twice_the_log_growth_rate() {
        let mut model = Model::loaded();
        model.write_bytes = 30 * MIB / 200;
        model.assert_slows_to(60, 10);
    }

    #[test]
    fn persistently_high_latency_becomes_the_new_baseline() {
        let mut model = Model::loaded();
        model.assert_slows_to(FLOOR, 10);
        model.run(90, |_| Some(10));
        assert_eq!(model.run(5, |_| Some(10)), FULL);
    }

    #[test]
    fn baseline_drops_when_latency_drops() {
        let mut model = Model::new(&StoreOptions::default());
        model.run(60, |_| Some(50));
        model.run(5, |_| Some(1));
        model.after_load().assert_slows_to(FLOOR, 10);
    }

    #[test]
    fn throttling_continues_during_a_write_stall_and_ends_when_the_store_is_idle() {
        let mut model = Model::loaded();
        model.assert_slows_to(FLOOR, 10);
        assert!(model.run(1, |_| None) <= FLOOR + 1);
        model.run(2, |_| None);
        assert_eq!(model.run(1, |_| None), FULL);
    }

    #[test]
    fn snapshot_is_throttled_even_if_writes_begin_after_it_has_started() {
        let mut model = Model::loaded();
        model.run(5, |_| None);
        let rate = model.run(60, |rate| Some(if rate > 100 { 10 } else { 1 }));
        assert!((60..100).contains(&rate), "{rate}");
    }

    #[test]
    fn snapshots_without_a_rate_limit_are_never_throttled() {
        let options = StoreOptions {
            snapshot_bytes_per_second: 0,
            ..StoreOptions::default()
        };
        let mut model = Model::new(&options).after_load();
        assert_eq!(model.run(10, |_| Some(10)), FULL);
    }
}
