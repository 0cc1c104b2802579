//! Allocates timestamps, which increase strictly across restarts and leader changes.
//!
//! A timestamp has a physical part in Unix milliseconds and a logical part of 18 bits. The leader
//! of region 1 allocates timestamps only below a replicated high-water mark. A new leader starts at
//! that mark, above all earlier timestamps.
//!
//! The physical part follows the wall clock. It can get ahead of the wall clock after a failover,
//! or after a wrong clock was corrected. It then advances at half the rate of the monotonic clock,
//! which lets the wall clock catch up. It cannot stop altogether, because lock TTLs would then not
//! expire.
//!
//! The leader has one [`TimestampOracle`] for each term. Requests that have arrived together form a
//! [`TimestampRound`], which tells the driver what to read from and write to region 1.
//!
//! Invariants
//! * Every timestamp is greater than all earlier ones, including those of former leaders.
//! * All timestamps of one batch share a physical part, which is below the mark.
//! * A timestamp is allocated only after a linearizable read of region 1, and that read must start
//!   after the request has arrived. The read proves that no newer leader had allocated a timestamp
//!   when the request arrived.
//! * The linearizable read, and the write of a new mark, count only if they complete in the
//!   oracle's term. A store that has lost and regained leadership can still read and write region
//!   1, but another leader may have allocated timestamps in between.

use std::time::Duration;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::pdpb::Timestamp;
use strata_proto::stratapb::ClockReading;
use strata_raftstore::{Now, RegionResponse, RequestBody, WallOffset, wall_offset};

use crate::command::{read_response, reserve_timestamps};
use crate::slew::Slews;

/// Bits of the logical part.
const LOGICAL_BITS: u32 = 18;
/// Number of logical values per millisecond.
const LOGICAL_END: u64 = 1 << LOGICAL_BITS;
/// While timestamps are ahead of the wall clock, they advance at the rate of the monotonic clock
/// divided by this number. Clients rely on it to convert dates.
const SLOWDOWN: u32 = 2;
/// How far large batches may push the physical part ahead of the clock. Without a limit, any client
/// could push time forward just by requesting timestamps. That would expire other clients' locks
/// and advance the GC safe point.
const OVERFLOW_MS_MAX: u64 = 100;
/// A larger jump of the wall clock is recorded before the next timestamp.
const UNRECORDED_JUMP_MS_MAX: u64 = 250;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Grant {
    /// The batch was allocated. The fields give the last timestamp of the batch. The logical parts
    /// of the whole batch are `logical - count + 1 ..= logical`.
    Timestamp {
        /// The physical part, in Unix milliseconds.
        physical_ms: u64,
        /// The logical part of the last timestamp.
        logical: u64,
    },
    /// A higher mark must be replicated before the timestamps can be allocated.
    Reserve {
        /// The new mark, in Unix milliseconds.
        until_ms: u64,
    },
}

/// Why no timestamp was allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OracleError {
    /// This store does not lead region 1, or cannot confirm that it does.
    #[error("this store cannot confirm that it leads region 1")]
    NotLeading,
    /// The requested count is not between 1 and 2^18 - 1.
    #[error("{0} timestamps cannot be allocated at once")]
    BadCount(u32),
}

/// What the driver does next for a request.
#[derive(Debug)]
pub enum TimestampStep {
    /// Execute this request in region 1, then call [`TimestampRound::on_response`].
    Call(RequestBody),
    /// Wait this long, and then repeat the step.
    Wait(Duration),
    /// Respond with the last timestamp of the batch.
    Respond(Timestamp),
}

/// A batch of requests that have already arrived, and that share one leadership check.
#[derive(Debug, Default)]
pub struct TimestampRound {
    is_confirmed: bool,
    /// The offset of the reading in the last step, if that step records one.
    recording: Option<WallOffset>,
}

