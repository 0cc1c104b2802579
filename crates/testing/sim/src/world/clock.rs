//! Simulated clocks: one global simulation time, and the local clocks of each store.
//!
//! Simulation time orders the events. Only the simulator and its checkers read it. A store has a
//! monotonic clock, which may run fast or slow, and a wall clock, which may be wrong and may be
//! stepped. The monotonic clock continues while the store is down, as CLOCK_BOOTTIME does. A slew
//! changes the rate of both clocks, as a time daemon does on Linux.
//!
//! Invariant: a store's monotonic clock never goes backward, even when its rate changes.

use std::time::Duration;

use strata_raftstore::Now;

/// Correct wall clock at simulation time zero: 2026-01-01, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_767_225_600_000;

/// The rate of a correct clock, in microseconds per second of simulation time.
pub const RATE_ONE: u64 = 1_000_000;

/// The clocks of one store.
#[derive(Clone, Debug)]
pub struct StoreClock {
    /// Microseconds that the monotonic clock advances per second of simulation time.
    rate: u64,
    /// The simulation time and the monotonic time from which the clock runs at that rate.
    since: (Duration, Duration),
    /// Offset of the wall clock in milliseconds, positive if it is ahead.
    wall_offset_ms: i64,
    /// Microseconds that the slew adds to both clocks per second of simulation time.
    slew_rate: i64,
    /// The simulation time at which the slew was last set, and the microseconds added until then.
    slew_since: (Duration, i64),
}

impl StoreClock {
    /// Creates clocks whose monotonic clock reads `start` at simulation time zero and runs at the
    /// correct rate.
    #[must_use]
    pub fn new(start: Duration, wall_offset_ms: i64) -> Self {
        StoreClock {
            rate: RATE_ONE,
            since: (Duration::ZERO, start),
            wall_offset_ms,
            slew_rate: 0,
            slew_since: (Duration::ZERO, 0),
        }
    }

    /// Sets the rate of the monotonic clock, in microseconds per second of simulation time.
    ///
    /// # Panics
    /// If the rate is 0.
    pub fn set_rate(&mut self, now: Duration, rate: u64) {
        assert!(rate > 0, "a clock must advance");
        self.since = (now.max(self.since.0), self.unslewed(now));
        self.rate = rate;
    }

    /// Stops the monotonic clock until `until`. The wall clock is right again afterwards.
    pub fn stop(&mut self, now: Duration, until: Duration) {
        self.since = (until.max(self.since.0), self.unslewed(now));
    }

    /// Lets a stopped clock run again.
    pub fn resume(&mut self, now: Duration) {
        self.since.0 = self.since.0.min(now);
    }

    /// Speeds up both clocks by `rate` microseconds per second, or slows them down if it is negative.
    pub fn set_slew(&mut self, now: Duration, rate: i64) {
        self.slew_since = (now, self.slewed_us(now));
        self.slew_rate = rate;
    }

    /// Returns how many microseconds all slews have added to the clocks.
    #[must_use]
    pub fn slewed_us(&self, now: Duration) -> i64 {
        let passed_us = now.saturating_sub(self.slew_since.0).as_micros() as i64;
        self.slew_since.1 + passed_us * self.slew_rate / RATE_ONE as i64
    }

    /// Steps the wall clock.
    pub fn step_wall(&mut self, by_ms: i64) {
        self.wall_offset_ms = self.wall_offset_ms.saturating_add(by_ms);
    }

    /// Sets the offset of the wall clock. A positive offset puts it ahead.
    pub fn set_wall_offset(&mut self, offset_ms: i64) {
        self.wall_offset_ms = offset_ms;
    }

    /// Returns the store's monotonic time at the given simulation time.
    #[must_use]
    pub fn monotonic(&self, now: Duration) -> Duration {
        let nanos = self.unslewed(now).as_nanos();
        nanoseconds(nanos.saturating_add_signed(i128::from(self.slewed_us(now)) * 1000))
    }

    fn unslewed(&self, now: Duration) -> Duration {
        let passed = now.saturating_sub(self.since.0).as_nanos();
        self.since.1 + nanoseconds(passed * u128::from(self.rate) / u128::from(RATE_ONE))
    }

    /// Converts `local`, a duration on the store's monotonic clock, to a duration in simulation
    /// time.
    #[must_use]
    pub fn true_length(&self, local: Duration) -> Duration {
        let rate = self.rate.saturating_add_signed(self.slew_rate);
        nanoseconds(local.as_nanos() * u128::from(RATE_ONE) / u128::from(rate))
    }

    /// Reads both clocks at the given simulation time.
    #[must_use]
    pub fn now(&self, now: Duration) -> Now {
        let slewed_us = (now.as_micros() as u64).saturating_add_signed(self.slewed_us(now));
        let wall_ms = WALL_START_MS + slewed_us / 1000;
        Now {
            monotonic: self.monotonic(now),
            wall_ms: wall_ms.saturating_add_signed(self.wall_offset_ms),
        }
    }
}

fn nanoseconds(count: u128) -> Duration {
    Duration::from_nanos(u64::try_from(count).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_changes_never_turn_the_clock_back() {
        let mut clock = StoreClock::new(Duration::from_secs(5), -30);
        let mut last = clock.monotonic(Duration::ZERO);
        assert_eq!(last, Duration::from_secs(5));
        for (second, rate) in [(1, 500_000), (2, 2_000_000), (3, 1), (4, RATE_ONE)] {
            let now = Duration::from_secs(second);
            clock.set_rate(now, rate);
            assert!(clock.monotonic(now) >= last);
            last = clock.monotonic(now);
        }
        assert_eq!(
            clock.monotonic(Duration::from_secs(5)),
            last + Duration::from_secs(1)
        );
        assert_eq!(clock.now(Duration::ZERO).wall_ms, WALL_START_MS - 30);
    }

    #[test]
    fn tick_takes_longer_on_a_slow_clock() {
        let mut clock = StoreClock::new(Duration::ZERO, 0);
        clock.set_rate(Duration::ZERO, 500_000);
        let tick = Duration::from_millis(50);
        assert_eq!(clock.true_length(tick), tick * 2);
        assert_eq!(clock.monotonic(tick * 2), tick);
    }
}
