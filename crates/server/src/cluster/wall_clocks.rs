//! Compares the wall clocks of the stores.
//!
//! Hear   Greetings and pings of other stores carry their wall clocks.
//! Judge  If this machine's clock is a minute ahead of most stores' clocks, the store uses theirs: expired
//!        values, expired sessions and too high timestamps could not be taken back.
//! Show   Steps of this machine's clock, and its difference to most others, are logged, counted and shown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use slog::{Logger, info, warn};
use strata_raftstore::{StoreHandle, WALL_AHEAD_MAX, WallOffset, wall_offset};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::metrics::ServerMetrics;

/// Pause between two checks of this machine's wall clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Begin of 2020. An earlier clock was not set yet.
const CLOCK_SET_MS: u64 = 1_577_836_800_000;

/// This machine's wall clock in milliseconds since 1970, whatever other stores say.
pub(crate) fn wall_clock_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Compares the wall clocks of the stores of a cluster.
pub(crate) struct WallClocks {
    store: StoreHandle,
    cluster: Arc<Cluster>,
    comparison: Mutex<Comparison>,
    metrics: Arc<ServerMetrics>,
    logger: Logger,
}

impl WallClocks {
    pub(crate) fn new(
        store: StoreHandle,
        cluster: Arc<Cluster>,
        metrics: Arc<ServerMetrics>,
        logger: Logger,
    ) -> Self {
        WallClocks {
            store,
            cluster,
            comparison: Mutex::default(),
            metrics,
            logger,
        }
    }

    /// Takes the wall clock that another store has just sent.
    pub(crate) fn hear(&self, store_id: u64, wall_ms: u64) {
        if wall_ms < CLOCK_SET_MS {
            return;
        }
        let offset = wall_offset(wall_ms, self.store.now());
        let others = self.cluster.active_others();
        let mut comparison = self.comparison.lock();
        comparison.stores = others.len() + 1;
        comparison.others.insert(store_id, offset);
        comparison
            .others
            .retain(|id, _| others.binary_search(id).is_ok());
        self.store.set_majority_clock(comparison.majority_offset());
    }

    /// How far this machine's wall clock is ahead of most others', in milliseconds; `None`: no other store
    /// has sent its clock.
    pub(crate) fn ahead_ms(&self) -> Option<i64> {
        let own = wall_offset(wall_clock_ms(), self.store.now());
        self.comparison.lock().ahead(own)
    }

    /// Checks this machine's wall clock until the node stops.
    pub(crate) async fn watch(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        while !*stopping.borrow() {
            let own = wall_offset(wall_clock_ms(), self.store.now());
            let seen = self.comparison.lock().check(own);
            self.show(&seen);
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                _ = stopping.changed() => return,
            }
        }
    }

    fn show(&self, seen: &ClockCheck) {
        if let Some(by_ms) = seen.stepped_ms {
            self.metrics.wall_clock_steps.inc();
            warn!(self.logger, "the wall clock jumped, or the machine was paused";
                "seconds" => by_ms / 1000);
        }
        self.metrics
            .wall_clock_ahead
            .set(seen.ahead_ms.unwrap_or(0) as f64 / 1000.0);
        let seconds = seen.ahead_ms.unwrap_or(0) / 1000;
        match seen.off_changed {
            Some(true) if seconds > 0 => warn!(self.logger,
                "this machine's wall clock is ahead of most stores, so their time is used \
                 instead; synchronize the clock"; "seconds" => seconds),
            Some(true) => warn!(self.logger,
                "this machine's wall clock is behind most stores, so values may expire late; \
                 synchronize the clock"; "seconds" => -seconds),
            Some(false) => info!(self.logger, "this machine's wall clock is back in sync"),
            None => {}
        }
    }
}

/// Wall clocks as offsets to this store's monotonic clock.
#[derive(Debug, Default)]
struct Comparison {
    /// How many stores the cluster has.
    stores: usize,
    /// Of other stores, as last sent.
    others: BTreeMap<u64, WallOffset>,
    own: Option<WallOffset>,
    /// Consecutive checks at which the own clock was off.
    off: u32,
}

/// Result of a check of the own clock.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClockCheck {
    /// By how much it was set since the last check, if that is far.
    stepped_ms: Option<i64>,
    /// How far it is ahead of most others.
    ahead_ms: Option<i64>,
    /// `Some(true)`: it is off now; `Some(false)`: it is right again.
    off_changed: Option<bool>,
}

impl Comparison {
    /// Consecutive checks after which a clock counts as off. One is not enough: after a pause of this
    /// machine, the offsets of the others are old.
    const OFF_CHECKS: u32 = 2;

