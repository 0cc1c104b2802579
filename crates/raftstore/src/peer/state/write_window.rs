//! Estimates how long a region's next write would wait, to refuse or delay writes of an overloaded region.
//!
//! Count    A write is in flight from its proposal until its entry is applied here.
//! Rate     Writes applied per second, in the best of the last few periods. Pauses of the disk or of a
//!          follower are left out, and so are the writes that gathered in a pause. A region that keeps up shows its load, not its capacity: the rate is known only after a
//!          period with enough writes in flight.
//! Wait     The writes ahead divided by the rate, plus the time for which no write was applied by now: a
//!          stall is expected to last as long again.
//! Propose  While the writes in flight need more than [`INFLIGHT_TIME_MAX`], further ones wait in the queue
//!          in front of the log. There they can still be refused with a definite answer.
//! Refuse   A write whose estimated wait is too long is refused on arrival, before it costs anything.
//!
//! The limits in bytes (`max_uncommitted_bytes`, `max_queued_write_bytes`) bound memory, not time: a hundred
//! thousand small writes fit into them, and each would wait until its deadline. The rate covers every cause
//! of a slow region: disk, follower, network, processor.
//!
//! The estimate is zero unless both of these hold:
//! * [`INFLIGHT_WRITES_MIN`] or more writes are ahead;
//! * the oldest of them was proposed at least [`LAGS_AFTER`] ago. So an idle region, whose rate is not
//!   known, takes a whole burst.
//!
//! Invariants
//! * `inflight_writes` is the sum over `entries`, whose indices ascend.

use std::collections::VecDeque;
use std::time::Duration;

/// Writes that a region accepts however slow it is. Clients that wait for each answer are commonly fewer,
/// and a region has work at hand when a stall ends.
const INFLIGHT_WRITES_MIN: usize = 512;
/// A region lags once its oldest write in flight has this age.
const LAGS_AFTER: Duration = Duration::from_millis(125);
/// Longest time that the writes in flight may need; further ones are not proposed yet.
const INFLIGHT_TIME_MAX: Duration = Duration::from_millis(500);
/// Length of a period over which the rate is measured.
const PERIOD: Duration = Duration::from_millis(250);
/// Periods whose rates are kept.
const PERIODS: usize = 8;
/// Rates older than this are ignored: the disk may have been slow for a while.
const RATE_KEPT: Duration = Duration::from_secs(10);

/// The writes of one entry.
#[derive(Debug)]
struct InflightEntry {
    index: u64,
    writes: usize,
    proposed_at: Duration,
}

/// The writes of a region that are proposed and not applied, and their recent rates.
#[derive(Debug, Default)]
pub(crate) struct WriteWindow {
    entries: VecDeque<InflightEntry>,
    inflight_writes: usize,
    period: Period,
    /// Ring of the last periods in which any writes were applied.
    rates: [Rate; PERIODS],
    next_rate: usize,
    executed_at: Duration,
    /// When the last stall ended. Writes proposed before that had gathered in it.
    resumed_at: Duration,
}

