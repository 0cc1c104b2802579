//! Converts the times that users name to timestamps. The module is public for the command line and
//! the HTTP API, and is not a stable API.
//!
//! A user who undoes a mistake names a date, such as 12:00:00, and expects to keep every write from before
//! it. A timestamp's physical part is normally the time of day, so the date could simply be used as one.
//! But timestamps never go back, and so they run ahead of the wall clock after a failover, or after a
//! fast clock was corrected. A write at 11:59:59.5 may then have the timestamp of 12:00:00.5, and an undo
//! to the timestamp of 12:00:00 would delete it.
//!
//! Region 1 therefore records a [`ClockReading`] at each of these events, with the wall clock and the
//! timestamps' physical time. The difference is their *lead*. It then shrinks by half a second per second,
//! so the last reading before a date gives the timestamp at that date. The user's clock may also differ
//! from the cluster's, which is measured during the conversion.
//!
//! Invariant: a commit that was acknowledged before a date is not after that date's timestamp. Where the
//! conversion is uncertain, it therefore chooses the later timestamp, which keeps more writes.

use std::time::{Duration, UNIX_EPOCH};

use strata_proto::stratapb::{ClockReading, ErasRequest};

use super::attempts::Attempts;
use super::past::date;
use super::{Time, TxnClient, TxnError, TxnResult, Version};
use crate::Timestamp;

/// The two clocks of a reading are not read at the same instant, so they always seem to drift a little.
/// A smaller difference than this does not count as a jump of the wall clock.
const JUMP_MS_MIN: i64 = 100;
/// How far the clocks of successive leaders can differ without having jumped.
const SKEW_MS_MAX: i64 = 2000;
/// A conversion that moves a date by up to this much is ordinary, as after a failover. The user gets a
/// note about a larger shift.
const SHIFT_MS_MAX: i64 = 1000;
/// The highest physical part of a timestamp.
const PHYSICAL_MAX: i64 = (1 << 46) - 1;

/// A time as a user names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// A timestamp or an age.
    Time(Time),
    /// Unix milliseconds on the user's clock.
    Date(i64),
    /// A version from a watch or the HTTP API. It may come from a copy of the cluster, in which its
    /// timestamp meant other data. The caller must check that this cluster's history contains it.
    Version(Version),
}

/// Reads the user's clock, in Unix milliseconds.
pub type UserClock = Option<fn() -> i64>;

/// The clock of a user on this machine.
pub const LOCAL_CLOCK: UserClock =
    Some(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64);

impl Moment {
    /// Returns the time without any conversion, as if timestamps had always equalled the user's clock.
    #[must_use]
    pub fn literal(self) -> Time {
        match self {
            Moment::Time(time) => time,
            Moment::Date(ms) => Time::At(first_timestamp(ms)),
            Moment::Version(version) => Time::At(version.timestamp().version()),
        }
    }

    /// Returns the time in the client's cluster. A date is read on the `user`'s clock. If that is unknown,
    /// as for a caller of the HTTP API, it is assumed to equal the cluster's present clock.
    ///
    /// # Errors
    /// Same as [`convert_date`] and [`clock_readings`].
    pub async fn convert(self, client: &TxnClient, user: UserClock) -> TxnResult<Time> {
        if let Moment::Version(_) | Moment::Time(Time::At(_) | Time::Ago(Duration::ZERO)) = self {
            return Ok(self.literal());
        }
        let readings = clock_readings(client).await?;
        match (self, readings.last().map(|now| bounded(now).wall_ms)) {
            (Moment::Date(ms), Some(now_ms)) => {
                let user_ms = user.map_or(now_ms, |read| read());
                if user_ms >= now_ms {
                    return convert_date(&readings, ms, now_ms - user_ms);
                }
                // The cluster's clock is ahead of the user's. It was read first, so the difference seems
                // smaller than it is, by the delay of the response. The date would be converted to too early
                // a timestamp, and lose writes. A second reading, taken after the user's, errs the other way.
                let readings = clock_readings(client).await?;
                let now_ms = readings.last().map_or(now_ms, |now| bounded(now).wall_ms);
                convert_date(&readings, ms, now_ms - user_ms)
            }
            (Moment::Time(Time::Ago(ago)), Some(now_ms)) => {
                let ms = now_ms - ago.as_millis().min(now_ms as u128) as i64;
                Ok(Time::At(first_timestamp(locate(&readings, ms, 0).0)))
            }
            _ => Ok(self.literal()),
        }
    }

