//! Estimates how long a region's next write would wait, so that an overloaded region can refuse or
//! delay writes.
//!
//! * A write is in flight from its proposal until its entry is applied locally.
//! * The rate is the highest number of writes applied per second in any of the last few periods.
//!   The measurement excludes the time during which the disk or a follower stalled, and the writes
//!   that piled up during a stall. The rate counts as known only after a period with many writes in
//!   flight, because a lightly loaded region does not show how fast it could be.
//! * The estimated wait is the number of writes ahead divided by the rate, plus the time since a
//!   write was last applied. The second term assumes that a stall will continue for as long as it
//!   has already lasted.
//! * If applying the writes in flight would take more than [`INFLIGHT_TIME_MAX`], new writes wait
//!   in the queue instead of being proposed. A queued write can still be refused safely, whereas
//!   the outcome of a proposed write would be unknown.
//! * A write whose estimated wait is too long is refused on arrival, before it costs anything.
//!
//! The size limits (`max_uncommitted_bytes`, `max_queued_write_bytes`) are not enough, because they
//! bound memory, not time: a hundred thousand small writes fit within them, and each would wait
//! until its deadline. The rate reflects every cause of a slow region: disk, follower, network or
//! CPU.
//!
//! The estimate is zero unless both of these conditions hold:
//! * At least [`INFLIGHT_WRITES_MIN`] writes are ahead.
//! * The oldest of those writes was proposed at least [`LAGS_AFTER`] ago. An idle region, whose
//!   rate is unknown, therefore accepts a whole burst.
//!
//! Invariant: `inflight_writes` is the total over `entries`, which are in index order.

use std::collections::VecDeque;
use std::time::Duration;

use super::flood_limit::FloodLimit;

/// Even a slow region always accepts this many pending writes. This number usually exceeds the
/// number of synchronous clients. It also ensures that the region has work to do when a stall ends.
const INFLIGHT_WRITES_MIN: usize = 512;
/// A region is lagging once its oldest write in flight is this old.
const LAGS_AFTER: Duration = Duration::from_millis(125);
/// Proposing pauses while the estimated time to apply the writes in flight exceeds this limit.
const INFLIGHT_TIME_MAX: Duration = Duration::from_millis(500);
/// Length of a period over which the rate is measured.
const PERIOD: Duration = Duration::from_millis(250);
/// Number of periods whose rates are kept.
const PERIODS: usize = 8;
/// Rates older than this are ignored, because the disk may have been slow only temporarily.
const RATE_KEPT: Duration = Duration::from_secs(10);

/// The writes of one entry.
#[derive(Debug)]
struct InflightEntry {
    index: u64,
    writes: usize,
    bytes: usize,
    proposed_at: Duration,
}

/// Tracks a region's writes that are proposed but not applied, and the recent rates at which writes
/// were applied.
#[derive(Debug, Default)]
pub(super) struct WriteWindow {
    /// Allocated by the first proposal, so followers have none.
    pub flood: Option<Box<FloodLimit>>,
    entries: VecDeque<InflightEntry>,
    inflight_writes: usize,
    period: Period,
    /// Ring buffer with the rates of the most recent periods in which writes were applied. It is
    /// allocated on first use.
    rates: Option<Box<[Rate; PERIODS]>>,
    next_rate: usize,
    executed_at: Duration,
    /// When the last stall ended. Writes that were proposed before this time count as having piled
    /// up during the stall.
    resumed_at: Duration,
}

/// A period over which the rate is measured.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    begun: Duration,
    executed: usize,
    /// Whether at least [`INFLIGHT_WRITES_MIN`] writes were in flight throughout the period.
    is_busy: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    writes_per_second: f64,
    is_busy: bool,
    measured_at: Duration,
}

impl Period {
    fn rate(&self, now: Duration) -> Rate {
        let passed = now.saturating_sub(self.begun).max(PERIOD / 2);
        Rate {
            writes_per_second: self.executed as f64 / passed.as_secs_f64(),
            is_busy: self.is_busy,
            measured_at: now,
        }
    }
}

