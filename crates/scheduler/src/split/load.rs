//! Splits by load: finds a region that is busier than all others, and the keys to split it at.
//!
//! A region is too busy if, in [`PERIODS`] successive periods, its requests exceed both a fixed
//! limit and half of its store's requests. Such a region is split into up to [`PARTS`] parts of
//! about equal load, so that several threads and stores can share the load.
//!
//! A batch request is counted only at its first key. Counting its other keys could cause a split
//! within the batch, which would only turn one large request into several smaller ones.
//!
//! Splitting does not help if the load is on a single key, or on a moving range such as ascending
//! keys. A split key therefore qualifies only if the keys on each side of it were busy during both
//! halves of the observation window. This check misses a load that moves slowly, and each split
//! then helps only for a while. To limit such splits, the minimum pause between splits doubles
//! whenever a region is too busy again soon after a split.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use strata_keys::memcomparable::is_encoding;
use strata_raftstore::{KeySample, SAMPLED_EVERY};
use strata_storage::keys;

/// A region is split only after it has been too busy for this many successive periods. Each call of
/// [`BusyRegions::observe`] is one period.
const PERIODS: usize = 10;
/// Maximum number of parts into which a busy region is split. A part may get slightly more than an
/// equal share of the load.
const PARTS: u64 = 4;
/// Each part must have at least 1/`MIN_PART_DIVISOR` of the region's samples in each half of the
/// observation window.
const MIN_PART_DIVISOR: u64 = 16;

/// Minimum pause between two splits, in periods.
const PAUSE: u64 = 60;
/// Maximum pause, in periods. A period is one second, so this is a day.
const PAUSE_MAX: u64 = 86_400;
/// After this many splits in quick succession, another one is unlikely to help.
const FUTILE_SPLITS: u32 = 3;

/// A region that receives more requests than all other regions of its store together.
#[derive(Clone, Debug, PartialEq)]
pub struct BusyRegion {
    /// The ID of the region.
    pub region_id: u64,
    /// The region's share of the store's requests, from 0 to 1.
    pub share: f64,
    /// Approximate number of requests to the region in one period.
    pub requests: u64,
    /// The split keys in ascending order. Empty if the region is not to be split.
    pub cuts: Vec<Bytes>,
    /// True if a split would help but is not allowed. This happens if all suitable split keys are
    /// unencoded, and the current API v1 mode does not allow unencoded keys.
    pub needs_plain_keys: bool,
    /// The key with the most requests, in the format of region boundaries.
    pub busiest_key: Bytes,
    /// The busiest key's share of the region's load, from 0 to 1.
    pub busiest_share: f64,
}

/// Detects a region that is too busy. The caller must pass in all of the store's key samples, at
/// regular intervals.
#[derive(Debug, Default)]
pub(super) struct BusyRegions {
    periods: VecDeque<Vec<KeySample>>,
    /// Number of periods so far.
    now: u64,
    /// The last period in which a region was too busy.
    busy_at: u64,
    /// The number of recent splits in quick succession.
    cuts: u32,
    /// No region is split before this period.
    next_split_at: u64,
}

impl BusyRegions {
    /// Handles the samples of one period. Returns the busiest region if it has received more than
    /// `requests_max` requests in each recent period.
    pub(super) fn observe(
        &mut self,
        samples: &[KeySample],
        requests_max: u64,
        allows_plain_keys: bool,
    ) -> Option<BusyRegion> {
        self.now += 1;
        let requests = samples.iter().filter(|sample| sample.is_first);
        self.periods.push_back(requests.cloned().collect());
        if self.periods.len() > PERIODS {
            self.periods.pop_front();
        }
        let mut found = self.busiest(requests_max, allows_plain_keys)?;
        let pause = (PAUSE << self.cuts.min(32)).min(PAUSE_MAX);
        if self.now - self.busy_at > pause {
            // No region has been too busy for longer than `pause`. This shows that the last split
            // helped, so reset the backoff.
            self.cuts = 0;
        }
        self.busy_at = self.now;
        if found.cuts.is_empty() {
            return Some(found);
        }
        if self.now < self.next_split_at {
            found.cuts.clear();
            return (self.cuts >= FUTILE_SPLITS).then_some(found);
        }
        // Restart the observation, whether or not the split succeeds.
        self.periods.clear();
        Some(found)
    }

    /// Records that a region was split as requested.
    pub(super) fn on_split(&mut self) {
        self.next_split_at = self.now + (PAUSE << self.cuts.min(32)).min(PAUSE_MAX);
        self.cuts = self.cuts.saturating_add(1);
    }

