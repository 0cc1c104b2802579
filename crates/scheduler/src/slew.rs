//! Notices when the machine's clock is *slewed*, which means corrected gradually instead of by a jump.
//!
//! A clock that is slewed back was fast, and so were the timestamps of that time. An undo to a date
//! of that time would delete earlier writes, unless the correction is recorded like a jump. But Linux
//! slews its monotonic clocks together with the wall clock, so comparing those shows nothing. The driver
//! therefore reports the *adjustment*: how far they have moved against the hardware's raw clock.
//!
//! The adjustment also changes while the clock is right, and that must never make a date ambiguous:
//! * Every oscillator drifts, and the time daemon compensates for that. Only a higher rate is a slew.
//! * The daemon often makes small, fast corrections. They are forgotten when they end.
//! * The raw clock of some virtual machines is permanently far off. A high rate therefore counts only
//!   if the rate was ordinary for some seconds, before or afterwards.

use std::time::Duration;

/// The highest rate of ordinary drift, in parts per million. Oscillators are off by up to about 100,
/// whereas ntpd slews at 500, and chrony at up to 83,333.
const DRIFT_PPM_MAX: u128 = 300;
/// The shortest time over which a rate is measured, because two clocks cannot be read at the same instant.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// This many ordinary samples in a row show that the raw clock is usable. One could be noise.
const STEADY_SAMPLES_MIN: u32 = 3;
/// A slew that moves the clock by less is forgotten when it ends.
const RECORDED_US_MIN: u64 = 250_000;

/// The slews that one leader of region 1 has seen. Positive values have moved the clock forward.
#[derive(Debug, Clone, Default)]
pub(crate) struct Slews {
    /// The monotonic time and the adjustment of the last sample.
    last: Option<(Duration, i64)>,
    /// The number of ordinary samples in a row. It stays once it reaches [`STEADY_SAMPLES_MIN`].
    steady_samples: u32,
    current_us: i64,
    ended_us: i64,
}

impl Slews {
    /// Takes a sample, and returns whether the clocks must be recorded now. That is so when a slew has
    /// doubled or ended. Recording at even intervals would let a long slew fill the whole record.
    pub fn on_adjustment(&mut self, now: Duration, adjustment_us: i64) -> bool {
        let (then, earlier_us) = *self.last.get_or_insert((now, adjustment_us));
        let elapsed = now.saturating_sub(then);
        if elapsed < SAMPLE_INTERVAL {
            return false;
        }
        self.last = Some((now, adjustment_us));
        let (change_us, doublings) = (adjustment_us - earlier_us, self.doublings());
        let was_trusted = self.is_trusted();
        if u128::from(change_us.unsigned_abs()) * 1_000_000 > elapsed.as_micros() * DRIFT_PPM_MAX {
            self.current_us += change_us;
            if !was_trusted {
                self.steady_samples = 0;
            }
        } else {
            if doublings.is_some() {
                self.ended_us += self.current_us;
            }
            self.current_us = 0;
            self.steady_samples += u32::from(!was_trusted);
        }
        self.doublings() != doublings || !was_trusted && self.total_ms() != 0
    }

    fn is_trusted(&self) -> bool {
        self.steady_samples == STEADY_SAMPLES_MIN
    }

    /// Returns how often the current slew has doubled since it was first recorded, or `None` before that.
    fn doublings(&self) -> Option<u32> {
        (self.current_us.unsigned_abs() / RECORDED_US_MIN).checked_ilog2()
    }

    /// Returns how far the slews have moved the clock.
    pub fn total_ms(&self) -> i64 {
        let total_us = self.ended_us + self.current_us;
        if self.is_trusted() {
            total_us / 1000
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    /// Runs phases of so many seconds at a rate in parts per million. Returns the total of the slews in
    /// milliseconds, and the number of readings.
    fn run(phases: &[(u64, i64)]) -> (i64, usize) {
        let mut slews = Slews::default();
        let (mut now, mut adjustment_us, mut readings) = (Duration::ZERO, 7_000_000, 0);
        slews.on_adjustment(now, adjustment_us);
        for &(seconds, rate) in phases {
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                adjustment_us += rate;
                readings += usize::from(slews.on_adjustment(now, adjustment_us));
            }
        }
        (slews.total_ms(), readings)
    }

    #[test]
    fn slews_of_chrony_and_ntpd_are_measured() {
        assert_eq!(run(&[(5, 20), (36, -83_334), (5, 20)]), (-3_000, 5));
        assert_eq!(run(&[(5, 0), (6_000, -500), (5, 0)]), (-3_000, 5));
        assert_eq!(run(&[(5, 0), (36, 83_334)]), (3_000, 4));
        // This leader was elected during the slew.
        assert_eq!(run(&[(36, -83_334), (5, 0)]), (-3_000, 6));
    }

    #[test]
    fn slew_of_an_hour_needs_few_readings() {
        assert_eq!(run(&[(5, 0), (DAY / 2, -83_334), (1, 0)]).1, 15);
    }

    #[test]
    fn drift_and_small_corrections_are_not_slews() {
        assert_eq!(run(&[(DAY, -250)]), (0, 0));
        assert_eq!(
            run(&[(60, 40), (2, -20_000), (2, 40)].repeat(1_000)),
            (0, 0)
        );
    }

    #[test]
    fn raw_clock_that_is_always_far_off_is_not_a_slew() {
        assert_eq!(run(&[(DAY, -30_000)]).0, 0);
        assert_eq!(run(&[(3_600, -400), (2, -250)].repeat(24)).0, 0);
    }
}
