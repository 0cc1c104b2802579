//! The load of hot regions. Each store measures the load of its regions, and the leader of region 1
//! keeps the measurements for balancing.
//!
//! Load is recorded per region, not per store. After a leader transfer, it therefore counts towards
//! the new leader's store at once, without a new measurement.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time over which load is averaged.
const PERIOD: Duration = Duration::from_secs(30);
/// A region stops counting as hot if its load is not reported for this long. The duration is long
/// enough to tolerate one lost report.
const LIFETIME: Duration = Duration::from_secs(75);
/// The load from which a region is always hot, in keys per second.
const LOAD_MIN: u64 = 100;
/// A region is also hot from `store.region-split-load` divided by this. A peak that can split a region
/// must make its parts hot, or they would merge and split again. The least such peak gives a part a
/// quarter of that load for ten seconds. If those fall into two periods, the average is 1/24 of it.
const SPLIT_LOAD_DIVISOR: u64 = 30;
/// Upper limit on a reported load, which keeps sums of loads from overflowing.
const LOAD_MAX: u64 = 1 << 32;
/// Maximum number of regions that a store reports per period.
const REGIONS_MAX: usize = 256;

/// Measures the load of a store's regions.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    started: Option<Duration>,
    keys: BTreeMap<u64, u64>,
    unreported: BTreeMap<u64, u64>,
}

impl LoadMeter {
    pub(crate) fn count(
        &mut self,
        now: Duration,
        split_load: u64,
        keys: impl Iterator<Item = (u64, u64)>,
    ) {
        for (region_id, keys) in keys {
            *self.keys.entry(region_id).or_default() += keys;
        }
        let elapsed = now.saturating_sub(*self.started.get_or_insert(now));
        if elapsed < PERIOD {
            return;
        }
        self.started = Some(now);
        let rates = std::mem::take(&mut self.keys)
            .into_iter()
            .map(|(id, keys)| (id, keys / elapsed.as_secs()));
        let load_min = match split_load {
            0 => LOAD_MIN,
            _ => (split_load / SPLIT_LOAD_DIVISOR).clamp(1, LOAD_MIN),
        };
        let mut hot: Vec<_> = rates.filter(|(_, load)| *load >= load_min).collect();
        hot.sort_by_key(|(_, load)| Reverse(*load));
        self.unreported = hot.into_iter().take(REGIONS_MAX).collect();
    }

    /// Takes the load of each hot region, in keys per second. Each period's measurements are
    /// returned only once.
    pub(crate) fn take(&mut self) -> BTreeMap<u64, u64> {
        std::mem::take(&mut self.unreported)
    }
}

#[derive(Debug)]
struct Reported {
    load: u64,
    store_id: u64,
    at: Duration,
}

/// The load that each region's leader has reported.
#[derive(Debug, Default)]
pub(crate) struct Loads(BTreeMap<u64, Reported>);

impl Loads {
    pub(crate) fn on_report(&mut self, at: Duration, region_id: u64, store_id: u64, load: u64) {
        // The first report from a region's new leader must not lower the region's load. That report
        // covers only part of a period, so it understates the load. If the lower value were used,
        // balancing would move more load to the new leader's store.
        let inherited = self
            .0
            .get(&region_id)
            .filter(|last| last.store_id != store_id);
        let load = load.clamp(inherited.map_or(0, |last| last.load), LOAD_MAX);
        self.0.insert(region_id, Reported { load, store_id, at });
    }

    pub(crate) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, reported| now < reported.at + LIFETIME);
    }

    /// Iterates over the IDs of the hot regions.
    pub(crate) fn hot(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    pub(crate) fn of(&self, region_id: u64) -> u64 {
        self.0.get(&region_id).map_or(0, |reported| reported.load)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hottest_regions_are_reported_once_per_period() {
        let mut meter = LoadMeter::default();
        meter.count(PERIOD, 0, (0..1000).map(|id| (id, id * PERIOD.as_secs())));
        assert!(meter.take().is_empty());
        meter.count(PERIOD * 2, 0, [].into_iter());
        assert!(meter.take().into_iter().eq((744..1000).map(|id| (id, id))));
        assert!(meter.take().is_empty());
        meter.count(PERIOD * 3, 0, [(999, LOAD_MIN)].into_iter());
        assert!(meter.take().is_empty());
    }

    #[test]
    fn only_a_low_split_load_lowers_the_load_of_a_hot_region() {
        for (split_load, load_min) in [(0, 100), (1, 1), (600, 20), (3_000, 100), (9_000, 100)] {
            let mut meter = LoadMeter::default();
            let keys = (0..200).map(|id| (id, id * PERIOD.as_secs()));
            meter.count(PERIOD, split_load, keys);
            meter.count(PERIOD * 2, split_load, [].into_iter());
            assert_eq!(meter.take().into_values().min(), Some(load_min));
        }
    }

    #[test]
    fn region_load_survives_a_leader_change_until_it_expires() {
        let mut loads = Loads::default();
        for (store_id, reported, kept) in [
            (1, u64::MAX, LOAD_MAX),
            (1, 900, 900),
            (2, 200, 900),
            (2, 700, 700),
        ] {
            loads.on_report(PERIOD, 7, store_id, reported);
            loads.expire(LIFETIME);
            assert_eq!(loads.of(7), kept);
        }
        loads.expire(PERIOD + LIFETIME);
        assert_eq!(loads.of(7), 0);
    }
}