    /// Returns the region that was too busy in every observed period, if any. The result includes
    /// the keys at which to split the region.
    fn busiest(&self, requests_max: u64, allows_plain_keys: bool) -> Option<BusyRegion> {
        let region_id = most_sampled_region(self.periods.back()?)?;
        let is_busy = |samples: &Vec<KeySample>| {
            let own = of(region_id, samples).count();
            own * 2 > samples.len() && own as u64 * SAMPLED_EVERY > requests_max
        };
        if self.periods.len() < PERIODS || !self.periods.iter().all(is_busy) {
            return None;
        }
        let all: usize = self.periods.iter().map(Vec::len).sum();
        // Count each key's samples separately for the two halves of the observation window.
        let mut counts: BTreeMap<&Bytes, [u64; 2]> = BTreeMap::new();
        for (number, samples) in self.periods.iter().enumerate() {
            for sample in of(region_id, samples) {
                counts.entry(&sample.key).or_default()[number * 2 / PERIODS] += 1;
            }
        }
        let own: u64 = counts.values().flatten().sum();
        let (busiest, samples) = counts.iter().max_by_key(|(_, counts)| sum(**counts))?;
        let allowed = cuts(&counts, allows_plain_keys);
        Some(BusyRegion {
            region_id,
            share: own as f64 / all as f64,
            requests: own * SAMPLED_EVERY / PERIODS as u64,
            needs_plain_keys: allowed.is_empty() && !cuts(&counts, true).is_empty(),
            cuts: allowed,
            busiest_key: (*busiest).clone(),
            busiest_share: sum(*samples) as f64 / own as f64,
        })
    }
}