/// A period over which the rate is measured.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    begun: Duration,
    executed: usize,
    /// [`INFLIGHT_WRITES_MIN`] or more writes were in flight all the time.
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
    /// An entry with `writes` writes was proposed. Its index is above those of earlier calls.
    pub(crate) fn on_proposed(&mut self, index: u64, writes: usize, now: Duration) {
        self.inflight_writes += writes;
        self.entries.push_back(InflightEntry {
            index,
            writes,
            proposed_at: now,
        });
    }

    /// All entries up to `index` are applied.
    pub(crate) fn on_applied(&mut self, index: u64, now: Duration) {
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
        while let Some(first) = self.entries.front()
            && first.index <= index
        {
            self.inflight_writes -= first.writes;
            executed += first.writes;
            had_gathered |= first.proposed_at < self.resumed_at;
            self.entries.pop_front();
        }
        assert!(
            !self.entries.is_empty() || self.inflight_writes == 0,
            "no entry is in flight, but {} writes are",
            self.inflight_writes
        );
        self.executed_at = now;
        if stalled && self.period.is_busy && now > self.period.begun {
            // Measured with the pause included. Regions that apply a few times a second have no other rate.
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
            self.rates[self.next_rate] = self.period.rate(now);
            self.next_rate = (self.next_rate + 1) % PERIODS;
        }
        self.begin_period(now, is_busy);
    }

    /// The leadership has changed: the writes in flight are not this leader's.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.inflight_writes = 0;
    }

    /// Estimated wait of a write that arrives now, with `queued` others in front of the log.
    pub(crate) fn wait(&self, now: Duration, queued: usize) -> Duration {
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

    /// True if no further write should be proposed yet.
    pub(crate) fn is_full(&self, now: Duration) -> bool {
        self.wait(now, 0) > INFLIGHT_TIME_MAX
    }

    /// Writes per second, if known. Before the first period has ended, the present one counts from its half
    /// on.
    fn rate(&self, now: Duration) -> Option<f64> {
        let rates = self.rates.iter();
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

    /// What became of writes that came each millisecond.
    #[derive(Debug, Default)]
    struct Run {
        /// In the last second.
        accepted: u64,
        refused: u64,
        /// The longest that an accepted one took, and the longest that one was under way.
        longest: Duration,
        longest_under_way: Duration,
    }

    /// Offers writes and executes as many as `served` says, both by the millisecond. Each is an
    /// entry, proposed as the window lets it.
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
                window.on_proposed(index, 1, ms(at));
                proposed.push_back((queue.pop_front().unwrap(), at));
            }
            for _ in 0..served(at).min(index - applied) {
                applied += 1;
                let (came, began) = proposed.pop_front().unwrap();
                run.longest = run.longest.max(ms(at - came));
                run.longest_under_way = run.longest_under_way.max(ms(at - began));
            }
            window.on_applied(applied, ms(at));
        }
        run
    }

    #[test]
    fn what_is_offered_beyond_what_is_served_is_refused_and_the_rest_is_in_time() {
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
            // What came into the idle region is proposed whole, until its pace is known.
            let burst = (LAGS_AFTER + PERIOD / 2) * (offered / served) as u32;
            let bound = burst.max(INFLIGHT_TIME_MAX * 5 / 4);
            assert!(
                run.longest_under_way <= bound,
                "{offered} to {served}: {run:?}"
            );
        }
    }

    #[test]
    fn a_region_that_keeps_up_takes_all_and_an_idle_one_takes_bursts() {
        let run = run(10, |_| 10, 3);
        assert_eq!((run.accepted, run.refused), (10_000, 0));
        assert!(run.longest < ms(5), "{run:?}");
        let mut window = WriteWindow::default();
        for index in 1..=10_000 {
            assert_eq!(window.wait(ms(107), 0), Duration::ZERO, "{index}");
            window.on_proposed(index, 1, ms(7));
        }
    }

    /// The disk stands still for most of a second, again and again, and works off between what has
    /// gathered; or it is slow for a while.
    #[test]
    fn a_spike_that_can_be_worked_off_refuses_nothing() {
        let pauses = |at| if at % 5000 >= 4200 { 0 } else { 15 };
        let slow = |at| if (6000..7500).contains(&at) { 4 } else { 20 };
        for run in [run(10, pauses, 20), run(10, slow, 20)] {
            assert_eq!((run.accepted, run.refused), (10_000, 0), "{run:?}");
            assert!(run.longest < WAIT, "{run:?}");
        }
    }

    /// A follower that was away acknowledges all that it missed at once.
    #[test]
    fn what_gathered_in_a_pause_does_not_count_as_pace() {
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

    /// A slow disk or a far follower: what was written is applied a few times a second.
    #[test]
    fn a_region_that_applies_seldom_has_a_pace() {
        for every in [130, 200, 400] {
            let served = |at| if at % every == 0 { 2 * every } else { 0 };
            let overloaded = run(10, served, 20);
            assert!(overloaded.refused > 100_000, "{every}: {overloaded:?}");
            assert!(overloaded.longest < ms(3_500), "{every}: {overloaded:?}");
            // Slow at first, and then fast enough.
            let served = |at| match (at % every, at < 5000) {
                (0, true) => every / 5,
                (0, false) => 20 * every,
                _ => 0,
            };
            let recovered = run(10, served, 20);
            assert_eq!(recovered.accepted, 10_000, "{every}: {recovered:?}");
        }
    }

    /// Little was asked of the region until then, which says nothing of what it can do.
    #[test]
    fn a_quiet_region_takes_a_rush_in_which_the_disk_pauses() {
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
    fn a_disk_that_was_slow_once_is_not_held_against_a_region() {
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
    fn so_many_as_always_are_taken_wherever_they_wait() {
        let mut window = WriteWindow::default();
        window.on_proposed(1, INFLIGHT_WRITES_MIN - 1, ms(0));
        assert_eq!(window.wait(ms(124), 1), ms(0), "it may keep up");
        assert_eq!(window.wait(ms(60_000), 0), ms(0));
        assert!(window.wait(ms(60_000), 1) > WAIT, "one is queued, too");
        window.on_applied(1, ms(60_000));
        assert_eq!(window.wait(ms(60_000), 5_000), ms(0), "none is late");
    }

    #[test]
    fn what_stands_still_is_limited_and_begins_again() {
        let mut window = WriteWindow::default();
        for index in 1..=600 {
            window.on_proposed(index, 1, ms(0));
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
