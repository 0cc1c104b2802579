//! Splits by load: finds a region that is busier than all others, and the keys to split it at.
//!
//! A region is too busy if it gets more than half of the requests of its store, and more than a limit, in
//! [`PERIODS`] successive periods. It is split between its busy keys into up to [`PARTS`] parts of about the
//! same load, which several threads and stores can share.
//!
//! A request counts once, at its first key. A split would only turn a large batch into several smaller ones.
//!
//! Some load cannot be split: that of a single key, and that of keys which move, as ascending keys do. So a
//! split key counts only if both sides of it were busy in the first half of the time and in the second. Keys
//! may also move more slowly, so that each split helps only for a while. As long as one split follows
//! another, the pause between them doubles, because regions are never merged.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use strata_raftstore::{KeySample, SAMPLED_EVERY};
use strata_storage::keys;
use strata_storage::memcomparable::is_encoding;

/// Successive calls of [`BusyRegions::observe`] in which the region must be too busy.
const PERIODS: usize = 10;
/// Most parts of a split. A part may have a bit more than its share.
const PARTS: u64 = 4;
/// Each part has at least the region's samples divided by this, in both halves of the time.
const LEAST_PART: u64 = 16;

/// Shortest pause between two splits, in periods.
const PAUSE: u64 = 60;
/// Longest pause, in periods: a day, as each lasts a second.
const PAUSE_MAX: u64 = 86_400;
/// After so many splits, each soon after the one before, another one would not help.
const CUTS_IN_VAIN: u32 = 3;

/// A region that is busier than all others together.
#[derive(Clone, Debug, PartialEq)]
pub struct BusyRegion {
    /// The region.
    pub region_id: u64,
    /// Its share of the store's requests, from 0 to 1.
    pub share: f64,
    /// Approximate number of its requests in one period.
    pub requests: u64,
    /// Split keys, ascending. Empty: it is not split.
    pub cuts: Vec<Bytes>,
    /// A split would help, but only at plain keys, which are not allowed.
    pub needs_plain_keys: bool,
    /// The key with the most requests, in the form of boundaries.
    pub busiest_key: Bytes,
    /// Share of that key in the load of its region, from 0 to 1.
    pub busiest_share: f64,
}

/// Finds a region that is too busy. It must get all samples of a store, at regular intervals.
#[derive(Debug, Default)]
pub(super) struct BusyRegions {
    periods: VecDeque<Vec<KeySample>>,
    /// Number of periods so far.
    now: u64,
    /// The last period in which a region was too busy.
    busy_at: u64,
    /// Splits that followed each other closely.
    cuts: u32,
    /// No region is split before this period.
    next_cut: u64,
}