impl TimestampRound {
    /// Returns the next step for a request of `count` timestamps. The wall clock may jump either
    /// way.
    ///
    /// # Errors
    /// Returns `BadCount` if `count` is zero or does not fit in one millisecond.
    pub fn step(
        &mut self,
        oracle: &mut TimestampOracle,
        count: u32,
        now: Now,
    ) -> Result<TimestampStep, OracleError> {
        if !self.is_confirmed && !planted!(TimestampWithoutLease) {
            return Ok(TimestampStep::Call(RequestBody::SystemRead));
        }
        if oracle.is_exhausted(count, now) {
            return Ok(TimestampStep::Wait(Duration::from_millis(1)));
        }
        let offset = wall_offset(now.wall_ms, now.monotonic);
        let has_jumped = |recorded| offset.abs_diff(recorded) > UNRECORDED_JUMP_MS_MAX;
        self.recording = oracle.recorded.is_none_or(has_jumped).then_some(offset);
        if self.recording.is_some() {
            // The reading may be recorded even if the call fails.
            oracle.recorded = None;
            let reading = oracle.reading(now);
            let until_ms = reading.physical_ms as u64 + oracle.window_ms;
            let command = reserve_timestamps(until_ms, oracle.era_id, Some(reading));
            return Ok(TimestampStep::Call(RequestBody::SystemWrite(command)));
        }
        Ok(match oracle.grant(count, now)? {
            Grant::Reserve { until_ms } => TimestampStep::Call(RequestBody::SystemWrite(
                reserve_timestamps(until_ms, oracle.era_id, None),
            )),
            Grant::Timestamp {
                physical_ms,
                logical,
            } => TimestampStep::Respond(Timestamp {
                physical: physical_ms as i64,
                logical: logical as i64,
                suffix_bits: 0,
            }),
        })
    }

    /// Handles the response to a call. `response` is `None` if the call failed.
    ///
    /// `term` is the term of this store's peer of region 1, read after the response arrived. If it
    /// equals the oracle's term, the call ran in that term. This holds because terms never
    /// decrease, and a peer publishes a new term before it sends any response in that term.
    ///
    /// # Errors
    /// Returns `NotLeading` if the call failed or the term has changed.
    pub fn on_response(
        &mut self,
        oracle: &mut TimestampOracle,
        response: Option<RegionResponse>,
        term: u64,
    ) -> Result<(), OracleError> {
        match response.filter(|_| term == oracle.term) {
            Some(RegionResponse::System(_)) => self.is_confirmed = true,
            Some(RegionResponse::SystemWritten(response)) => {
                let response = read_response(response).map_err(|_| OracleError::NotLeading)?;
                oracle.reserved(response.reserved_until_ms);
                oracle.recorded = self.recording.take().or(oracle.recorded);
            }
            _ => return Err(OracleError::NotLeading),
        }
        Ok(())
    }
}

/// Allocates timestamps during one term of region 1.
#[derive(Debug, Clone)]
pub struct TimestampOracle {
    /// The era of the next reservation, or 0 to continue the last one.
    pub era_id: u64,
    /// The offset of the last recorded clock reading, if it is of this term.
    recorded: Option<WallOffset>,
    slews: Slews,
    term: u64,
    window_ms: u64,
    /// Physical part of the last timestamp.
    physical_ms: u64,
    /// Logical part of the last timestamp.
    logical: u64,
    /// The replicated high-water mark. All allocated timestamps are below it.
    reserved_until_ms: u64,
    /// Whether a timestamp was allocated since the last [`Self::extension`].
    is_in_use: bool,
    /// The reference point from which timestamps advance while they are ahead of the wall clock.
    /// The first value is the last wall clock reading that was used for a timestamp, or initially
    /// the high-water mark. The second is the monotonic time of that reading. Measuring from a
    /// fixed point keeps rounding errors from accumulating.
    anchor: (u64, Duration),
}

