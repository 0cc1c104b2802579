//! A heat map of the last hour's reads and writes on all nodes, by time and key.
//!
//! For each period, nodes send counts for a few key ranges. All periods share the same rows in the
//! map. The row boundaries are an evenly spaced selection of the ranges' start keys.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use strata_keys::Space;
use strata_proto::stratapb::KeyLoad;

use super::busy_prefixes::{PrefixMap, by_prefix};
use strata_server::load::{KeyCounts, PERIOD, RangeCounts, thin, truncate_key};

/// Maximum number of periods in the map. This many periods cover an hour.
const PERIODS_MAX: usize = 120;
/// Maximum number of key ranges in the map.
const ROWS_MAX: usize = 256;
/// Maximum number of ranges kept per period. This bounds the stored counts to 4 MiB of memory.
const RANGES_MAX: usize = 128;

/// Collects the key load of all nodes, and builds the heat map from it.
#[derive(Debug, Default)]
pub(crate) struct BusyKeys {
    /// Number of the latest period, counted from the start of the caller's clock.
    last: u64,
    /// The counts of each period, oldest first.
    periods: VecDeque<KeyCounts>,
    /// Two period numbers for each node. The first identifies the last period that the node sent,
    /// in that node's numbering. The second identifies the period of this map to which those counts
    /// were added.
    nodes: BTreeMap<u64, (u64, u64)>,
    /// Whether the maps need to be rebuilt.
    is_stale: bool,
    pub(crate) map: KeyMap,
    pub(crate) prefixes: PrefixMap,
}

/// Read and write counts by key range and time.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyMap {
    /// The first key of each range, ascending.
    pub(crate) starts: Vec<Bytes>,
    /// The space of each first key, if it is known.
    pub(crate) spaces: Vec<Option<Space>>,
    /// Counts indexed by kind (reads, then writes), key range and period, oldest period first.
    pub(crate) cells: [Vec<Vec<u64>>; 2],
}

impl BusyKeys {
    /// Adds a node's counts for a period that has just ended. `now` must not decrease.
    pub(crate) fn add(&mut self, now: Duration, store_id: u64, load: &KeyLoad) {
        let number = (now.as_millis() / PERIOD.as_millis()) as u64;
        if self.periods.is_empty() {
            self.last = number;
            self.periods.push_back(KeyCounts::new());
        }
        for _ in 0..number.saturating_sub(self.last).min(PERIODS_MAX as u64) {
            self.periods.push_back(KeyCounts::new());
        }
        self.last = self.last.max(number);
        while self.periods.len() > PERIODS_MAX {
            self.periods.pop_front();
        }
        // Each node numbers its own periods. A node's consecutive periods must map to consecutive
        // local periods, even if their counts arrive within the same local period.
        let known = self.nodes.get(&store_id);
        let next = known
            .and_then(|(period, at)| Some(at.saturating_add(load.period.checked_sub(*period)?)));
        let at = next.map_or(self.last, |next| {
            next.clamp(self.last.saturating_sub(1), self.last)
        });
        self.nodes.insert(store_id, (load.period, at));
        self.is_stale = true;
        let back = 1 + (self.last - at) as usize;
        let place = self.periods.len().saturating_sub(back);
        if let Some(counts) = self.periods.get_mut(place) {
            for range in load.ranges.iter().take(RANGES_MAX) {
                let first = truncate_key(&range.first_key);
                let space = range
                    .space
                    .and_then(|number| Space::ALL.get(number as usize).copied());
                let new = || RangeCounts::new(first.clone(), space);
                let known = counts.entry(first.clone()).or_insert_with(new);
                known.merge(RangeCounts {
                    last: truncate_key(&range.last_key),
                    space,
                    counts: [range.reads, range.writes],
                });
            }
            *counts = thin(std::mem::take(counts), RANGES_MAX);
        }
    }

    /// Rebuilds the map if counts were added.
    pub(crate) fn refresh(&mut self) {
        if std::mem::take(&mut self.is_stale) {
            self.map = self.draw();
            self.prefixes = by_prefix(&self.periods);
        }
    }

