//! Measures one link by the round trips of its pulses.
//!
//! A store whose links lose packets delays every write that it leads, so it should give up its
//! leaders. The round trips show that. The *distance* is the shortest round trip of the last ten
//! seconds, and a *stall* is a round trip that takes much longer, as it does after a lost packet.
//!
//! But pulses also stall on a good link if a store is busy. If the store took that for a bad link,
//! its leaders would move, take their load along, and flee from the next store too. Two kinds of
//! stall therefore do not count:
//!
//! * those behind *bulk data*, which is more than the link's usual
//!   [`Traffic`](strata_raftstore::Traffic);
//! * as many as the two processes may have caused by running late, which are the *excuses*.
//!
//! A long distance is no fault either, because the stores may be on different continents. A link is
//! *bad* only if it loses packets, or has become much slower than it was between the same two
//! processes.

use std::collections::VecDeque;
use std::time::Duration;

use strata_proto::stratapb::Pulse;
use strata_proto::stratapb::link_quality::Problem;

use super::PULSE_INTERVAL;

/// Pulses are counted in periods of this length, and a measurement covers the last [`PERIODS`].
const PERIOD: Duration = Duration::from_secs(1);
const PERIODS: usize = 10;
/// A new link has a distance after this many periods.
const PERIODS_MIN: usize = 3;
/// A pulse counts as stalled if its round trip exceeds the link's distance, which is its shortest
/// recent round trip, by more than this.
const STALL_TIME: Duration = Duration::from_millis(50);
/// A link that is nearly full has a short queue most of the time, long before it stalls. To notice
/// that, a pulse counts as queued if its round trip exceeds the link's typical one by this time
/// plus a tenth of the distance.
const QUEUE_TIME: Duration = Duration::from_millis(3);
/// A link is *calm* if it carries its traffic without delaying pulses. It may still have this many
/// stalls in one measurement.
const CALM_STALLS_MAX: u32 = 1;
/// How long bulk data may delay pulses after it has left its sender's queue.
const BULK_TIME: Duration = Duration::from_millis(500);
/// A link has a problem if its distance or its share of stalled pulses exceeds these limits. From
/// half of them, it is *doubtful*: not bad, but no example of a good link either.
const DISTANCE_MAX: Duration = Duration::from_millis(200);
const STALL_PERCENT_MAX: u32 = 4;
/// A single incident stays in the measurement for [`PERIODS`] periods, and should not alarm users.
/// A problem is therefore reported only once it has lasted for a little longer than that.
const REPORTED_PERIODS: usize = PERIODS + 3;

#[derive(Clone, Copy, Default)]
struct Period {
    shortest: Option<Duration>,
    pulses: u32,
    total_time: Duration,
    /// The number of pulses that were sent while the link carried more than its usual traffic.
    /// `congested` counts those of them that were delayed.
    loaded: u32,
    congested: u32,
    stalls: u32,
    /// The number of pulses whose round trip was a little or much longer than is typical for the
    /// link, which shows that they waited in a queue.
    queued: u32,
    /// How many delays the two processes may have caused themselves.
    excuses: u32,
}

#[derive(Default)]
pub(super) struct LinkMeter {
    current: Period,
    began: Duration,
    periods: VecDeque<Period>,
    loaded_until: Duration,
    /// The shortest round trip of the measurement. It keeps its last value while no pulses arrive.
    pub distance: Option<Duration>,
    /// The shortest round trip to the other store's current process.
    pub best: Option<Duration>,
    /// How far the mean round trip exceeds the distance when the link is at its best.
    jitter: Option<Duration>,
    pub problem: Problem,
    problem_periods: usize,
    pub is_bad: bool,
    pub is_doubtful: bool,
    /// Whether nearly all pulses were on time, even those behind bulk data. A store with bad links
    /// needs this to count as recovered. It is not enough that a link is no longer bad, because
    /// bulk data may merely be hiding its stalls.
    pub is_clean: bool,
    /// Whether the other store's recent pulses have arrived on time, and mostly without even a short queue.
    pub is_calm: bool,
}

impl LinkMeter {
    /// Records a pulse that echoes one of this process.
    pub(super) fn on_pulse(&mut self, now: Duration, pulse: &Pulse) {
        let round_trip = now.saturating_sub(Duration::from_micros(pulse.echo_us));
        if pulse.follows_bulk || pulse.echo_follows_bulk {
            self.loaded_until = now + BULK_TIME;
        }
        let distance = self.distance.unwrap_or(round_trip);
        let is_stalled = round_trip > distance + STALL_TIME;
        let period = &mut self.current;
        for shortest in [&mut period.shortest, &mut self.best] {
            *shortest = Some(shortest.map_or(round_trip, |known| known.min(round_trip)));
        }
        period.pulses += 1;
        period.total_time += round_trip;
        let typical = distance + self.jitter.unwrap_or_default();
        period.queued += u32::from(round_trip > typical + distance / 10 + QUEUE_TIME);
        if now < self.loaded_until {
            period.loaded += 1;
            period.congested += u32::from(is_stalled || pulse.was_blocked);
        } else {
            period.stalls += u32::from(is_stalled);
        }
    }