impl TimestampOracle {
    /// Creates an oracle that starts at `reserved_until_ms`, the mark read from region 1 in this
    /// term. It allocates no timestamp until a higher mark is replicated. Each new mark is
    /// `window_ms` (at least 1 ms) ahead of the current timestamp. `now` is the monotonic time.
    #[must_use]
    pub fn new(term: u64, window_ms: u64, reserved_until_ms: u64, now: Duration) -> Self {
        TimestampOracle {
            era_id: 0,
            recorded: None,
            slews: Slews::default(),
            term,
            window_ms: window_ms.max(1),
            physical_ms: reserved_until_ms,
            logical: 0,
            reserved_until_ms,
            is_in_use: false,
            anchor: (reserved_until_ms, now),
        }
    }

    /// Returns how far a timestamp allocated now would be ahead of the wall clock.
    #[must_use]
    pub fn ahead(&self, now: Now) -> Duration {
        Duration::from_millis(self.clock_ms(now).max(self.physical_ms) - now.wall_ms)
    }

    /// Handles a sample of how far the time daemon has adjusted the machine's clocks. Returns whether
    /// a slew must be recorded, which the next request for a timestamp does.
    pub fn on_clock_adjustment(&mut self, now: Duration, adjustment_us: i64) -> bool {
        let is_due = self.slews.on_adjustment(now, adjustment_us);
        if is_due {
            self.recorded = None;
        }
        is_due
    }

    /// Relates the next timestamp to both clocks. Slews are taken out of the monotonic one, so that
    /// they appear as jumps of the wall clock.
    #[must_use]
    pub fn reading(&self, now: Now) -> ClockReading {
        ClockReading {
            term: self.term,
            monotonic_ms: now.monotonic.as_millis() as i64 - self.slews.total_ms(),
            wall_ms: now.wall_ms as i64,
            physical_ms: self.clock_ms(now).max(self.physical_ms) as i64,
            window_ms: self.window_ms as i64,
        }
    }

    /// Returns a command that raises the mark while half of its window is left, so that no request
    /// has to wait for a commit. Pass its response to [`TimestampRound::on_response`].
    pub fn extension(&mut self, now: Now) -> Option<Bytes> {
        let clock_ms = self.clock_ms(now).max(self.physical_ms);
        let is_due = clock_ms + self.window_ms / 2 >= self.reserved_until_ms;
        (is_due && std::mem::take(&mut self.is_in_use))
            .then(|| reserve_timestamps(clock_ms + self.window_ms, self.era_id, None))
    }

    /// Returns the clock reading that is used for the physical part. It is the wall clock time, or
    /// a later time while timestamps are ahead of the wall clock.
    fn clock_ms(&self, now: Now) -> u64 {
        let (anchor_ms, anchored_at) = self.anchor;
        let advance = now.monotonic.saturating_sub(anchored_at) / SLOWDOWN;
        now.wall_ms.max(anchor_ms + advance.as_millis() as u64)
    }

    /// Returns whether a batch must wait: it does not fit in the current millisecond, and the
    /// physical part is already `OVERFLOW_MS_MAX` ahead of the clock. Returns false for an invalid
    /// `count`.
    fn is_exhausted(&self, count: u32, now: Now) -> bool {
        let overflows = (LOGICAL_END - self.logical..LOGICAL_END).contains(&u64::from(count));
        overflows && self.physical_ms >= self.clock_ms(now) + OVERFLOW_MS_MAX
    }

