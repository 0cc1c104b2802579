//! Converts the times that users name to timestamps. The module is public for the command line and
//! the HTTP API, and is not a stable API.
//!
//! Timestamps run ahead of the wall clock after a failover or a clock jump. Region 1 records a
//! [`ClockReading`] at each of these events.
//!
//! Invariant: a commit that was acknowledged before a date is not after that date's timestamp.

use std::time::{Duration, UNIX_EPOCH};

use strata_proto::stratapb::{ClockReading, ErasRequest};

use super::attempts::Attempts;
use super::past::date;
use super::{Time, TxnClient, TxnError, TxnResult, Version};
use crate::Timestamp;

/// Smaller jumps between two readings are errors of measurement.
const JUMP_MS_MIN: i64 = 100;
/// How far the clocks of successive leaders can differ without having jumped.
const SKEW_MS_MAX: i64 = 2000;
/// Users and clusters whose clocks differ by up to this much agree on a date without a note.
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
    /// The caller must check that the cluster's history contains it.
    Version(Version),
}

/// Reads the user's clock, in Unix milliseconds.
pub type UserClock = Option<fn() -> i64>;

/// The clock of a user on this machine.
pub const LOCAL_CLOCK: UserClock =
    Some(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64);

impl Moment {
    /// Returns the time in a cluster whose timestamps have always equalled the user's clock.
    #[must_use]
    pub fn literal(self) -> Time {
        match self {
            Moment::Time(time) => time,
            Moment::Date(ms) => Time::At(first_timestamp(ms)),
            Moment::Version(version) => Time::At(version.timestamp().version()),
        }
    }

    /// Returns the time in the client's cluster. Without a `user`, the cluster's present clock counts.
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
                // The cluster is ahead, and the response's delay hides a part of that. A later reading
                // errs on the safe side.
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
        let time = self.convert(client, user).await?;
        if let Moment::Version(_) | Moment::Time(Time::At(_)) = self {
            return Ok(time);
        }
        Ok(self.limit(time, client.timestamp().await?, user.map(|read| read())))
    }

    fn limit(self, time: Time, now: Timestamp, user_ms: Option<i64>) -> Time {
        // The present of a clock that is far ahead would silently stand for much earlier dates.
        let present_ms = user_ms
            .unwrap_or(0)
            .clamp(now.physical, now.physical + SHIFT_MS_MAX);
        // The parser rounds a date up to a millisecond.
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

/// Returns the recorded readings, and one of the present. Versions before 0.7.0 return none.
///
/// # Errors
/// The cluster does not respond.
pub async fn clock_readings(client: &TxnClient) -> TxnResult<Vec<ClockReading>> {
    let request = ErasRequest {
        last: None,
        wants_clock: true,
    };
    match client.eras(request, &mut Attempts::new(client)).await {
        // Versions before 0.6.0 lack the call. Any other refusal also stops the read that follows.
        Err(TxnError::Refused(_)) => Ok(Vec::new()),
        response => Ok(response?.clock),
    }
}

/// Converts a date. At the last reading, the cluster's clock was `ahead_ms` ahead of the user's.
///
/// # Errors
/// [`TxnError::InvalidArgument`] if the clock was set back later, because nothing shows since when it
/// had been wrong.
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

/// Follows the elapsed time back to a date. Returns the physical time then, and how far the cluster's
/// clock was set back afterwards.
fn locate(readings: &[ClockReading], date_ms: i64, mut ahead_ms: i64) -> (i64, i64) {
    let date_ms = date_ms.clamp(0, PHYSICAL_MAX);
    let (usual_ms, mut set_back_ms) = ([0, ahead_ms], 0);
    // A machine that was paused looks like one whose clock was slow. The date on the cluster's own
    // clock is therefore a lower bound, which keeps more writes.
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
        // After it was set back, the clock showed the same dates again.
        if jump_ms < 0 || lower_bound.is_none() {
            (lower_bound, upper_bound) = (None, reading.physical_ms);
        }
        ahead_ms -= jump_ms;
        // A jump is harmless if a later one has reversed it.
        let is_usual = usual_ms
            .iter()
            .any(|ms| (ahead_ms - ms).abs() <= SKEW_MS_MAX);
        set_back_ms = if is_usual {
            0
        } else {
            (set_back_ms - jump_ms).max(0)
        };
    }
    let physical_ms = found
        .unwrap_or(date_ms + ahead_ms)
        .max(lower_bound.unwrap_or(date_ms));
    (physical_ms.min(upper_bound), set_back_ms)
}

/// Returns the physical time when the wall clock showed `wall_ms`, rounded up.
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
    // Without a common clock, only a lead that the failover cannot explain shows a jump.
    let ms = physical_at(earlier, later.wall_ms) + earlier.window_ms - later.physical_ms;
    if ms < -SKEW_MS_MAX { ms } else { 0 }
}

/// Keeps a corrupt reading from overflowing the calculations.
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

/// A date that no timestamp can hold must not wrap around to a readable time.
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
            // A date with microseconds was rounded up, and timestamps lead after a failover.
            (10_001, 10_001, None, true),
            (10_000, 10_002, None, true),
            (10_002, 10_002, None, false),
            // The user's clock is slow, a little fast, and very fast.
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
