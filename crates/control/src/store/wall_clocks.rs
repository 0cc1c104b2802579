//! Compares the wall clocks of the stores.
//!
//! Handshakes and pings carry the sender's wall clock. If this machine's clock differs from those of
//! most stores, this store uses their time instead. A fast clock would expire values, sessions and
//! locks early. So would a slow one, as soon as another store leads.
//!
//! Two clocks that disagree have no majority, as in a cluster of two, or of three with one store
//! down. If both stores took the earlier time, a slow clock would hold the cluster's time back, and
//! the third clock would later make it jump past the ends of locks. So each store remembers the
//! cluster's time from when that was last clear, and continues it on its monotonic clock. The wall
//! clock that still shows this time wins a tie. A store that has just joined or restarted remembers
//! nothing, and learns the time from the other's pulses.
//!
//! Jumps of the local clock and its offset from the other stores are logged and exported as
//! metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slog::{info, warn};
use strata_raftstore::{MajorityClock, WALL_SKEW_MAX, WALL_SKEW_REPORTED, WallOffset, wall_offset};

use crate::context::Context;
use crate::host::{Observation, StoreInput};

/// Interval between checks of this machine's wall clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A delayed ping makes its sender's clock look slow. A clock therefore counts as set back only once
/// it has looked so for this long.
const SET_BACK_TIME: Duration = Duration::from_secs(5);

/// The start of 2020. A clock that shows an earlier time has not been set yet.
const CLOCK_SET_MS: u64 = 1_577_836_800_000;

/// Tracks the offset of this machine's wall clock from those of the other stores.
pub(crate) struct WallClocks {
    context: Arc<Context>,
    comparison: Mutex<Comparison>,
}

impl WallClocks {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        WallClocks {
            context,
            comparison: Mutex::default(),
        }
    }

    fn own_offset(&self) -> WallOffset {
        wall_offset(self.context.host.machine_wall_ms(), self.context.now())
    }

    /// Returns the cluster's time as this store remembers it, for its pulses to carry. It is 0 if
    /// the store remembers none.
    pub(crate) fn cluster_ms(&self) -> u64 {
        let now_ms = self.context.now().as_millis() as u64;
        let remembered = self.comparison.lock().cluster;
        remembered.map_or(0, |offset| now_ms.saturating_add_signed(offset))
    }

    /// Records the cluster's time from another store's pulse. 0 means that the other store
    /// remembers none.
    pub(crate) fn on_cluster_time(&self, store_id: u64, cluster_ms: u64) {
        let offset = (cluster_ms > 0).then(|| wall_offset(cluster_ms, self.context.now()));
        let mut comparison = self.comparison.lock();
        // Clocks are compared again at each ping, which is soon enough for most updates. But a
        // store's first value may break a tie between two clocks, so it is used at once.
        if let Some(clock) = comparison.others.get_mut(&store_id)
            && std::mem::replace(&mut clock.cluster, offset).is_none()
            && offset.is_some()
        {
            self.decide(&mut comparison);
        }
    }

    /// Records the wall-clock time that another store has just sent.
    pub(crate) fn on_clock(&self, store_id: u64, wall_ms: u64) {
        if wall_ms < CLOCK_SET_MS {
            return;
        }
        let now = self.context.now();
        let offset = wall_offset(wall_ms, now);
        let mut comparison = self.comparison.lock();
        let known = comparison.others.entry(store_id);
        known.or_insert(OtherClock::new(offset)).update(offset, now);
        self.decide(&mut comparison);
    }

    /// Compares the clocks, and tells this node's store within which bounds its time must stay.
    fn decide(&self, comparison: &mut Comparison) {
        let others = self.context.cluster.active_others();
        comparison.stores = others.len() + 1;
        comparison
            .others
            .retain(|id, _| others.binary_search(id).is_ok());
        let bounds = comparison.decide(self.own_offset());
        self.context.host.send(StoreInput::MajorityClock(bounds));
    }

    /// Returns how many milliseconds this machine's wall clock is ahead of most other stores'
    /// clocks. Returns `None` if no other store has sent its clock.
    pub(crate) fn ahead_ms(&self) -> Option<i64> {
        self.comparison.lock().ahead(self.own_offset())
    }

    /// Checks this machine's wall clock periodically.
    pub(crate) async fn watch(&self) {
        loop {
            self.decide(&mut self.comparison.lock());
            let seen = self.comparison.lock().check(self.own_offset());
            self.show(&seen);
            self.context.host.sleep(CHECK_INTERVAL).await;
        }
    }

    fn show(&self, seen: &ClockCheck) {
        if let Some(by_ms) = seen.stepped_ms {
            warn!(self.context.logger, "the wall clock jumped, or the machine was paused";
                "seconds" => by_ms / 1000);
        }
        self.context.host.observe(Observation::WallClock {
            ahead_ms: seen.ahead_ms.unwrap_or(0),
            has_jumped: seen.stepped_ms.is_some(),
        });
        let seconds = seen.ahead_ms.unwrap_or(0) / 1000;
        match seen.skew_changed {
            Some(true) if seconds > 0 => warn!(self.context.logger,
                "this machine's wall clock is ahead of most stores, so their time is used if they \
                 are a majority; synchronize the clock"; "seconds" => seconds),
            Some(true) => warn!(self.context.logger,
                "this machine's wall clock is behind most stores, so their time is used if they \
                 are a majority; synchronize the clock"; "seconds" => -seconds),
            Some(false) => info!(
                self.context.logger,
                "this machine's wall clock is back in sync"
            ),
            None => {}
        }
    }
}