impl BusyRegions {
    /// Takes the samples of one period. A region is too busy with more than `requests_max` requests in each.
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
            // The last split has helped.
            self.cuts = 0;
        }
        self.busy_at = self.now;
        if found.cuts.is_empty() {
            return Some(found);
        }
        if self.now < self.next_cut {
            found.cuts.clear();
            return Some(found).filter(|_| self.cuts >= CUTS_IN_VAIN);
        }
        // Starts again with the parts, or with the whole region if it is not split.
        self.periods.clear();
        Some(found)
    }

    /// A region was split as requested.
    pub(super) fn was_cut(&mut self) {
        self.next_cut = self.now + (PAUSE << self.cuts.min(32)).min(PAUSE_MAX);
        self.cuts = self.cuts.saturating_add(1);
    }

    /// The region that was too busy in all periods, with its split keys.
    fn busiest(&self, requests_max: u64, allows_plain_keys: bool) -> Option<BusyRegion> {
        let region_id = most(self.periods.back()?)?;
        let is_busy = |samples: &Vec<KeySample>| {
            let own = of(region_id, samples).count();
            own * 2 > samples.len() && own as u64 * SAMPLED_EVERY > requests_max
        };
        if self.periods.len() < PERIODS || !self.periods.iter().all(is_busy) {
            return None;
        }
        let all: usize = self.periods.iter().map(Vec::len).sum();
        // Samples of each key in the two halves of the time.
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

/// The region with the most samples.
fn most(samples: &[KeySample]) -> Option<u64> {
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
    let is_busy = |part: [u64; 2]| (0..2).all(|half| part[half] * LEAST_PART >= all[half].max(1));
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

    /// Looks `times` times at a hundred samples of region 7, and at some of region 8.
    fn look(
        busy: &mut BusyRegions,
        times: usize,
        others: usize,
        key: impl Fn(usize, usize) -> String,
    ) -> Option<BusyRegion> {
        let sample = |region_id: u64, key: String| KeySample {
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
    fn busy_region_is_cut_into_parts_of_about_the_same_load() {
        let mut busy = BusyRegions::default();
        let spread = |_: usize, place: usize| format!("user{place:03}");
        assert_eq!(look(&mut busy, PERIODS - 1, 20, spread), None);
        let found = look(&mut busy, 1, 20, spread).unwrap();
        assert_eq!((found.region_id, found.requests), (7, 6400));
        assert!((found.share - 0.83).abs() < 0.01, "{}", found.share);
        // Each lies between two keys, as an encoding.
        let begins = found.cuts.iter().map(|cut| &cut[..7]);
        assert!(begins.eq(["user024", "user049", "user074"].map(str::as_bytes)));
        assert_eq!(
            look(&mut busy, PERIODS - 1, 20, spread),
            None,
            "starts again"
        );
    }

    #[test]
    fn busy_key_in_the_middle_gets_a_part_of_its_own() {
        let half = |_: usize, place: usize| match place % 2 {
            0 => "m".to_owned(),
            _ => format!("{}{place:02}", if place < 50 { 'a' } else { 'x' }),
        };
        let found = look(&mut BusyRegions::default(), PERIODS, 0, half).unwrap();
        let holds = |key: &[u8]| found.cuts.iter().filter(|cut| &cut[..] <= key).count();
        assert_eq!((holds(b"a49"), holds(b"m"), holds(b"x51")), (0, 1, 2));
        assert_eq!(
            (&found.busiest_key[..], found.busiest_share),
            (&b"m"[..], 0.5)
        );
    }

    #[test]
    fn single_key_and_ascending_keys_are_not_cut() {
        let single = |_: usize, place: usize| format!("k{}", place / 97);
        let found = look(&mut BusyRegions::default(), PERIODS, 0, single).unwrap();
        assert_eq!(found.cuts, Vec::<Bytes>::new());
        assert_eq!(
            (&found.busiest_key[..], found.busiest_share),
            (&b"k0"[..], 0.97)
        );
        let ascending = |time: usize, place: usize| format!("{time:03}{place:03}");
        let mut busy = BusyRegions::default();
        let found = look(&mut busy, PERIODS, 0, ascending).unwrap();
        assert_eq!(found.cuts, Vec::<Bytes>::new());
        assert!(found.busiest_share < 0.01, "{}", found.busiest_share);
        assert!(
            look(&mut busy, 1, 0, ascending).is_some(),
            "as long as it lasts"
        );
    }

    #[test]
    fn region_that_was_not_cut_is_asked_for_again() {
        let mut busy = BusyRegions::default();
        let spread = |_: usize, place: usize| format!("user{place:03}");
        for _ in 0..20 {
            let found = look(&mut busy, PERIODS, 0, spread);
            assert!(found.is_some_and(|found| found.cuts.len() == 3));
        }
        busy.was_cut();
        assert_eq!(
            look(&mut busy, PERIODS, 0, spread),
            None,
            "it may have helped"
        );
    }

    /// Keys of the last minute are busy, and new ones come all the time: each cut helps for a while.
    #[test]
    fn cuts_become_rare_where_each_is_followed_by_another() {
        let mut busy = BusyRegions::default();
        let (mut cuts, mut in_vain) = (Vec::new(), 0);
        for second in 0..10_000_usize {
            let key = |_: usize, place: usize| format!("{:08}", second * 10 + place * 6);
            match look(&mut busy, 1, 0, key) {
                Some(found) if found.cuts.is_empty() => in_vain += 1,
                Some(_) => {
                    cuts.push(second);
                    busy.was_cut();
                }
                None => {}
            }
        }
        assert!(cuts.len() < 10 && cuts.len() > 5, "{cuts:?}");
        assert!(in_vain > 9_000, "{in_vain}");
        // It was quiet for longer than that.
        let spread = |_: usize, place: usize| format!("user{place:03}");
        for _ in 0..PAUSE_MAX + 1 {
            busy.observe(&[], 3000, true);
        }
        assert!(look(&mut busy, PERIODS, 0, spread).is_some_and(|found| found.cuts.len() == 3));
    }

    /// Ten periods of a hundred samples in region 7.
    fn observe(key: impl Fn(usize) -> String, is_first: bool, plain: bool) -> Option<BusyRegion> {
        let samples = Vec::from_iter((0..100).map(|place| KeySample {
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
    fn keys_of_large_batches_do_not_count() {
        let key = |place| format!("user{place:03}");
        assert!(observe(key, true, true).is_some());
        assert_eq!(observe(key, false, true), None);
    }

    #[test]
    fn keys_with_a_long_common_prefix_are_separated_only_if_plain_keys_are_allowed() {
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
    fn region_is_left_alone_if_others_take_as_much_or_it_has_little() {
        let spread = |_: usize, place: usize| format!("user{place:03}");
        assert_eq!(look(&mut BusyRegions::default(), 20, 100, spread), None);
        let mut busy = BusyRegions::default();
        for _ in 0..20 {
            let little = (0..40).map(|place| KeySample {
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