    fn grant(&mut self, count: u32, now: Now) -> Result<Grant, OracleError> {
        let needed = u64::from(count);
        if needed == 0 || needed >= LOGICAL_END {
            return Err(OracleError::BadCount(count));
        }
        let clock_ms = self.clock_ms(now);
        let (physical_ms, used) = if clock_ms > self.physical_ms {
            (clock_ms, 0)
        } else if self.logical + needed < LOGICAL_END {
            (self.physical_ms, self.logical)
        } else {
            (self.physical_ms + 1, 0)
        };
        if physical_ms >= self.reserved_until_ms {
            let until_ms = physical_ms + self.window_ms;
            // The new mark must be higher than the current one, or the driver would replicate the
            // same mark forever.
            assert!(
                until_ms > self.reserved_until_ms,
                "the new mark {until_ms} is not above {}",
                self.reserved_until_ms
            );
            return Ok(Grant::Reserve { until_ms });
        }
        let (last, next) = (
            (self.physical_ms, self.logical),
            (physical_ms, used + needed),
        );
        let first = (physical_ms, used + 1);
        assert!(
            last < first && first <= next,
            "the batch {first:?}..={next:?} is not after {last:?}"
        );
        assert!(
            physical_ms >= now.wall_ms,
            "the timestamp {next:?} is behind the wall clock {}",
            now.wall_ms
        );
        assert!(
            physical_ms < self.reserved_until_ms && next.1 < LOGICAL_END,
            "the timestamp {next:?} is beyond the mark {} or the {LOGICAL_BITS} bits of a logical part",
            self.reserved_until_ms
        );
        (self.physical_ms, self.logical) = next;
        self.is_in_use = true;
        if now.wall_ms > self.anchor.0 && now.wall_ms == clock_ms {
            self.anchor = (now.wall_ms, now.monotonic);
        }
        Ok(Grant::Timestamp {
            physical_ms,
            logical: self.logical,
        })
    }

