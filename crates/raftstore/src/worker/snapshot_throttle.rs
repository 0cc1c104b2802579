//! Slows a store's snapshots down while they delay its writes.
//!
//! Generating and sending share one budget, in bytes per second. It applies in addition to their
//! configured rate limits. Every [`INTERVAL`], two mean latencies are compared with their
//! *baselines*, the levels that they have without snapshots:
//!
//! * The `total` stage of the writes that this store leads. When CPU time is short, writes can
//!   queue in any stage, so no single stage would do.
//! * The `log_write` stage, which also covers the regions that this store follows.
//!
//! If a latency has doubled, the budget is halved. Otherwise it rises in small steps. A store with
//! almost no writes has no budget, and forgets its baselines, because its next load may differ.
//!
//! The budget has a floor, so a recovery finishes under any load. Latency that persists at the floor
//! is attributed to the load, and slowly becomes the new baseline.

use std::time::Duration;

use crate::metrics::StoreMetrics;
use crate::metrics::histogram::Histogram;
use crate::options::StoreOptions;
use crate::snapshot_transfer::RateLimit;

/// Minimum time between two changes of the budget.
const INTERVAL: Duration = Duration::from_millis(200);
/// Minimum number of samples for a mean latency.
const SAMPLES_MIN: u64 = 16;
/// A stage is idle if it takes this long to collect [`SAMPLES_MIN`] samples. The time is long enough
/// that a stall of all writes is not mistaken for idleness.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// A latency is too high if it exceeds its baseline by this factor.
const SLOW_FACTOR: f64 = 2.0;
/// The weight of one mean in the baseline while no snapshot is in progress.
const FAST_WEIGHT: f64 = 1.0 / 8.0;
/// The weight during a snapshot. The baseline then needs about 20 s to double.
const SLOW_WEIGHT: f64 = 1.0 / 128.0;
/// The budget rises by the configured floor divided by this number in each interval.
const STEPS_PER_FLOOR: u64 = 4;
/// The floor is at least this multiple of the rate at which the store's logs grow. Each byte of a
/// snapshot counts twice, so the log that is retained meanwhile stays smaller than the snapshot.
const LOG_RATE_FACTOR: u64 = 2;

/// The state of one latency. A later variant takes precedence over an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    #[default]
    Idle,
    /// The last mean was normal, and there are too few samples for a new one.
    WasNormal,
    Normal,
    /// The last mean was too high, and there are too few samples for a new one.
    WasSlow,
    Slow,
}

/// The latency of one write stage.
#[derive(Debug, Default)]
struct Latency {
    /// When the current mean began, and the histogram's count and sum at that time.
    begin: (Duration, u64, u64),
    baseline_us: Option<f64>,
    /// The verdict until there are enough new samples.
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
            // The load began during a snapshot, so its baseline must be measured at the floor.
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
    /// The configured floor.
    floor: u64,
    /// A budget that reaches this rate is removed. If it is 0, there is never a budget.
    ceiling: u64,
    budget: Option<u64>,
    is_at_floor: bool,
    bucket: RateLimit,
    latencies: [Latency; 2],
    /// When the current interval began, and the value of the counter `log_bytes` at that time.
    begin: (Duration, u64),
    /// Snapshot bytes in the current interval.
    bytes: u64,
    /// The end of the longest wait so far. A snapshot that waits is still in progress.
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

    /// Charges `bytes` to the budget, and returns how long the snapshot must pause. To keep the
    /// baselines current, it must also be called about once per [`INTERVAL`] without any bytes.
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
            // Halving a budget that is far above the rate in use would have no effect.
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

    /// A store with one write per [`STEP`], and a snapshot that takes up to 1 MiB per step.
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

        /// Returns a store that starts a snapshot after writes with a latency of 1 ms.
        fn loaded() -> Self {
            Model::new(&StoreOptions::default()).after_load()
        }

        fn after_load(mut self) -> Self {
            self.run(5, |_| Some(1));
            self.has_snapshot = true;
            self
        }

        /// Returns the snapshot's mean rate in MiB/s. `latency_ms` maps its current rate to the
        /// latency of writes, or to `None` if no write completes.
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

    /// Writes at a fixed rate stay fast until the CPUs are saturated, and then queue.
    #[test]
    fn snapshot_settles_below_the_rate_that_saturates_the_store() {
        let latency = |rate| Some(if rate > 100 { 10 } else { 1 });
        let mut model = Model::loaded();
        model.run(2, latency);
        let rate = model.run(600, latency);
        assert!((60..100).contains(&rate), "{rate}");
    }

    #[test]
    fn slow_log_writes_throttle_a_store_that_leads_no_busy_region() {
        let mut model = Model::new(&StoreOptions::default());
        model.stage = |metrics| metrics.write_stages.log_write();
        model.after_load().assert_slows_to(FLOOR, 10);
    }

    #[test]
    fn floor_is_twice_the_rate_at_which_the_logs_grow() {
        let mut model = Model::loaded();
        model.write_bytes = 30 * MIB / 200;
        model.assert_slows_to(60, 10);
    }

    #[test]
    fn lasting_rise_of_latency_becomes_the_baseline() {
        let mut model = Model::loaded();
        model.assert_slows_to(FLOOR, 10);
        model.run(90, |_| Some(10));
        assert_eq!(model.run(5, |_| Some(10)), FULL);
    }

    #[test]
    fn baseline_follows_a_fall_of_latency() {
        let mut model = Model::new(&StoreOptions::default());
        model.run(60, |_| Some(50));
        model.run(5, |_| Some(1));
        model.after_load().assert_slows_to(FLOOR, 10);
    }

    #[test]
    fn budget_survives_a_stall_but_not_idleness() {
        let mut model = Model::loaded();
        model.assert_slows_to(FLOOR, 10);
        assert!(model.run(1, |_| None) <= FLOOR + 1);
        model.run(2, |_| None);
        assert_eq!(model.run(1, |_| None), FULL);
    }

    #[test]
    fn load_that_begins_during_a_snapshot_is_measured_at_the_floor() {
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