/// Returns the region with the most samples.
fn most_sampled_region(samples: &[KeySample]) -> Option<u64> {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for sample in samples {
        *counts.entry(sample.region_id).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(most.0)
}

fn of(region_id: u64, samples: &[KeySample]) -> impl Iterator<Item = &KeySample> {
    let own = move |sample: &&KeySample| sample.region_id == region_id;
    samples.iter().filter(own)
}

fn sum(counts: [u64; 2]) -> u64 {
    counts[0] + counts[1]
}

fn cuts(counts: &BTreeMap<&Bytes, [u64; 2]>, allows_plain_keys: bool) -> Vec<Bytes> {
    let add = |one: [u64; 2], other: [u64; 2]| [one[0] + other[0], one[1] + other[1]];
    let all = counts.values().copied().fold([0, 0], add);
    let is_busy =
        |part: [u64; 2]| (0..2).all(|half| part[half] * MIN_PART_DIVISOR >= all[half].max(1));
    let (mut found, mut part, mut rest) = (Vec::new(), [0, 0], all);
    let mut before: Option<&Bytes> = None;
    for (key, count) in counts {
        let is_due = sum(part) * PARTS >= sum(all) && is_busy(part) && is_busy(rest);
        let cut = before
            .filter(|_| is_due)
            .and_then(|before| keys::boundary_between(before, key))
            .filter(|cut| allows_plain_keys || is_encoding(cut));
        if let Some(cut) = cut {
            found.push(Bytes::from(cut));
            part = [0, 0];
        }
        part = add(part, *count);
        rest = [rest[0] - count[0], rest[1] - count[1]];
        before = Some(key);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_keys::Space;

    /// Observes `times` periods, each with 100 samples of region 7 and `others` samples of region
    /// 8.
    fn observe_periods(
        busy: &mut BusyRegions,
        times: usize,
        others: usize,
        key: impl Fn(usize, usize) -> String,
    ) -> Option<BusyRegion> {
        let sample = |region_id: u64, key: String| KeySample {
            space: Space::RawV1,
            region_id,
            key: key.into(),
            is_write: true,
            is_first: true,
        };
        let mut found = None;
        for time in 0..times {
            let own = (0..100).map(|place| sample(7, key(time, place)));
            let more = (0..others).map(|place| sample(8, format!("z{place}")));
            found = busy.observe(&Vec::from_iter(own.chain(more)), 3000, true);
        }
        found
    }

    #[test]
    fn hot_region_is_split_into_parts_of_similar_load() {
        let mut busy = BusyRegions::default();
        let spread = |_: usize, place: usize| format!("user{place:03}");
        assert_eq!(observe_periods(&mut busy, PERIODS - 1, 20, spread), None);
        let found = observe_periods(&mut busy, 1, 20, spread).unwrap();
        assert_eq!((found.region_id, found.requests), (7, 6400));
        assert!((found.share - 0.83).abs() < 0.01, "{}", found.share);
        // Each split key is an encoded key between two sampled keys.
        let begins = found.cuts.iter().map(|cut| &cut[..7]);
        assert!(begins.eq(["user024", "user05\0", "user074"].map(str::as_bytes)));
        assert_eq!(
            observe_periods(&mut busy, PERIODS - 1, 20, spread),
            None,
            "starts again"
        );
    }

    #[test]
    fn hot_key_is_split_into_its_own_region() {
        let half = |_: usize, place: usize| match place % 2 {
            0 => "m".to_owned(),
            _ => format!("{}{place:02}", if place < 50 { 'a' } else { 'x' }),
        };
        let found = observe_periods(&mut BusyRegions::default(), PERIODS, 0, half).unwrap();
        let holds = |key: &[u8]| found.cuts.iter().filter(|cut| &cut[..] <= key).count();
        assert_eq!((holds(b"a49"), holds(b"m"), holds(b"x51")), (0, 1, 2));
        assert_eq!(
            (&found.busiest_key[..], found.busiest_share),
            (&b"m"[..], 0.5)
        );
    }

    #[test]
    fn region_is_not_split_for_load_on_a_single_key_or_on_ascending_keys() {
        let single = |_: usize, place: usize| format!("k{}", place / 97);
        let found = observe_periods(&mut BusyRegions::default(), PERIODS, 0, single).unwrap();
        assert_eq!(found.cuts, Vec::<Bytes>::new());
        assert_eq!(
            (&found.busiest_key[..], found.busiest_share),
            (&b"k0"[..], 0.97)
        );
        let ascending = |time: usize, place: usize| format!("{time:03}{place:03}");
        let mut busy = BusyRegions::default();
        let found = observe_periods(&mut busy, PERIODS, 0, ascending).unwrap();
        assert_eq!(found.cuts, Vec::<Bytes>::new());
        assert!(found.busiest_share < 0.01, "{}", found.busiest_share);
        assert!(
            observe_periods(&mut busy, 1, 0, ascending).is_some(),
            "as long as it lasts"
        );
    }

    #[test]
    fn split_is_proposed_repeatedly_until_it_succeeds() {
        let mut busy = BusyRegions::default();
        let spread = |_: usize, place: usize| format!("user{place:03}");
        for _ in 0..20 {
            let found = observe_periods(&mut busy, PERIODS, 0, spread);
            assert!(found.is_some_and(|found| found.cuts.len() == 3));
        }
        busy.on_split();
        assert_eq!(
            observe_periods(&mut busy, PERIODS, 0, spread),
            None,
            "it may have helped"
        );
    }

    /// Clients write ascending keys, and access only the keys written in the last minute. After
    /// each split, the busy range moves past the split keys, so a single region receives all the
    /// load again.
    #[test]
    fn splits_back_off_when_the_load_keeps_moving() {
        let mut busy = BusyRegions::default();
        let (mut cuts, mut futile) = (Vec::new(), 0);
        for second in 0..10_000_usize {
            let key = |_: usize, place: usize| format!("{:08}", second * 10 + place * 6);
            match observe_periods(&mut busy, 1, 0, key) {
                Some(found) if found.cuts.is_empty() => futile += 1,
                Some(_) => {
                    cuts.push(second);
                    busy.on_split();
                }
                None => {}
            }
        }
        assert!(cuts.len() < 10 && cuts.len() > 5, "{cuts:?}");
        assert!(futile > 9_000, "{futile}");
        // The backoff is reset after the store has been idle for longer than the maximum pause.
        let spread = |_: usize, place: usize| format!("user{place:03}");
        for _ in 0..PAUSE_MAX + 1 {
            busy.observe(&[], 3000, true);
        }
        assert!(
            observe_periods(&mut busy, PERIODS, 0, spread)
                .is_some_and(|found| found.cuts.len() == 3)
        );
    }

    /// Observes ten periods, each with 100 samples from region 7, and returns the last result.
    fn observe(key: impl Fn(usize) -> String, is_first: bool, plain: bool) -> Option<BusyRegion> {
        let samples = Vec::from_iter((0..100).map(|place| KeySample {
            space: Space::RawV1,
            region_id: 7,
            key: key(place).into(),
            is_write: true,
            is_first: is_first || place == 0,
        }));
        let mut busy = BusyRegions::default();
        (1..PERIODS).for_each(|_| assert_eq!(busy.observe(&samples, 3000, plain), None));
        busy.observe(&samples, 3000, plain)
    }

    #[test]
    fn only_the_first_key_of_a_batch_counts_as_load() {
        let key = |place| format!("user{place:03}");
        assert!(observe(key, true, true).is_some());
        assert_eq!(observe(key, false, true), None);
    }

    #[test]
    fn splitting_within_a_long_common_prefix_needs_unencoded_keys() {
        let key = |place| format!("usertable:{place:03}");
        let found = observe(key, true, true).unwrap();
        assert_eq!((found.cuts.len(), found.needs_plain_keys), (3, false));
        let found = observe(key, true, false).unwrap();
        assert_eq!((found.cuts.len(), found.needs_plain_keys), (0, true));
        let two_tables = |place| format!("table{}:user{place:03}", place / 40 % 2);
        let found = observe(two_tables, true, false).unwrap();
        assert!(matches!(&found.cuts[..], [cut] if is_encoding(cut)));
        let single = observe(|_| "usertable:1".to_owned(), true, false).unwrap();
        assert!(!single.needs_plain_keys);
    }

    #[test]
    fn region_is_not_split_if_its_load_is_low_or_not_dominant() {
        let spread = |_: usize, place: usize| format!("user{place:03}");
        assert_eq!(
            observe_periods(&mut BusyRegions::default(), 20, 100, spread),
            None
        );
        let mut busy = BusyRegions::default();
        for _ in 0..20 {
            let little = (0..40).map(|place| KeySample {
                space: Space::RawV1,
                region_id: 7,
                key: format!("{place}").into(),
                is_write: false,
                is_first: true,
            });
            assert_eq!(busy.observe(&Vec::from_iter(little), 3000, true), None);
            assert_eq!(busy.observe(&[], 3000, true), None);
        }
    }
}
