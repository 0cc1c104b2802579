//! Decides when an application's lock ends, by counting only the time in which it could be renewed.
//!
//! A lock's record has an expiry time. But the cluster's time also passes during an outage, and it jumps
//! when a clock is corrected. A live holder would then lose its lock, and a list of services would be
//! empty just when the cluster returns.
//!
//! A store therefore counts only the time that it has witnessed: it was running, and region 1 answered
//! it regularly. The rest are *gaps*, and each one postpones the locks that were written before its end.
//! None of this is stored. To a store that has just started, the whole past is a gap.
//!
//! ```text
//! written     outage       expiry time      deleted
//!    |------[########]----------|----[########]|
//! ```
//!
//! A single region can be unavailable too. Its new leader cannot know for how long, so it gives each
//! holder time for another renewal.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use strata_keys::is_before;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_storage::bootstrap::BOOTSTRAP_TERM;

/// If a tick or an answer of region 1 is later than this, the time since the last answer is a gap.
const LATENESS_MAX: Duration = Duration::from_secs(1);
/// A smaller jump is taken for the latency of an answer. Clients add 2 s to each TTL, which covers it.
const JUMP_MS_MIN: u64 = 250;
/// Maximum number of gaps. Beyond it, the two oldest become one.
const GAPS_MAX: usize = 64;
/// After a region has resumed, a lock lasts for at least its TTL or this long, whichever is less. With the
/// whole TTL, hourly elections could keep a dead holder's lock forever.
const RESUMED_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Uptime {
    /// In milliseconds of the cluster's time, oldest first.
    gaps: VecDeque<Range<u64>>,
    /// The cluster's time in the last answer of region 1, and the store's time then.
    answered: (u64, Duration),
    /// The time since that answer counts as witnessed if the next one arrives before this.
    witnessed_until: Duration,
    /// The last known term of each region that this store leads.
    terms: BTreeMap<u64, u64>,
    /// The regions that have recently been unable to write, each with the last such time.
    resumed: BTreeMap<u64, (Arc<Region>, Duration)>,
}

impl Uptime {
    /// Notes that the store is running, and that no answer of region 1 is overdue.
    pub(crate) fn on_tick(&mut self, now: Duration) {
        if now < self.witnessed_until {
            self.witnessed_until = now + LATENESS_MAX;
        }
        (self.resumed).retain(|_, (_, at)| now < *at + RESUMED_TIME_MAX);
    }

    /// Notes the cluster's time, as region 1 has just answered it.
    pub(crate) fn on_answer(&mut self, clock_ms: u64, now: Duration) {
        let (last_ms, last_at) = std::mem::replace(&mut self.answered, (clock_ms, now));
        let witnessed = match now < self.witnessed_until {
            true => now - last_at,
            false => Duration::ZERO,
        };
        self.witnessed_until = now + LATENESS_MAX;
        let gap = last_ms + witnessed.as_millis() as u64..clock_ms;
        if gap.start + JUMP_MS_MIN > gap.end {
            return;
        }
        if self.gaps.len() == GAPS_MAX {
            self.gaps[1].start = self.gaps[0].start;
            self.gaps.pop_front();
        }
        self.gaps.push_back(gap);
    }

    /// Notes that this store leads a region in `term`. The first term follows a split, and no outage.
    pub(crate) fn on_leading(&mut self, region: &Arc<Region>, term: u64, now: Duration) {
        let known = self.terms.entry(region.id).or_insert(BOOTSTRAP_TERM + 1);
        if *known < term {
            *known = term;
            self.on_unwritable(region.clone(), now);
        }
    }

    /// Notes that a region has been unable to write until now.
    pub(crate) fn on_unwritable(&mut self, region: Arc<Region>, now: Duration) {
        self.resumed.insert(region.id, (region, now));
    }

    pub(crate) fn retain_regions(&mut self, is_led: impl Fn(u64) -> bool) {
        self.terms.retain(|region_id, _| is_led(*region_id));
    }

    /// Returns what postpones the locks of a region. The cluster's time must have just been answered.
    pub(crate) fn downtime(&self, region: &Region) -> Downtime {
        let (clock_ms, answered_at) = self.answered;
        // The region may have split from one that has resumed, or have absorbed one.
        let overlapping = self.resumed.values().filter(|(other, _)| {
            is_before(&other.start_key, &region.end_key)
                && is_before(&region.start_key, &other.end_key)
        });
        let age = overlapping
            .map(|(_, at)| answered_at.saturating_sub(*at))
            .min();
        Downtime {
            gaps: self.gaps.clone(),
            resumed_ms: age.map_or(0, |age| clock_ms.saturating_sub(age.as_millis() as u64)),
        }
    }
}