/// The offsets of another store's wall clock.
#[derive(Debug)]
struct OtherClock {
    last: WallOffset,
    /// The offset of the least delayed recent ping.
    highest: WallOffset,
    /// Since when all pings have been lower.
    lower_since: Option<Duration>,
    /// The cluster's time as the other store remembers it, according to that store's pulses.
    cluster: Option<WallOffset>,
}

impl OtherClock {
    /// Differences up to this are the jitter of a working link.
    const JITTER_MS: i64 = 100;

    fn new(offset: WallOffset) -> Self {
        OtherClock {
            last: offset,
            highest: offset,
            lower_since: None,
            cluster: None,
        }
    }

    fn update(&mut self, offset: WallOffset, now: Duration) {
        self.last = offset;
        if offset >= self.highest - Self::JITTER_MS
            || now >= *self.lower_since.get_or_insert(now) + SET_BACK_TIME
        {
            (self.highest, self.lower_since) = (offset, None);
        }
    }
}

fn agree(one: WallOffset, other: WallOffset) -> bool {
    u128::from(one.abs_diff(other)) <= WALL_SKEW_MAX.as_millis()
}

/// The wall clocks of all stores, each kept as an offset from this store's monotonic clock.
#[derive(Debug, Default)]
struct Comparison {
    /// How many stores the cluster has.
    stores: usize,
    others: BTreeMap<u64, OtherClock>,
    own: Option<WallOffset>,
    /// The cluster's time, as of the last comparison in which the clocks left no doubt about it.
    cluster: Option<WallOffset>,
    /// Number of consecutive checks in which the local clock was skewed.
    skewed_checks: u32,
}

/// The result of checking the local clock.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClockCheck {
    /// How far the clock jumped since the last check, if the jump was large.
    stepped_ms: Option<i64>,
    /// How far the clock is ahead of most other stores' clocks.
    ahead_ms: Option<i64>,
    /// `Some(true)` if the clock just became skewed, `Some(false)` if it just recovered.
    skew_changed: Option<bool>,
}

impl Comparison {
    /// Number of consecutive checks after which a clock counts as skewed. A single check is not
    /// enough, because the other stores' offsets are stale just after this machine resumes from a
    /// pause.
    const SKEWED_CHECKS: u32 = 2;