    /// Like [`Self::convert`], for a read. The conversion rounds up, so it can move a time that has
    /// passed into the future, which a read would refuse. Such a time becomes the present.
    ///
    /// # Errors
    /// Same as [`Self::convert`].
    pub async fn convert_past(self, client: &TxnClient, user: UserClock) -> TxnResult<Time> {
        // A date that the user's slow clock has not reached yet comes from elsewhere, such as a node's
        // log. Adding the difference of the clocks would make it the present, with all later writes.
        let user = user.filter(|read| !matches!(self, Moment::Date(ms) if ms > read() + 1));
        let time = self.convert(client, user).await?;
        if let Moment::Version(_) | Moment::Time(Time::At(_)) = self {
            return Ok(time);
        }
        Ok(self.limit(time, client.timestamp().await?, user.map(|read| read())))
    }

    /// Lowers a converted time to `now`, unless the user has really named a date in the future.
    fn limit(self, time: Time, now: Timestamp, user_ms: Option<i64>) -> Time {
        // A date has passed if the user's clock says so, even if the cluster's is slightly behind. But if the
        // user's clock is an hour fast, every date of that hour would silently become the present. The user's
        // clock therefore counts only up to `SHIFT_MS_MAX` ahead.
        let present_ms = user_ms
            .unwrap_or(0)
            .clamp(now.physical, now.physical + SHIFT_MS_MAX);
        // The parser rounds a date up to a millisecond, so the present itself can seem 1 ms ahead.
        let is_future = matches!(self, Moment::Date(ms) if ms > present_ms + 1);
        match time {
            Time::At(version) if !is_future => Time::At(version.min(now.version())),
            _ => time,
        }
    }

    /// Returns a note for the user if this is a date, and its conversion has moved it far.
    #[must_use]
    pub fn shift_note(self, converted: Time) -> Option<String> {
        let (Moment::Date(ms), Time::At(version)) = (self, converted) else {
            return None;
        };
        let physical = Timestamp::from_version(version).physical;
        ((physical - ms.clamp(0, PHYSICAL_MAX)).abs() > SHIFT_MS_MAX).then(|| {
            format!(
                "{} is read as the cluster's time {}, because the clocks differ or have jumped: for the unconverted date, use the timestamp {}",
                date(ms),
                date(physical),
                first_timestamp(ms)
            )
        })
    }
}

/// Returns the recorded readings, and one of the present.
///
/// # Errors
/// The cluster does not respond.
pub async fn clock_readings(client: &TxnClient) -> TxnResult<Vec<ClockReading>> {
    let request = ErasRequest {
        last: None,
        wants_clock: true,
    };
    Ok(client
        .eras(request, &mut Attempts::new(client))
        .await?
        .clock)
}

/// Converts a date. At the last reading, the cluster's clock was `ahead_ms` ahead of the user's.
///
/// # Errors
/// [`TxnError::InvalidArgument`] if the cluster's clock was set back after the date. The readings show
/// when it was corrected, but not since when it had been fast. The date could therefore mean either of two
/// timestamps, and the error offers both.
pub fn convert_date(readings: &[ClockReading], date_ms: i64, ahead_ms: i64) -> TxnResult<Time> {
    let (physical_ms, set_back_ms) = locate(readings, date_ms, ahead_ms);
    if set_back_ms > SKEW_MS_MAX {
        let timestamp = first_timestamp(physical_ms.max(date_ms.saturating_add(set_back_ms)));
        return Err(TxnError::InvalidArgument(format!(
            "{} is ambiguous, because the cluster's clock was set back later, by about {} s: use the timestamp {timestamp} if the clock was already wrong at that time, or else {}",
            date(date_ms),
            (set_back_ms + 500) / 1000,
            first_timestamp(date_ms)
        )));
    }
    Ok(Time::At(first_timestamp(physical_ms)))
}