    /// Records the time between two consecutive pulses of this process or of the other one. A
    /// process that sends late has probably delayed some round trips too, so each pulse that it
    /// missed excuses a stall.
    pub(super) fn on_interval(&mut self, interval: Duration) {
        if interval > PULSE_INTERVAL + STALL_TIME / 2 {
            let missed = interval
                .min(PERIOD * PERIODS as u32)
                .div_duration_f32(PULSE_INTERVAL) as u32;
            self.current.excuses = self.current.excuses.saturating_add(missed + 1);
        }
    }

    /// Updates the results once per period.
    pub(super) fn tick(&mut self, now: Duration) {
        if now < self.began + PERIOD {
            return;
        }
        self.began = now;
        self.periods.push_front(std::mem::take(&mut self.current));
        self.periods.truncate(PERIODS);
        let sum =
            |count: fn(&Period) -> u32| self.periods.iter().map(count).fold(0, u32::saturating_add);
        let (pulses, excuses) = (sum(|period| period.pulses), sum(|period| period.excuses));
        let is_loaded = sum(|period| period.loaded) > pulses / 2;
        let congested = sum(|period| period.congested).saturating_sub(excuses);
        let stalls = sum(|period| period.stalls).saturating_sub(excuses);
        let stall_percent = stalls.saturating_mul(100) / pulses.max(1);
        // What a calm link carries is recorded as its usual traffic, which no longer excuses
        // stalls. If traffic that fills the link were recorded, the link would later be blamed for
        // that load. Calm is therefore strict: one second in which half the pulses were queued ends
        // it, and a late process excuses no stall.
        let is_prompt = |period: &&Period| period.queued * 2 < period.pulses;
        self.is_calm = self.periods.iter().filter(is_prompt).count() == PERIODS
            && sum(|period| period.stalls + period.congested) <= CALM_STALLS_MAX;
        let earlier = self.distance;
        let measured = self.periods.iter().filter_map(|period| period.shortest);
        if let Some(new) = measured.clone().min()
            && measured.count() >= PERIODS_MIN
        {
            // Bulk data fills the buffers of routers, which lengthens even the shortest round trip.
            // A loaded link therefore keeps its earlier distance, unless the rise exceeds
            // `DISTANCE_MAX`, which is more than such buffers usually add.
            let is_own_queue =
                |old: &Duration| is_loaded && (*old..*old + DISTANCE_MAX).contains(&new);
            self.distance = self.distance.filter(is_own_queue).or(Some(new));
            let total: Duration = self.periods.iter().map(|period| period.total_time).sum();
            let jitter = (total / pulses).saturating_sub(new);
            self.jitter = Some(jitter.min(self.jitter.unwrap_or(jitter)));
        }
        let distance = self.distance.unwrap_or_default();
        // If the route has become longer, the pulses since then were compared with the old
        // distance, and counted as stalls. They show no loss, so those counts are cleared.
        if earlier.is_some_and(|earlier| distance > earlier + STALL_TIME / 2) {
            self.periods.iter_mut().for_each(|period| period.stalls = 0);
        }
        let best = self.best.unwrap_or(distance);
        self.is_bad = distance > DISTANCE_MAX.max(best * 2) || stall_percent > STALL_PERCENT_MAX;
        self.is_doubtful =
            distance > DISTANCE_MAX.max(best * 3) / 2 || stall_percent >= STALL_PERCENT_MAX / 2;
        self.is_clean =
            !self.is_bad && congested.saturating_mul(100) / pulses.max(1) <= STALL_PERCENT_MAX;
        let problem = if distance > DISTANCE_MAX {
            Problem::Slow
        } else if congested > pulses / 2 {
            Problem::Saturated
        } else if stall_percent > STALL_PERCENT_MAX {
            Problem::Lossy
        } else {
            Problem::None
        };
        let has_lasted = std::mem::replace(&mut self.problem, problem) == problem;
        self.problem_periods = if has_lasted {
            self.problem_periods + 1
        } else {
            0
        };
    }

    /// Returns the problem that users should see.
    pub(super) fn lasting_problem(&self) -> Problem {
        match self.problem_periods >= REPORTED_PERIODS {
            true => self.problem,
            false => Problem::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `meter` 150 pulses whose round trips cycle through `round_trips_ms`, and returns
    /// whether it then considers the link calm.
    fn is_calm_after(meter: &mut LinkMeter, now: &mut Duration, round_trips_ms: &[u64]) -> bool {
        for ms in round_trips_ms.iter().cycle().take(150) {
            *now += PULSE_INTERVAL;
            let pulse = Pulse {
                echo_us: (*now - Duration::from_millis(*ms)).as_micros() as u64,
                ..Pulse::default()
            };
            meter.on_pulse(*now, &pulse);
            meter.tick(*now);
        }
        meter.is_calm
    }

    #[test]
    fn jitter_that_a_link_has_always_had_is_no_queue() {
        let (mut meter, mut now) = (LinkMeter::default(), Duration::ZERO);
        assert!(is_calm_after(&mut meter, &mut now, &[2, 9, 12, 7]));
        assert!(!is_calm_after(&mut meter, &mut now, &[2, 19, 22, 17]));
    }

    #[test]
    fn the_same_delays_are_a_queue_on_a_link_that_had_none() {
        let (mut meter, mut now) = (LinkMeter::default(), Duration::ZERO);
        assert!(is_calm_after(&mut meter, &mut now, &[2]));
        assert!(!is_calm_after(&mut meter, &mut now, &[2, 9, 12, 7]));
    }
}