    /// Returns the bounds of the time that this store may use, given its `own` clock. If enough
    /// clocks are known or agree, or a tie can be broken, it also remembers the resulting time as
    /// the cluster's.
    fn decide(&mut self, own: WallOffset) -> MajorityClock {
        let (half, mut bounds) = (self.stores / 2, self.majority());
        let agreeing = self.others.values().filter(|it| agree(it.highest, own));
        if self.others.len() <= half && agreeing.count() < half {
            let Some(winner) = self.break_tie(own) else {
                return bounds;
            };
            (bounds.earliest, bounds.latest) = (winner, winner);
        }
        let bounded = own.max(bounds.earliest).min(bounds.latest);
        self.cluster = Some(if agree(bounded, own) { own } else { bounded });
        bounds
    }

    /// Chooses among wall clocks that disagree and have no majority. Returns one that shows the
    /// cluster's time as all stores remember it. There is none if all clocks have jumped, or if the
    /// stores have slowly drifted apart.
    fn break_tie(&self, own: WallOffset) -> Option<WallOffset> {
        let memories = self.others.values().filter_map(|clock| clock.cluster);
        let memories = Vec::from_iter(memories.chain(self.cluster));
        let others = self.others.values().map(|clock| clock.highest);
        let continues = |clock: &WallOffset| memories.iter().all(|time| agree(*time, *clock));
        let winner = [own].into_iter().chain(others).find(continues);
        winner.filter(|_| !memories.is_empty())
    }

    /// Returns the bounds outside which a clock differs from those of a majority of the stores.
    ///
    /// If the known clocks are a majority only with this store's, it still must not be ahead of them
    /// all. When in doubt, an earlier time is safer, because a value that expires too early is lost.
    fn majority(&self) -> MajorityClock {
        let sorted = |offset: fn(&OtherClock) -> WallOffset| {
            let mut offsets = Vec::from_iter(self.others.values().map(offset));
            offsets.sort_unstable();
            offsets
        };
        let (known, half) = (self.others.len(), self.stores / 2);
        let mut majority = MajorityClock::UNKNOWN;
        if known > half {
            majority.earliest = sorted(|clock| clock.last)[known - 1 - half];
        }
        if known >= half.max(1) {
            majority.latest = sorted(|clock| clock.highest)[half.min(known - 1)];
        }
        majority
    }

    /// Returns how far `own` is ahead of the median of the other clocks. With an even number of
    /// other clocks, uses whichever of the two middle clocks is closer to `own`.
    fn ahead(&self, own: WallOffset) -> Option<i64> {
        let last = self.others.len().checked_sub(1)?;
        let mut ahead: Vec<_> = self
            .others
            .values()
            .map(|clock| own.saturating_sub(clock.highest))
            .collect();
        ahead.sort_unstable();
        let middle = [ahead[last / 2], ahead[last.div_ceil(2)]];
        middle.into_iter().min_by_key(|ahead| ahead.unsigned_abs())
    }