/// Returns the physical time of the timestamps at a date, and how far the cluster's clock was set back
/// afterwards.
///
/// The date is on the user's clock, and `ahead_ms` says only how far the cluster's is ahead of that now.
/// Before a jump, the difference was another. This function therefore goes back through the readings, and
/// takes each jump out of `ahead_ms`, until it finds the last reading before the date.
fn locate(readings: &[ClockReading], date_ms: i64, mut ahead_ms: i64) -> (i64, i64) {
    let date_ms = date_ms.clamp(0, PHYSICAL_MAX);
    let (present_ahead_ms, mut set_back_ms) = (ahead_ms, 0);
    // A forward jump can mean that a slow clock was corrected, or that the machine was paused while its
    // clock was right. After a pause, taking the jump out would make the result too early, and lose writes.
    // The date as read on the cluster's own clock is therefore a lower bound.
    let (mut found, mut lower_bound, mut upper_bound) = (None, None, i64::MAX);
    let mut readings = readings.iter().rev().map(bounded).peekable();
    while let Some(reading) = readings.next() {
        if date_ms >= reading.wall_ms {
            lower_bound.get_or_insert(physical_at(reading, date_ms));
        }
        if date_ms + ahead_ms >= reading.wall_ms {
            found = Some(physical_at(reading, date_ms + ahead_ms));
            break;
        }
        let jump_ms = readings.peek().map_or(0, |earlier| jump(*earlier, reading));
        // The date precedes this reading, so its timestamp cannot be above this reading's. A lower bound
        // overrides that, unless the clock was set back here. It then showed the same dates twice, and the
        // bound came from the second time.
        if jump_ms < 0 || lower_bound.is_none() {
            (lower_bound, upper_bound) = (None, reading.physical_ms);
        }
        ahead_ms -= jump_ms;
        set_back_ms = (set_back_ms - jump_ms).max(0);
        // A clock that jumped forward and was later set back was right before both jumps, so earlier dates
        // are not ambiguous. That shows in `ahead_ms` returning to zero or to its present value. The
        // remaining error still counts, because a slew is recorded as several small jumps that add up.
        let error_ms = ahead_ms.abs().min((ahead_ms - present_ahead_ms).abs());
        if error_ms <= SKEW_MS_MAX {
            set_back_ms = set_back_ms.min(error_ms);
        }
    }
    let physical_ms = found
        .unwrap_or(date_ms + ahead_ms)
        .max(lower_bound.unwrap_or(date_ms));
    (physical_ms.min(upper_bound), set_back_ms)
}

/// Returns the physical time when the wall clock showed `wall_ms`, rounded up. Timestamps that lead the
/// wall clock advance at half its speed, until it has caught up.
fn physical_at(reading: ClockReading, wall_ms: i64) -> i64 {
    let lead_ms = reading.physical_ms - reading.wall_ms - (wall_ms - reading.wall_ms).max(0) / 2;
    wall_ms + if lead_ms > 0 { lead_ms + 1 } else { 0 }
}

/// Returns how far the wall clock has jumped forward between two readings.
fn jump(earlier: ClockReading, later: ClockReading) -> i64 {
    if earlier.term == later.term {
        let ms = (later.wall_ms - earlier.wall_ms) - (later.monotonic_ms - earlier.monotonic_ms);
        return if ms.abs() < JUMP_MS_MIN { 0 } else { ms };
    }
    // The readings are from different leaders, so their monotonic clocks cannot be compared. But a failover
    // adds at most one window to the timestamps' lead. If the lead has grown by clearly more, the wall clock
    // must have been set back.
    let ms = physical_at(earlier, later.wall_ms) + earlier.window_ms - later.physical_ms;
    if ms < -SKEW_MS_MAX { ms } else { 0 }
}

/// Limits a reading to the range of timestamps. Readings arrive from the network or from a repository, and
/// a corrupt one must not overflow the calculations.
fn bounded(reading: &ClockReading) -> ClockReading {
    let bound = |ms: i64| ms.clamp(0, PHYSICAL_MAX);
    ClockReading {
        term: reading.term,
        monotonic_ms: bound(reading.monotonic_ms),
        wall_ms: bound(reading.wall_ms),
        physical_ms: bound(reading.physical_ms),
        window_ms: bound(reading.window_ms),
    }
}

