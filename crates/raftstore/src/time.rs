//! The monotonic and wall clocks that a driver passes in with every event. If a store's wall clock
//! is wrong, the store uses the time of the majority of stores instead.

use std::time::Duration;

use strata_planted_faults::planted;

/// The time of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The driver's monotonic clock (CLOCK_BOOTTIME on a real machine), which is used for
    /// deadlines, leases and elections.
    pub monotonic: Duration,
    /// The wall clock in milliseconds since 1970. May jump in both directions. It enters replicated state
    /// only through the log.
    pub wall_ms: u64,
}

/// How far a store's wall clock may differ from those of a majority of stores. Twice this, plus the
/// second that a failover adds to timestamps, must fit in the grace period of applications' locks.
pub const WALL_SKEW_MAX: Duration = Duration::from_millis(500);
/// The skew, or the jump, above which a wall clock is reported. It equals that grace period.
pub const WALL_SKEW_REPORTED: Duration = Duration::from_secs(2);

/// The difference between a store's wall clock and its monotonic clock, in milliseconds. The offset
/// stays constant as long as both clocks run normally, so it can be used to compare wall clocks
/// that were read at different times.
pub type WallOffset = i64;

/// Returns the offset between a wall clock and a monotonic clock that were read at the same time.
#[must_use]
pub fn wall_offset(wall_ms: u64, monotonic: Duration) -> WallOffset {
    let whole = |ms: u128| i64::try_from(ms).unwrap_or(i64::MAX);
    whole(u128::from(wall_ms)).saturating_sub(whole(monotonic.as_millis()))
}

/// What a store knows about the wall clocks of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MajorityClock {
    /// A clock with a lower offset is behind the majority.
    pub earliest: WallOffset,
    /// A clock with a higher offset is ahead of the majority.
    pub latest: WallOffset,
}

impl MajorityClock {
    /// Accepts every clock.
    pub const UNKNOWN: Self = MajorityClock {
        earliest: WallOffset::MIN,
        latest: WallOffset::MAX,
    };

    /// Returns the wall clock time that a store uses, in milliseconds since 1970: its own, or the
    /// majority's if they differ by more than [`WALL_SKEW_MAX`].
    #[must_use]
    pub fn trusted_wall_ms(self, wall_ms: u64, monotonic: Duration) -> u64 {
        let own = wall_offset(wall_ms, monotonic);
        let error = own.max(self.earliest).min(self.latest).saturating_sub(own);
        match u128::from(error.unsigned_abs()) > WALL_SKEW_MAX.as_millis() {
            true => wall_ms.saturating_add_signed(error),
            false => wall_ms,
        }
    }
}

/// Schedules the ticks of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticker {
    interval: Duration,
    /// When the next tick is due, by the monotonic clock.
    due: Duration,
}

/// The ticks that are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueTicks {
    /// Number of ticks to deliver.
    pub ticks: u64,
    /// Number of ticks that were missed and are dropped.
    pub missed: u64,
}

impl Ticker {
    /// Creates a ticker that fires every `interval`, starting from `now`.
    ///
    /// # Panics
    /// If the interval is zero.
    #[must_use]
    pub fn new(interval: Duration, now: Duration) -> Self {
        assert!(!interval.is_zero(), "the tick interval is zero");
        Ticker {
            interval,
            due: now + interval,
        }
    }

    /// Returns the time until the next tick.
    #[must_use]
    pub fn wait(&self, now: Duration) -> Duration {
        self.due.saturating_sub(now)
    }

    /// Returns the ticks that are due at `now`, if any. Only one tick is delivered no matter how
    /// many were missed, because a burst of ticks after a pause would trigger elections.
    pub fn take(&mut self, now: Duration) -> Option<DueTicks> {
        let late = now.checked_sub(self.due)?;
        let missed = (late.as_nanos() / self.interval.as_nanos()) as u64;
        // If the number of missed intervals overflows a `u32`, the next call skips the remaining
        // intervals.
        let passed = u32::try_from(missed + 1).unwrap_or(u32::MAX);
        self.due = self
            .due
            .saturating_add(self.interval.saturating_mul(passed));
        match planted!(TickBurst) {
            true => Some(DueTicks {
                ticks: missed + 1,
                missed: 0,
            }),
            false => Some(DueTicks { ticks: 1, missed }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_is_ignored_when_it_differs_from_the_majority() {
        let (wall, time) = (1_700_000_000_000, Duration::from_millis(5_000));
        let most = wall_offset(wall, time);
        let majority = MajorityClock {
            earliest: most - 10,
            latest: most,
        };
        let trusted = |wall_ms| majority.trusted_wall_ms(wall_ms, time);
        assert_eq!(trusted(wall + 500), wall + 500);
        assert_eq!(trusted(wall + 501), wall);
        assert_eq!(trusted(wall + 3_600_000), wall);
        assert_eq!(trusted(wall - 510), wall - 510);
        assert_eq!(trusted(wall - 511), wall - 10);
        // A machine without a battery-backed clock starts in 1970.
        assert_eq!(trusted(0), wall - 10);
        assert_eq!(
            trusted(u64::MAX),
            u64::MAX - (i64::MAX - 5_000 - most) as u64
        );
        assert_eq!(MajorityClock::UNKNOWN.trusted_wall_ms(wall, time), wall);
    }

    #[test]
    fn missed_ticks_are_dropped_without_shifting_the_schedule() {
        let ms = Duration::from_millis;
        let mut ticker = Ticker::new(ms(50), ms(1_000));
        assert_eq!(ticker.wait(ms(1_020)), ms(30));
        assert_eq!(ticker.take(ms(1_049)), None);
        let one = |missed| Some(DueTicks { ticks: 1, missed });
        assert_eq!(ticker.take(ms(1_050)), one(0));
        assert_eq!(ticker.take(ms(1_050)), None);
        // Simulate a one-second pause.
        assert_eq!(ticker.take(ms(2_110)), one(20));
        assert_eq!(ticker.wait(ms(2_110)), ms(40));
        assert_eq!(ticker.take(ms(2_150)), one(0));
    }
}