    /// Records that the mark `until_ms` is replicated. The mark never decreases.
    fn reserved(&mut self, until_ms: u64) {
        self.reserved_until_ms = self.reserved_until_ms.max(until_ms);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use strata_proto::stratapb::SystemResponse;

    use super::*;

    const TERM: u64 = 6;
    const DAY_MS: u64 = 86_400_000;

    fn at(monotonic_ms: u64, wall_ms: u64) -> Now {
        Now {
            monotonic: Duration::from_millis(monotonic_ms),
            wall_ms,
        }
    }

    /// Returns a `Now` whose wall clock time is `wall_ms` and whose monotonic time is 0.
    fn wall(wall_ms: u64) -> Now {
        at(0, wall_ms)
    }

    fn take(oracle: &mut TimestampOracle, count: u32, wall_ms: u64) -> (u64, u64) {
        take_at(oracle, count, wall(wall_ms))
    }

    /// Allocates timestamps, replicating every mark that the oracle requests.
    fn take_at(oracle: &mut TimestampOracle, count: u32, now: Now) -> (u64, u64) {
        loop {
            match oracle.grant(count, now).unwrap() {
                Grant::Reserve { until_ms } => oracle.reserved(until_ms),
                Grant::Timestamp {
                    physical_ms,
                    logical,
                } => return (physical_ms, logical),
            }
        }
    }

    fn leading(mark: u64) -> TimestampOracle {
        TimestampOracle::new(TERM, 3_000, mark, Duration::ZERO)
    }

    #[test]
    fn large_batches_cannot_push_timestamps_far_ahead_of_the_clock() {
        let (mut oracle, count) = (TimestampOracle::new(TERM, 1, 0, Duration::ZERO), 200_000);
        oracle.reserved(DAY_MS);
        oracle.recorded = Some(wall_offset(5000, Duration::ZERO));
        let mut round = TimestampRound {
            is_confirmed: true,
            recording: None,
        };
        let mut physical_at = |wall_ms| match round.step(&mut oracle, count, wall(wall_ms)) {
            Ok(TimestampStep::Respond(last)) => Some(last.physical as u64),
            Ok(TimestampStep::Wait(_)) => None,
            other => panic!("{other:?}"),
        };
        let last = (0..1000).map_while(|_| physical_at(5000)).last();
        assert_eq!(last, Some(5000 + OVERFLOW_MS_MAX));
        assert_eq!(physical_at(5001), Some(5001 + OVERFLOW_MS_MAX));
    }

    #[test]
    fn no_timestamp_is_allocated_before_a_mark_is_replicated() {
        let mut oracle = leading(0);
        assert_eq!(
            oracle.grant(1, wall(10_000)),
            Ok(Grant::Reserve { until_ms: 13_000 })
        );
        oracle.reserved(13_000);
        assert_eq!(
            oracle.grant(1, wall(10_000)),
            Ok(Grant::Timestamp {
                physical_ms: 10_000,
                logical: 1
            })
        );
    }

    #[test]
    fn timestamp_batch_never_spans_two_milliseconds() {
        let mut oracle = leading(0);
        assert_eq!(take(&mut oracle, 64, 10_000), (10_000, 64));
        assert_eq!(take(&mut oracle, 1, 10_000), (10_000, 65));
        let rest = (LOGICAL_END - 1 - 65) as u32;
        assert_eq!(take(&mut oracle, rest, 10_000), (10_000, LOGICAL_END - 1));
        assert_eq!(take(&mut oracle, 1, 10_000), (10_001, 1));
        // A batch that does not fit in this millisecond moves entirely to the next.
        let large = (LOGICAL_END - 1) as u32;
        assert_eq!(take(&mut oracle, large, 10_000), (10_002, LOGICAL_END - 1));
    }

    #[test]
    fn timestamps_rise_whatever_the_wall_clock_does() {
        let mut oracle = leading(0);
        let mut last = (0, 0);
        for wall_ms in [10_000, 9_000, 10_001, 1, 20_000, 19_999] {
            let (physical, logical) = take(&mut oracle, 5, wall_ms);
            assert!(
                (physical, logical - 4) > last,
                "{last:?} then {physical} {logical}"
            );
            last = (physical, logical);
        }
    }

    #[test]
    fn timestamps_advance_at_half_rate_while_ahead_of_the_wall_clock() {
        // The pauses range from a fraction of a millisecond to a long idle period.
        for pause_us in [300, 1_000, 7_000, 25_000_000] {
            let mut oracle = leading(0);
            let mut last = take_at(&mut oracle, 1, at(0, DAY_MS + 20_000));
            for elapsed_us in (pause_us..=50_000_000).step_by(pause_us as usize) {
                let now = Now {
                    monotonic: Duration::from_micros(elapsed_us),
                    wall_ms: DAY_MS + elapsed_us / 1000,
                };
                let expected = now.wall_ms.max(DAY_MS + 20_000 + elapsed_us / 2000);
                let ahead = Duration::from_millis(expected - now.wall_ms);
                assert_eq!(oracle.ahead(now), ahead);
                let next = take_at(&mut oracle, 1, now);
                assert_eq!(next.0, expected, "after {elapsed_us} us");
                assert!(next > last && next.0 < oracle.reserved_until_ms);
                last = next;
            }
            assert!(last.0 > DAY_MS + 40_000, "the clock has not caught up");
        }
    }

    /// Each leader has a different monotonic clock. A new leader inherits only the high-water mark.
    #[test]
    fn timestamps_that_are_ahead_of_the_clock_keep_advancing_after_a_failover() {
        let mut oracle = leading(0);
        let mut last = take(&mut oracle, 1, 2 * DAY_MS);
        for (term, began_ms) in (1..).zip([500_000, 0, 70]) {
            let (mark, began) = (oracle.reserved_until_ms, Duration::from_millis(began_ms));
            oracle = TimestampOracle::new(TERM + term, 3_000, mark, began);
            let now = at(began_ms + 60_000, DAY_MS + term * 60_000);
            let next = take_at(&mut oracle, 1, now);
            assert!(next > last);
            assert_eq!(next.0, mark + 30_000);
            last = next;
        }
    }

    #[test]
    fn wall_clock_catches_up_within_two_windows_after_a_failover() {
        let mut oracle = leading(DAY_MS + 3_000);
        for (elapsed_ms, ahead_ms) in [(0, 3_000), (5_998, 1), (6_000, 0), (9_000, 0)] {
            let now = at(elapsed_ms, DAY_MS + elapsed_ms);
            assert_eq!(take_at(&mut oracle, 1, now).0, now.wall_ms + ahead_ms);
            assert_eq!(oracle.ahead(now), Duration::from_millis(ahead_ms));
        }
    }

    /// A store loses the leadership of region 1 and regains it. The store can then write a mark
    /// again. However, the oracle from its earlier term must not use that mark, because another
    /// store led in between.
    #[test]
    fn mark_written_in_a_later_term_is_ignored() {
        let mut oracle = leading(0);
        let mut round = TimestampRound {
            is_confirmed: true,
            recording: None,
        };
        let mark = SystemResponse {
            reserved_until_ms: 50_000,
            ..SystemResponse::default()
        };
        let written = || Some(RegionResponse::SystemWritten(mark.encode_to_vec().into()));
        let late = round.on_response(&mut oracle, written(), TERM + 1);
        assert_eq!(late, Err(OracleError::NotLeading));
        let step = round.step(&mut oracle, 1, wall(10_000)).unwrap();
        assert!(matches!(
            step,
            TimestampStep::Call(RequestBody::SystemWrite(_))
        ));
        round.on_response(&mut oracle, written(), TERM).unwrap();
        let step = round.step(&mut oracle, 1, wall(10_000)).unwrap();
        assert!(matches!(step, TimestampStep::Respond(_)), "{step:?}");
    }

    #[test]
    fn reservation_responses_may_arrive_in_any_order() {
        let mut oracle = leading(0);
        oracle.reserved(20_000);
        oracle.reserved(10_000);
        let granted = oracle.grant(1, wall(15_000)).unwrap();
        assert!(matches!(granted, Grant::Timestamp { .. }), "{granted:?}");
    }

    #[test]
    fn new_leader_starts_above_all_allocated_timestamps() {
        let mut old = leading(0);
        let (physical, _) = take(&mut old, 1, 50_000);
        assert!(physical < 53_000, "the mark of the old leader");
        // The new leader's clock is far behind.
        let mut new = leading(53_000);
        let (first, _) = take(&mut new, 1, 1_000);
        assert!(first >= 53_000, "{first} is below the old mark");
    }

    /// The old leader's timestamps stay below the mark, and the new leader's timestamps start at
    /// the mark. This holds regardless of the leaders' clocks.
    #[test]
    fn two_leaders_never_allocate_the_same_timestamp() {
        for window_ms in [1, 2, 7] {
            let mut old = TimestampOracle::new(TERM, window_ms, 0, Duration::ZERO);
            let mut mark = 0;
            for wall_ms in 1_000..1_040 {
                let last = loop {
                    match old.grant((LOGICAL_END - 1) as u32, wall(wall_ms)).unwrap() {
                        Grant::Reserve { until_ms } => {
                            mark = until_ms;
                            old.reserved(until_ms);
                        }
                        Grant::Timestamp {
                            physical_ms,
                            logical,
                        } => break (physical_ms, logical),
                    }
                };
                assert!(last.0 < mark, "{last:?} is not below the mark {mark}");
                let mut new = TimestampOracle::new(TERM + 1, window_ms, mark, Duration::ZERO);
                let first = take(&mut new, 1, 0);
                assert!(first > last, "{first:?} after {last:?}");
            }
        }
    }

    #[test]
    fn no_timestamp_is_allocated_without_confirmed_leadership() {
        let mut oracle = leading(0);
        oracle.reserved(100_000);
        let mut round = TimestampRound::default();
        for _ in 0..2 {
            let step = round.step(&mut oracle, 1, wall(10)).unwrap();
            assert!(matches!(step, TimestampStep::Call(RequestBody::SystemRead)));
            let failed = round.on_response(&mut oracle, None, TERM);
            assert_eq!(failed, Err(OracleError::NotLeading));
        }
    }

    #[test]
    fn zero_or_oversized_timestamp_count_is_refused() {
        let mut oracle = leading(0);
        for count in [0, LOGICAL_END as u32, u32::MAX] {
            assert_eq!(
                oracle.grant(count, wall(10)),
                Err(OracleError::BadCount(count))
            );
        }
    }
}