/// The times at which the locks of one region could not be renewed.
pub(crate) struct Downtime {
    gaps: VecDeque<Range<u64>>,
    resumed_ms: u64,
}

impl Downtime {
    /// Returns when a lock ends, given the cluster's times of its write and of its expiry.
    pub(crate) fn end_ms(&self, written_ms: u64, expires_ms: u64) -> u64 {
        if planted!(LockCountsOutage) {
            return expires_ms;
        }
        let since_write = |gap: &Range<u64>| gap.end.saturating_sub(gap.start.max(written_ms));
        let postponed = expires_ms.saturating_add(self.gaps.iter().map(since_write).sum());
        let ttl_ms = expires_ms.saturating_sub(written_ms);
        postponed.max(self.resumed_ms + ttl_ms.min(RESUMED_TIME_MAX.as_millis() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_000_000;

    /// A store that ticks five times a second, and asks for the cluster's time each second.
    struct Store {
        uptime: Uptime,
        now: Duration,
        clock_ms: u64,
    }

    impl Store {
        fn start() -> Self {
            let (mut uptime, now) = (Uptime::default(), Duration::ZERO);
            uptime.on_answer(START_MS, now);
            let clock_ms = START_MS;
            Store {
                uptime,
                now,
                clock_ms,
            }
        }

        fn pass(&mut self, ms: u64) {
            self.now += Duration::from_millis(ms);
            self.clock_ms += ms;
        }

        fn run(&mut self, seconds: u64) {
            for _ in 0..seconds {
                for _ in 0..5 {
                    self.pass(200);
                    self.uptime.on_tick(self.now);
                }
                self.uptime.on_answer(self.clock_ms, self.now);
            }
        }

        /// Returns when a lock ends that was written at a second since the start.
        fn end(&self, region: &Region, written: i64, ttl: u64) -> u64 {
            let written_ms = START_MS.strict_add_signed(written * 1000);
            let downtime = self.uptime.downtime(region);
            (downtime.end_ms(written_ms, written_ms + ttl * 1000) - START_MS) / 1000
        }
    }

    fn region(id: u64, start: &'static str, end: &'static str) -> Arc<Region> {
        Arc::new(Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            ..Region::default()
        })
    }

    #[test]
    fn restart_jump_and_freeze_postpone_only_earlier_locks() {
        let (mut store, all) = (Store::start(), region(2, "", ""));
        store.run(10);
        assert_eq!([-500, 0, 4].map(|at| store.end(&all, at, 15)), [15, 15, 19]);
        store.clock_ms += 60_000;
        store.run(10);
        assert_eq!([4, 75].map(|at| store.end(&all, at, 15)), [79, 90]);
        store.pass(29_000);
        store.run(10);
        assert_eq!([75, 115].map(|at| store.end(&all, at, 15)), [120, 130]);
    }

    #[test]
    fn election_gives_time_for_a_renewal_and_a_split_keeps_that() {
        let mut store = Store::start();
        store.run(100);
        store.uptime.on_leading(&region(2, "b", "m"), 9, store.now);
        store.run(5);
        let (left, right, other) = (region(2, "b", "f"), region(3, "f", "m"), region(4, "m", ""));
        store.uptime.on_leading(&left, 9, store.now);
        for region in [&right, &other] {
            store
                .uptime
                .on_leading(region, BOOTSTRAP_TERM + 1, store.now);
        }
        assert_eq!(
            [&left, &right, &other].map(|it| store.end(it, 1, 15)),
            [115, 115, 16]
        );
        assert_eq!([90, 3600].map(|ttl| store.end(&right, 1, ttl)), [160, 3601]);
        store.run(60);
        assert!(store.uptime.resumed.is_empty());
    }

    #[test]
    fn forgetting_gaps_never_shortens_a_lock() {
        let (mut store, all) = (Store::start(), region(2, "", ""));
        for jumps in 1..200 {
            store.clock_ms += 3000;
            store.run(2);
            assert!(store.end(&all, 0, 3600) >= 3600 + 3 * jumps);
            assert!(store.uptime.gaps.len() <= GAPS_MAX);
        }
    }
}
