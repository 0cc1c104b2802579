//! Slows writes down gradually before RocksDB would stall them all at once.
//!
//! [`WriteRate`] converts the engines' pressure (how close they are to a write stall) into a rate.
//! The rate falls as the pressure rises, until flushes and compactions keep up.
//!
//! Each shard's [`Throttle`] releases writes at that rate, in arrival order across all its regions.
//! Writes wait before they are proposed, so a waiting write can still be refused with the guarantee
//! that it had no effect.
//!
//! Each shard may use the full rate, because dividing it among the shards would starve a single
//! busy region. If many shards are busy, the pressure settles at a higher level. Only a store's own
//! proposals are throttled. A follower is not throttled, and falls behind if its engines cannot
//! keep up.

use std::time::Duration;

/// The write rate limit in bytes per second. It is `RATE_MAX` at the lowest engine pressure and
/// `RATE_MIN` at the highest.
const RATE_MAX: f64 = (256 << 20) as f64;
const RATE_MIN: f64 = (1 << 20) as f64;
/// Weight of the latest measurement in the smoothed pressure.
const SMOOTHING: f64 = 0.25;
/// Smoothed pressure below which writes are not limited.
const PRESSURE_MIN: f64 = 0.04;
/// How early a waiting write may be released. Waiting writes are checked only once per tick, so
/// without this margin they would be released later than the rate requires.
const BURST: Duration = Duration::from_millis(50);

/// Derives a store's write rate from measurements of its engines.
#[derive(Debug, Default)]
pub struct WriteRate {
    /// The smoothed pressure, from 0 to 1.
    pressure: f64,
}

impl WriteRate {
    /// Time between two measurements.
    pub const INTERVAL: Duration = Duration::from_millis(250);

    /// Updates the smoothed pressure. Pass the higher of the two engines'
    /// [`percent`](strata_storage::EnginePressure::percent) values. Returns the bytes per second
    /// that each shard may propose, or `None` for no limit.
    pub fn update(&mut self, percent: u64) -> Option<u64> {
        self.pressure += (percent as f64 / 100.0 - self.pressure) * SMOOTHING;
        let rate = RATE_MAX * (RATE_MIN / RATE_MAX).powf(self.pressure);
        (self.pressure >= PRESSURE_MIN).then_some(rate as u64)
    }
}

/// Paces the writes of one shard. Each write gets a ticket, which is the total number of bytes
/// admitted before that write.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    bytes_per_second: Option<u64>,
    admitted: u64,
    /// How many of the admitted bytes had been released at the time `covered_at`.
    covered: u64,
    covered_at: Duration,
}

impl Throttle {
    pub(crate) fn is_active(&self) -> bool {
        self.bytes_per_second.is_some()
    }

    /// Sets the rate, which also applies to writes that are already waiting.
    pub(crate) fn set_rate(&mut self, now: Duration, bytes_per_second: Option<u64>) {
        (self.covered, self.covered_at) = (self.covered_by(now), now);
        self.bytes_per_second = bytes_per_second.map(|rate| rate.max(1));
    }

    /// Returns how long a write that arrives now would wait.
    pub(crate) fn wait(&self, now: Duration) -> Duration {
        let ahead = self.admitted - self.covered_by(now);
        self.bytes_per_second.map_or(Duration::ZERO, |rate| {
            Duration::from_secs_f64(ahead as f64 / rate as f64)
        })
    }

    /// Adds a write to the end of the queue, and returns the ticket to pass to `is_due`.
    pub(crate) fn admit(&mut self, now: Duration, bytes: usize) -> u64 {
        let ticket = self.admitted;
        if self.covered_by(now) == ticket {
            // No write is waiting. Restart the accounting now, so that idle time does not allow a
            // later burst.
            (self.covered, self.covered_at) = (ticket, now);
        }
        self.admitted += bytes as u64;
        ticket
    }

    /// Returns whether the write with this ticket may be proposed.
    pub(crate) fn is_due(&self, now: Duration, ticket: u64) -> bool {
        ticket == 0 || ticket <= self.covered_by(now + BURST)
    }

    fn covered_by(&self, time: Duration) -> u64 {
        let Some(rate) = self.bytes_per_second else {
            return self.admitted;
        };
        let earned = time.saturating_sub(self.covered_at).as_secs_f64() * rate as f64;
        self.covered
            .saturating_add(earned as u64)
            .min(self.admitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Models an engine that compacts 8 MiB/s and stalls at a backlog of 400 MiB. Writers offer ten
    /// times that rate.
    #[test]
    fn write_rate_limit_converges_to_the_engines_throughput() {
        let (mut rate, mut backlog, mut written) = (WriteRate::default(), 0, 0);
        for _ in 0..2000 {
            let percent = backlog * 100 / (400 * MIB);
            assert!(percent < 100, "the engine stalls");
            written = rate.update(percent).unwrap_or(u64::MAX).min(80 * MIB);
            backlog = (backlog + written / 4).saturating_sub(2 * MIB);
        }
        assert!((7 * MIB..9 * MIB).contains(&written), "{written}");
        assert!((0..20).any(|_| rate.update(0).is_none()));
    }

    #[test]
    fn idle_time_does_not_allow_a_later_burst_of_writes() {
        let (mut throttle, now) = (Throttle::default(), Duration::from_secs(60));
        throttle.set_rate(Duration::ZERO, Some(1000));
        let tickets = [0; 2].map(|_| throttle.admit(now, 1000));
        assert_eq!(tickets.map(|one| throttle.is_due(now, one)), [true, false]);
        assert_eq!(throttle.wait(now), Duration::from_secs(2));
        assert!(throttle.is_due(now + Duration::from_secs(1), tickets[1]));
    }
}