    fn draw(&self) -> KeyMap {
        let ranges = self.periods.iter().flatten();
        let keys = BTreeMap::from_iter(ranges.map(|(first, range)| (first, range.space)));
        let (count, rows) = (keys.len(), keys.len().min(ROWS_MAX));
        let mut starts = Vec::with_capacity(rows);
        let mut spaces = Vec::with_capacity(rows);
        for (place, (key, space)) in keys.into_iter().enumerate() {
            if starts.len() * count <= place * rows {
                starts.push(key.clone());
                spaces.push(space);
            }
        }
        let mut cells = [(); 2].map(|()| vec![vec![0; self.periods.len()]; starts.len()]);
        let row_of = |key: &Bytes| starts.partition_point(|start| start <= key).max(1) - 1;
        for (period, counts) in self.periods.iter().enumerate() {
            for (first, range) in counts {
                // If a range covers several rows, divide its counts equally among those rows.
                let covered = row_of(first)..=row_of(&range.last).max(row_of(first));
                let rows = covered.clone().count() as u64;
                for (cells, count) in cells.iter_mut().zip(range.counts) {
                    for row in covered.clone() {
                        cells[row][period] += count / rows;
                    }
                }
            }
        }
        KeyMap {
            starts,
            spaces,
            cells,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::stratapb::KeyRangeLoad;

    fn load(ranges: impl Iterator<Item = (String, String, u64, u64)>) -> KeyLoad {
        let range = |(first, last, reads, writes): (String, String, u64, u64)| KeyRangeLoad {
            first_key: first.into(),
            last_key: last.into(),
            space: None,
            reads,
            writes,
        };
        KeyLoad {
            period: 1,
            ranges: ranges.map(range).collect(),
        }
    }

    fn one(period: u64, first: &str, last: &str, reads: u64) -> KeyLoad {
        let ranges = [(first.to_owned(), last.to_owned(), reads, 1)];
        KeyLoad {
            period,
            ..load(ranges.into_iter())
        }
    }

    #[test]
    fn heat_map_sums_recent_counts_across_nodes() {
        let mut keys = BusyKeys::default();
        let mut add = |at, store_id, load: KeyLoad| {
            keys.add(PERIOD * at, store_id, &load);
            keys.refresh();
            (keys.map.starts.clone(), keys.map.cells.clone())
        };
        add(10, 1, one(1, "a", "a", 5));
        add(10, 2, one(7, "b", "b", 7));
        add(10, 3, one(9, "a", "a", 2));
        let (starts, cells) = add(13, 1, one(4, "b", "b", 9));
        assert_eq!(starts, ["a", "b"]);
        assert_eq!(cells[0], [[7, 0, 0, 0], [7, 0, 0, 9]]);
        assert_eq!(cells[1][0], [2, 0, 0, 0]);
        // The count of a range that spans both rows is divided between them.
        let (_, cells) = add(14, 1, one(5, "a", "bb", 10));
        assert_eq!(cells[0], [[7, 0, 0, 0, 5], [7, 0, 0, 9, 5]]);
        let (starts, _) = add(10_000, 1, load(std::iter::empty()));
        assert_eq!(starts.len(), 0);
        assert_eq!(keys.periods.len(), PERIODS_MAX);
    }

    #[test]
    fn consecutive_periods_stay_separate_despite_arrival_jitter() {
        let mut keys = BusyKeys::default();
        let seconds = Duration::from_secs;
        keys.add(seconds(29), 1, &one(1, "a", "a", 5));
        // The first summary arrives one second into a local period, and the second summary arrives
        // just before the same period ends.
        keys.add(seconds(61), 1, &one(2, "a", "a", 6));
        keys.add(seconds(89), 1, &one(3, "a", "a", 7));
        keys.add(seconds(121), 1, &one(4, "a", "a", 8));
        keys.refresh();
        assert_eq!(
            keys.map.cells[0][0]
                .iter()
                .filter(|count| **count > 0)
                .count(),
            4
        );
    }

    #[test]
    fn map_size_is_bounded_for_any_input() {
        let mut keys = BusyKeys::default();
        for period in 0..200 {
            let name = |place: u32| format!("{:05}", place * 131 + period);
            let ranges = (0..500).map(|place| (name(place), name(place), 1, 0));
            keys.add(PERIOD * period, 1, &load(ranges));
            // An implausibly large count, which dwarfs all others in its period.
            let most = if period == 150 { u64::MAX } else { 0 };
            let strange = [
                ("hot".to_owned(), "hot".to_owned(), 500, 0),
                ("z".to_owned(), "a".to_owned(), most, most),
                ("k".repeat(5000), String::new(), 0, 0),
            ];
            keys.add(PERIOD * period, 2, &load(strange.into_iter()));
        }
        keys.refresh();
        let of_periods = || keys.periods.iter().flatten();
        assert!(of_periods().count() <= PERIODS_MAX * (RANGES_MAX + 1));
        assert!(of_periods().all(|(first, range)| first.len() + range.last.len() < 200));
        let KeyMap { starts, cells, .. } = &keys.map;
        assert_eq!(starts.len(), ROWS_MAX);
        assert!(starts.is_sorted());
        assert!(cells[0].iter().all(|row| row.len() == PERIODS_MAX));
    }

    #[test]
    fn key_is_named_by_the_space_of_its_sample() {
        let key = Bytes::from(strata_keys::memcomparable::encode(b"x\0\0\0"));
        for (space, expected) in [
            (Space::TxnV1, "x"),
            (Space::TxnV2, "(keyspace DEFAULT, txn)"),
        ] {
            let mut load = one(1, "", "", 5);
            load.ranges[0].first_key = key.clone();
            load.ranges[0].last_key = key.clone();
            load.ranges[0].space = Some(space as i32);
            let mut keys = BusyKeys::default();
            keys.add(PERIOD, 1, &load);
            keys.refresh();
            assert_eq!(keys.map.spaces, [Some(space)]);
            let prefix = keys.prefixes.keys().next().unwrap();
            assert_eq!(
                strata_diagnosis::key_names::KeyNames::new(None).key(prefix),
                expected
            );
        }
    }
}