impl WriteWindow {
    /// Frees the memory of entries that are no longer in flight.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    pub(super) fn inflight_writes(&self) -> usize {
        self.inflight_writes
    }

    /// Returns the size of the oldest entry in flight, or 0 if there is none.
    pub(super) fn oldest_entry_bytes(&self) -> usize {
        self.entries.front().map_or(0, |entry| entry.bytes)
    }

    /// Records a proposed entry with `writes` writes. Its index must be higher than in earlier
    /// calls.
    pub(super) fn on_proposed(&mut self, index: u64, writes: usize, bytes: usize, now: Duration) {
        self.flood.get_or_insert_default().on_proposed(bytes);
        self.inflight_writes += writes;
        self.entries.push_back(InflightEntry {
            index,
            writes,
            bytes,
            proposed_at: now,
        });
    }

    /// Records that all entries up to `index` have been applied.
    pub(super) fn on_applied(&mut self, index: u64, now: Duration) {
        let Some(oldest) = self.entries.front().filter(|first| first.index <= index) else {
            return;
        };
        let stalled = now >= self.executed_at.max(oldest.proposed_at) + LAGS_AFTER;
        if stalled {
            self.resumed_at = now;
        }
        let is_busy = self.inflight_writes >= INFLIGHT_WRITES_MIN;
        if is_busy && !self.period.is_busy {
            self.begin_period(now, true);
        }
        self.period.is_busy = is_busy;
        let (mut executed, mut had_gathered) = (0, false);
        while let Some(first) = self.entries.pop_front_if(|first| first.index <= index) {
            self.inflight_writes -= first.writes;
            self.flood
                .get_or_insert_default()
                .on_applied(first.bytes, first.proposed_at, now);
            executed += first.writes;
            had_gathered |= first.proposed_at < self.resumed_at;
        }
        assert!(
            !self.entries.is_empty() || self.inflight_writes == 0,
            "no entry is in flight, but {} writes are",
            self.inflight_writes
        );
        self.executed_at = now;
        if stalled && self.period.is_busy && now > self.period.begun {
            // Include the stall in the measurement. Otherwise, no rate would ever be measured for a
            // region that applies entries only a few times a second.
            self.period.executed += executed;
            self.end_period(now, is_busy);
        } else if had_gathered {
            self.begin_period(now, is_busy);
        } else if now > self.period.begun {
            self.period.executed += executed;
        }
        if now >= self.period.begun + PERIOD {
            self.end_period(now, is_busy);
        }
    }

    fn end_period(&mut self, now: Duration, is_busy: bool) {
        if self.period.executed > 0 {
            self.rates.get_or_insert_default()[self.next_rate] = self.period.rate(now);
            self.next_rate = (self.next_rate + 1) % PERIODS;
        }
        self.begin_period(now, is_busy);
    }

    /// Discards the writes in flight after a leader change, because they belong to an earlier term.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.flood = None;
        self.inflight_writes = 0;
    }

    /// Returns the estimated wait of a write that arrives now, with `queued` other writes waiting
    /// to be proposed.
    pub(super) fn wait(&self, now: Duration, queued: usize) -> Duration {
        let before = self.inflight_writes + queued;
        let Some(oldest) = self.entries.front() else {
            return Duration::ZERO;
        };
        if before < INFLIGHT_WRITES_MIN || oldest.proposed_at + LAGS_AFTER > now {
            return Duration::ZERO;
        }
        let stalled = now.saturating_sub(self.executed_at.max(oldest.proposed_at));
        match self.rate(now) {
            None => stalled,
            Some(rate) => stalled + Duration::from_secs_f64(before as f64 / rate),
        }
    }

    /// Returns whether proposing must pause until more writes have been applied.
    pub(super) fn is_full(&self, now: Duration) -> bool {
        self.wait(now, 0) > INFLIGHT_TIME_MAX
    }

    /// Returns the highest recent rate in writes per second, or `None` if the rate is unknown.
    ///
    /// A period is busy if many writes are in flight throughout it. The rate is known if a busy
    /// period has ended recently. Failing that, the current period's rate is used, provided that
    /// the period is busy and at least half over.
    fn rate(&self, now: Duration) -> Option<f64> {
        let rates = self.rates.iter().flat_map(|rates| rates.iter());
        let known = rates.filter(|rate| now < rate.measured_at + RATE_KEPT);
        if known.clone().any(|rate| rate.is_busy) {
            return Some(known.fold(0.0, |most, rate| most.max(rate.writes_per_second)));
        }
        let counts = self.period.is_busy && now >= self.period.begun + PERIOD / 2;
        let present = self.period.rate(now).writes_per_second;
        (counts && present > 0.0).then_some(present)
    }

    fn begin_period(&mut self, begun: Duration, is_busy: bool) {
        self.period = Period {
            begun,
            executed: 0,
            is_busy,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(2);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// The results of a simulated run.
    #[derive(Debug, Default)]
    struct Run {
        /// Number of writes accepted in the last second.
        accepted: u64,
        refused: u64,
        /// The longest total latency of an accepted write. `longest_in_flight` is the longest time
        /// that a write was in flight.
        longest: Duration,
        longest_in_flight: Duration,
    }

    /// Simulates a region in steps of one millisecond. In each step, `offered` writes arrive, and
    /// `served` returns how many writes the region can execute. Each write gets its own entry,
    /// which is proposed as soon as the window allows.
    fn run(offered: u64, served: impl Fn(u64) -> u64, seconds: u64) -> Run {
        run_as(|_| offered, served, seconds)
    }

    fn run_as(offered: impl Fn(u64) -> u64, served: impl Fn(u64) -> u64, seconds: u64) -> Run {
        let mut window = WriteWindow::default();
        let (mut queue, mut proposed) = (VecDeque::new(), VecDeque::new());
        let (mut index, mut applied) = (0, 0);
        let mut run = Run::default();
        for at in 0..seconds * 1000 {
            for _ in 0..offered(at) {
                let taken = window.wait(ms(at), queue.len()) <= WAIT;
                run.refused += u64::from(!taken);
                if taken {
                    queue.push_back(at);
                    run.accepted += u64::from(at >= (seconds - 1) * 1000);
                }
            }
            while !queue.is_empty() && !window.is_full(ms(at)) {
                index += 1;
                window.on_proposed(index, 1, 0, ms(at));
                proposed.push_back((queue.pop_front().unwrap(), at));
            }
            for _ in 0..served(at).min(index - applied) {
                applied += 1;
                let (arrived, began) = proposed.pop_front().unwrap();
                run.longest = run.longest.max(ms(at - arrived));
                run.longest_in_flight = run.longest_in_flight.max(ms(at - began));
            }
            window.on_applied(applied, ms(at));
        }
        run
    }

    #[test]
    fn overloaded_region_accepts_only_writes_that_finish_in_time() {
        for (offered, served) in [(6, 2), (30, 10), (100, 10), (12, 10), (10, 2)] {
            let run = run(offered, |_| served, 20);
            let rate = served * 1000;
            assert!(
                (rate * 9 / 10..=rate * 11 / 10).contains(&run.accepted),
                "{offered} to {served}: {run:?}"
            );
            assert!(
                run.longest <= WAIT * 11 / 10,
                "{offered} to {served}: {run:?}"
            );
            // Allow for the initial burst: until its rate is known, a region proposes every write
            // that arrives.
            let burst = (LAGS_AFTER + PERIOD / 2) * (offered / served) as u32;
            let bound = burst.max(INFLIGHT_TIME_MAX * 5 / 4);
            assert!(
                run.longest_in_flight <= bound,
                "{offered} to {served}: {run:?}"
            );
        }
    }

    #[test]
    fn region_that_is_not_lagging_accepts_all_writes() {
        let run = run(10, |_| 10, 3);
        assert_eq!((run.accepted, run.refused), (10_000, 0));
        assert!(run.longest < ms(5), "{run:?}");
        let mut window = WriteWindow::default();
        for index in 1..=10_000 {
            assert_eq!(window.wait(ms(107), 0), Duration::ZERO, "{index}");
            window.on_proposed(index, 1, 0, ms(7));
        }
    }

    /// Covers two cases. In the first, the disk repeatedly stalls for most of a second, and clears
    /// the backlog between stalls. In the second, the disk is temporarily slow.
    #[test]
    fn temporary_backlog_causes_no_refusals() {
        let pauses = |at| if at % 5000 >= 4200 { 0 } else { 15 };
        let slow = |at| if (6000..7500).contains(&at) { 4 } else { 20 };
        for run in [run(10, pauses, 20), run(10, slow, 20)] {
            assert_eq!((run.accepted, run.refused), (10_000, 0), "{run:?}");
            assert!(run.longest < WAIT, "{run:?}");
        }
    }

    /// A follower becomes available again, and acknowledges all its missed entries in a single
    /// burst.
    #[test]
    fn backlog_cleared_after_a_stall_does_not_inflate_the_rate() {
        for pause in [200, 300, 350] {
            let served = |at| match at % 4000 {
                of if of < 4000 - pause && of > 0 => 2,
                0 => 2 * pause,
                _ => 0,
            };
            let run = run(6, served, 20);
            assert!(
                run.longest <= WAIT * 11 / 10 + ms(pause),
                "{pause}: {run:?}"
            );
            assert!(run.accepted > 1_200, "{pause}: {run:?}");
        }
    }

    /// With a slow disk or a distant follower, writes are applied only a few times a second.
    #[test]
    fn rate_is_measured_for_a_region_that_applies_infrequently() {
        for every in [130, 200, 400] {
            let served = |at| if at % every == 0 { 2 * every } else { 0 };
            let overloaded = run(10, served, 20);
            assert!(overloaded.refused > 100_000, "{every}: {overloaded:?}");
            assert!(overloaded.longest < ms(3_500), "{every}: {overloaded:?}");
            // The region is slow at first, and then fast enough.
            let served = |at| match (at % every, at < 5000) {
                (0, true) => every / 5,
                (0, false) => 20 * every,
                _ => 0,
            };
            let recovered = run(10, served, 20);
            assert_eq!(recovered.accepted, 10_000, "{every}: {recovered:?}");
        }
    }

    /// A lightly loaded region applies few writes per second. This low rate must not be mistaken
    /// for the region's capacity.
    #[test]
    fn lightly_loaded_region_accepts_a_burst_during_a_disk_stall() {
        let offered = |at| {
            if at < 5000 {
                u64::from(at % 10 == 0)
            } else {
                5
            }
        };
        let served = |at| if (5050..5350).contains(&at) { 0 } else { 20 };
        let run = run_as(offered, served, 10);
        assert_eq!(run.refused, 0, "{run:?}");
        assert!(run.longest < ms(500), "{run:?}");
    }

    #[test]
    fn past_disk_slowness_does_not_cause_later_refusals() {
        let offered = |at| match at {
            0..3000 => 3,
            3000..20_000 => 0,
            _ => 5,
        };
        let served = |at| match at {
            0..3000 => u64::from(at % 5 == 0),
            20_050..20_350 => 0,
            _ => 20,
        };
        let slow = run_as(offered, served, 20);
        assert!(slow.refused > 0, "{slow:?}");
        assert_eq!(run_as(offered, served, 25).refused, slow.refused);
    }

    #[test]
    fn writes_are_always_accepted_while_few_are_pending() {
        let mut window = WriteWindow::default();
        window.on_proposed(1, INFLIGHT_WRITES_MIN - 1, 0, ms(0));
        assert_eq!(window.wait(ms(124), 1), ms(0), "it may keep up");
        assert_eq!(window.wait(ms(60_000), 0), ms(0));
        assert!(window.wait(ms(60_000), 1) > WAIT, "one is queued, too");
        window.on_applied(1, ms(60_000));
        assert_eq!(window.wait(ms(60_000), 5_000), ms(0), "none is late");
    }

    #[test]
    fn stalled_region_limits_writes_until_it_resumes() {
        let mut window = WriteWindow::default();
        for index in 1..=600 {
            window.on_proposed(index, 1, 0, ms(0));
        }
        assert!(window.wait(ms(1_000), 0) < WAIT);
        assert!(window.is_full(ms(1_000)));
        assert!(window.wait(ms(5_000), 0) > WAIT);
        window.on_applied(100, ms(5_010));
        assert_eq!(window.wait(ms(5_010), 0), ms(0));
        assert!(window.wait(ms(5_010), 12) < WAIT);
        window.clear();
        assert_eq!(window.wait(ms(5_010), 600), ms(0));
    }
}