    fn check(&mut self, own: WallOffset) -> ClockCheck {
        let is_far = |ms: &i64| ms.unsigned_abs() > WALL_SKEW_REPORTED.as_millis() as u64;
        let before = self.own.replace(own);
        let ahead_ms = self.ahead(own);
        let was_skewed = self.skewed_checks >= Self::SKEWED_CHECKS;
        self.skewed_checks = match ahead_ms.as_ref().is_some_and(is_far) {
            true => self.skewed_checks.saturating_add(1),
            false => 0,
        };
        let is_skewed = self.skewed_checks >= Self::SKEWED_CHECKS;
        ClockCheck {
            stepped_ms: before
                .map(|before| own.saturating_sub(before))
                .filter(is_far),
            ahead_ms,
            skew_changed: (is_skewed != was_skewed).then_some(is_skewed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn comparison(stores: usize, others: &[WallOffset]) -> Comparison {
        Comparison {
            stores,
            others: (2..)
                .zip(others.iter().copied().map(OtherClock::new))
                .collect(),
            ..Comparison::default()
        }
    }

    #[test]
    fn majority_offset_needs_more_than_half_of_the_stores() {
        let majority_offset = |stores, others: &[_]| {
            Some(comparison(stores, others).majority().latest)
                .filter(|latest| *latest != WallOffset::MAX)
        };
        assert_eq!(majority_offset(1, &[]), None);
        // With two stores, either clock could be wrong. Using the earlier clock is safe, because no
        // value then expires too early.
        assert_eq!(majority_offset(2, &[0]), Some(0));
        assert_eq!(majority_offset(3, &[0]), Some(0));
        assert_eq!(majority_offset(5, &[0]), None);
        assert_eq!(majority_offset(5, &[0, 5]), Some(5));
        // With three stores, the reference is whichever of the other two clocks is further ahead.
        assert_eq!(majority_offset(3, &[0, 5]), Some(5));
        assert_eq!(majority_offset(3, &[HOUR, 0]), Some(HOUR));
        assert_eq!(majority_offset(4, &[0, 5, 7]), Some(7));
        assert_eq!(majority_offset(5, &[HOUR, 0, 5, 7]), Some(7));
        assert_eq!(majority_offset(5, &[HOUR, 0, HOUR, 7]), Some(HOUR));
    }

    #[test]
    fn clock_is_advanced_only_by_a_majority_of_other_stores() {
        let earliest = |stores, others: &[_]| comparison(stores, others).majority().earliest;
        assert_eq!(earliest(2, &[HOUR]), WallOffset::MIN);
        assert_eq!(earliest(3, &[HOUR]), WallOffset::MIN);
        assert_eq!(earliest(3, &[HOUR, 5]), 5);
        assert_eq!(earliest(5, &[HOUR, HOUR, 5]), 5);
        assert_eq!(earliest(5, &[HOUR, 0, HOUR, 5]), 5);
    }

    #[test]
    fn pings_that_waited_during_a_freeze_do_not_set_the_clock_back() {
        let mut comparison = comparison(2, &[0]);
        let mut latest_after = |offset, seconds| {
            let clock = comparison.others.get_mut(&2).unwrap();
            clock.update(offset, Duration::from_secs(seconds));
            comparison.majority().latest
        };
        assert_eq!(latest_after(-58_000, 60), 0);
        assert_eq!(latest_after(-56_000, 60), 0);
        assert_eq!(latest_after(-3, 62), -3);
        assert_eq!(latest_after(-HOUR, 70), -3);
        assert_eq!(latest_after(-HOUR, 76), -HOUR);
    }

    #[test]
    fn skew_is_measured_against_the_median_of_other_clocks() {
        let ahead = |others: &[_], own| comparison(5, others).ahead(own);
        assert_eq!(ahead(&[], 0), None);
        assert_eq!(ahead(&[10], 15), Some(5));
        assert_eq!(ahead(&[0, HOUR], HOUR + 1), Some(1));
        assert_eq!(ahead(&[0, HOUR], -1), Some(-1));
        assert_eq!(ahead(&[0, 1, HOUR], HOUR), Some(HOUR - 1));
        assert_eq!(ahead(&[0, 1, 2, HOUR], 0), Some(-1));
    }

    #[test]
    fn clock_jump_is_reported_at_once_but_skew_only_after_two_checks() {
        let mut comparison = comparison(3, &[0, 10]);
        let mut check_at = |own| {
            let seen = comparison.check(own);
            (seen.stepped_ms, seen.skew_changed)
        };
        assert_eq!(check_at(1_000), (None, None));
        assert_eq!(check_at(-1_000), (None, None));
        assert_eq!(check_at(HOUR), (Some(HOUR + 1_000), None));
        assert_eq!(check_at(HOUR), (None, Some(true)));
        assert_eq!(check_at(HOUR + 5), (None, None));
        assert_eq!(check_at(20), (Some(15 - HOUR), Some(false)));
        assert_eq!(check_at(-HOUR), (Some(-HOUR - 20), None));
        assert_eq!(check_at(-HOUR), (None, Some(true)));
        assert_eq!(check_at(0), (Some(HOUR), Some(false)));
    }
}