    /// The clock that more than half of all stores do not exceed; a clock ahead of it is ahead of most. If
    /// fewer others are known, but a majority together with this store, it is the latest known one: a
    /// value that lives too long can still be deleted, and an expired one is lost.
    fn majority_offset(&self) -> Option<WallOffset> {
        let mut offsets: Vec<_> = self.others.values().copied().collect();
        offsets.sort_unstable();
        let is_majority = offsets.len() + 1 > self.stores / 2;
        let last = offsets.len().checked_sub(1).filter(|_| is_majority)?;
        offsets.get((self.stores / 2).min(last)).copied()
    }

    /// How far a clock is ahead of the median of the others; of two medians the nearer one.
    fn ahead(&self, own: WallOffset) -> Option<i64> {
        let last = self.others.len().checked_sub(1)?;
        let mut ahead: Vec<_> = self
            .others
            .values()
            .map(|offset| own.saturating_sub(*offset))
            .collect();
        ahead.sort_unstable();
        let middle = [ahead[last / 2], ahead[last.div_ceil(2)]];
        middle.into_iter().min_by_key(|ahead| ahead.unsigned_abs())
    }

    fn check(&mut self, own: WallOffset) -> ClockCheck {
        let is_far = |ms: &i64| ms.unsigned_abs() > WALL_AHEAD_MAX.as_millis() as u64;
        let before = self.own.replace(own);
        let ahead_ms = self.ahead(own);
        let was_off = self.off >= Self::OFF_CHECKS;
        self.off = match ahead_ms.as_ref().is_some_and(is_far) {
            true => self.off.saturating_add(1),
            false => 0,
        };
        let is_off = self.off >= Self::OFF_CHECKS;
        ClockCheck {
            stepped_ms: before
                .map(|before| own.saturating_sub(before))
                .filter(is_far),
            ahead_ms,
            off_changed: (is_off != was_off).then_some(is_off),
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
            others: (2..).zip(others.iter().copied()).collect(),
            ..Comparison::default()
        }
    }

    #[test]
    fn most_stores_are_more_than_half_of_all() {
        let majority_offset = |stores, others: &[_]| comparison(stores, others).majority_offset();
        assert_eq!(majority_offset(1, &[]), None);
        // Nobody can say which of two is wrong: the one that is behind lets nothing expire.
        assert_eq!(majority_offset(2, &[0]), Some(0));
        assert_eq!(majority_offset(3, &[0]), Some(0));
        assert_eq!(majority_offset(5, &[0]), None);
        assert_eq!(majority_offset(5, &[0, 5]), Some(5));
        // Both others of three must be behind.
        assert_eq!(majority_offset(3, &[0, 5]), Some(5));
        assert_eq!(majority_offset(3, &[HOUR, 0]), Some(HOUR));
        assert_eq!(majority_offset(4, &[0, 5, 7]), Some(7));
        assert_eq!(majority_offset(5, &[HOUR, 0, 5, 7]), Some(7));
        assert_eq!(majority_offset(5, &[HOUR, 0, HOUR, 7]), Some(HOUR));
    }

    #[test]
    fn the_difference_is_to_the_middle_of_the_others() {
        let ahead = |others: &[_], own| comparison(5, others).ahead(own);
        assert_eq!(ahead(&[], 0), None);
        assert_eq!(ahead(&[10], 15), Some(5));
        assert_eq!(ahead(&[0, HOUR], HOUR + 1), Some(1));
        assert_eq!(ahead(&[0, HOUR], -1), Some(-1));
        assert_eq!(ahead(&[0, 1, HOUR], HOUR), Some(HOUR - 1));
        assert_eq!(ahead(&[0, 1, 2, HOUR], 0), Some(-1));
    }

    #[test]
    fn steps_are_seen_once_and_a_clock_that_is_off_at_the_second_look() {
        let mut comparison = comparison(3, &[0, 10]);
        let mut look = |own| {
            let seen = comparison.check(own);
            (seen.stepped_ms, seen.off_changed)
        };
        assert_eq!(look(59_000), (None, None));
        assert_eq!(look(-1_000), (None, None));
        assert_eq!(look(HOUR), (Some(HOUR + 1_000), None));
        assert_eq!(look(HOUR), (None, Some(true)));
        assert_eq!(look(HOUR + 5), (None, None));
        assert_eq!(look(20), (Some(15 - HOUR), Some(false)));
        assert_eq!(look(-HOUR), (Some(-HOUR - 20), None));
        assert_eq!(look(-HOUR), (None, Some(true)));
        assert_eq!(look(0), (Some(HOUR), Some(false)));
    }
}