/// Returns the first timestamp of a millisecond. A date that no timestamp can hold could wrap around to a
/// readable time, so it becomes the lowest or the highest millisecond instead.
fn first_timestamp(ms: i64) -> u64 {
    let physical = ms.clamp(0, PHYSICAL_MAX);
    Timestamp {
        physical,
        logical: 0,
    }
    .version()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Converts dates, in seconds. A reading is a term, and the monotonic, wall and physical times.
    fn convert<const N: usize>(
        readings: &[[i64; 4]],
        ahead: i64,
        dates: [i64; N],
    ) -> [Option<i64>; N] {
        let reading = |&[term, monotonic, wall, physical]: &[i64; 4]| ClockReading {
            term: term as u64,
            monotonic_ms: monotonic * 1000,
            wall_ms: wall * 1000,
            physical_ms: physical * 1000,
            window_ms: 10_000,
        };
        let readings = Vec::from_iter(readings.iter().map(reading));
        dates.map(|date| {
            let time = convert_date(&readings, date * 1000, ahead * 1000).ok()?;
            Some(time.resolve(Timestamp::from_version(0)).physical / 1000)
        })
    }

    const START: [i64; 4] = [1, 0, 0, 0];

    #[test]
    fn date_after_a_failover_follows_the_lead_of_the_timestamps() {
        let readings = [START, [2, 0, 100, 110], [2, 100, 200, 200]];
        assert_eq!(
            convert(&readings, 0, [99, 100, 110, 150, 300]),
            [99, 110, 115, 150, 300].map(Some)
        );
        // The user's clock is slow, and then fast.
        assert_eq!(convert(&readings, 30, [20, 80]), [50, 115].map(Some));
        assert_eq!(convert(&readings, -30, [50, 110]), [50, 115].map(Some));
    }

    #[test]
    fn only_dates_at_which_the_clock_may_have_been_fast_are_refused() {
        let fast = [
            START,
            [1, 100, 190, 190],
            [1, 110, 110, 200],
            [1, 130, 130, 210],
        ];
        assert_eq!(
            convert(&fast, 0, [99, 105, 120]),
            [Some(99), None, Some(205)]
        );
        let slow = [START, [1, 100, 10, 100], [1, 110, 110, 110]];
        assert_eq!(convert(&slow, 0, [99, 120]), [99, 120].map(Some));
        assert_eq!(convert(&slow[..2], -90, [99]), [Some(99)]);
        let corrected_and_paused = [[1, 0, 90, 90], [1, 300, 300, 390], [1, 500, 620, 620]];
        assert_eq!(convert(&corrected_and_paused, 0, [200]), [None]);
        let corrected_while_stopped = [[1, 0, 900, 900], [2, 0, 100, 1000]];
        assert_eq!(
            convert(&corrected_while_stopped, 0, [50, 110]),
            [None, Some(1005)]
        );
    }

    #[test]
    fn small_corrections_add_up() {
        let slewed = [
            START,
            [1, 101, 100, 100],
            [1, 112, 110, 110],
            [1, 123, 120, 120],
        ];
        assert_eq!(
            convert(&slewed, 0, [50, 105, 115, 125]),
            [None, Some(107), Some(116), Some(125)]
        );
    }

    #[test]
    fn paused_machine_does_not_shift_earlier_dates() {
        let readings = [START, [2, 0, 100, 110], [2, 50, 4000, 4000]];
        assert_eq!(
            convert(&readings, 0, [50, 110, 140]),
            [50, 115, 140].map(Some)
        );
    }

    #[test]
    fn only_a_date_that_has_passed_is_limited_to_the_present() {
        let now = Timestamp {
            physical: 10_000,
            logical: 7,
        };
        for (date_ms, converted_ms, user_ms, is_present) in [
            (9_000, 9_500, None, false),
            // Two ways in which the present can seem to be in the future: a date with microseconds
            // is rounded up, and timestamps run ahead of the clock after a failover.
            (10_001, 10_001, None, true),
            (10_000, 10_002, None, true),
            (10_002, 10_002, None, false),
            // In these cases, the user's clock is slow, a little fast, and very fast, respectively.
            (9_000, 14_000, Some(5_000), true),
            (10_020, 10_020, Some(10_020), true),
            (10_500, 10_500, Some(10_020), false),
            (50_000, 50_000, Some(90_000), false),
        ] {
            let time = Time::At(first_timestamp(converted_ms));
            let expected = if is_present {
                Time::At(now.version())
            } else {
                time
            };
            assert_eq!(
                Moment::Date(date_ms).limit(time, now, user_ms),
                expected,
                "{date_ms}"
            );
        }
    }

    #[test]
    fn only_a_shift_of_over_a_second_is_noted() {
        let note = |ms| Moment::Date(5000).shift_note(Time::At(first_timestamp(ms)));
        assert_eq!(
            [3999, 5020, 6000, 6001].map(|ms| note(ms).is_some()),
            [true, false, false, true]
        );
    }

    #[test]
    fn bad_input_date_out_of_range_does_not_wrap() {
        assert_eq!(Moment::Date(-1).literal(), Time::At(0));
        assert_eq!(convert_date(&[], i64::MAX, 5), Ok(Time::At(u64::MAX << 18)));
    }
}
