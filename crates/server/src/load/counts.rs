//! Read and write counts by key range.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_keys::Space;

use strata_diagnosis::key_names::{KEY_BYTES_MAX, UserKey};

/// Cap on a range's read or write count, so that sums cannot overflow even if another node sends
/// huge values.
const COUNT_MAX: u64 = 1 << 40;

/// Returns a truncated copy of `key`. It copies rather than slices, because a slice would keep the
/// whole message in memory.
pub fn truncate_key(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
}

/// Ranges, keyed by their first key. Each range starts at or after the last key of the previous
/// range.
pub type KeyCounts = BTreeMap<Bytes, RangeCounts>;

/// The read and write counts of one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeCounts {
    /// The last key.
    pub last: Bytes,
    /// The space of all its keys, if they are known to share one.
    pub space: Option<Space>,
    /// The number of reads, then the number of writes.
    pub counts: [u64; 2],
}

impl RangeCounts {
    /// Creates a range of one key, with zero counts.
    pub fn new(key: Bytes, space: Option<Space>) -> Self {
        RangeCounts {
            last: key,
            space,
            counts: [0; 2],
        }
    }

    /// Notes that the range also has keys of `space`.
    pub(super) fn include(&mut self, space: Option<Space>) {
        if self.space != space {
            self.space = None;
        }
    }

    /// Extends the range to the end of `other`, which does not start before it, and adds its counts.
    pub fn merge(&mut self, other: RangeCounts) {
        self.include(other.space);
        self.last = other.last.max(std::mem::take(&mut self.last));
        for (known, more) in self.counts.iter_mut().zip(other.counts) {
            *known = known.saturating_add(more).min(COUNT_MAX);
        }
    }

    fn total(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// Merges adjacent ranges until at most `ranges_max` remain. A range with a large share of the
/// traffic is not merged, nor are ranges with different prefixes, unless there are many prefixes.
pub fn thin(counts: KeyCounts, ranges_max: usize) -> KeyCounts {
    if counts.len() <= ranges_max {
        return counts;
    }
    let firsts = counts
        .iter()
        .map(|(key, range)| UserKey::decode(key, range.space));
    let prefixes = Vec::from_iter(firsts.map(|key| key.prefix(1)));
    let mut edges =
        Vec::from_iter((1..prefixes.len()).filter(|at| prefixes[at - 1] != prefixes[*at]));
    if edges.len() > ranges_max / 2 {
        edges.clear();
    }
    // Two adjacent ranges are merged if their combined count is at most `most`.
    let all: u64 = counts.values().map(RangeCounts::total).sum();
    let most = (2 * all).div_ceil((ranges_max - edges.len()) as u64);
    let mut thinned = KeyCounts::new();
    let mut gathered: Option<(Bytes, RangeCounts)> = None;
    for (at, (first, range)) in counts.into_iter().enumerate() {
        let is_edge = edges.binary_search(&at).is_ok();
        match &mut gathered {
            Some((_, known)) if !is_edge && known.total() + range.total() <= most => {
                known.merge(range);
            }
            _ => thinned.extend(gathered.replace((first, range))),
        }
    }
    thinned.extend(gathered);
    assert!(
        thinned.len() <= ranges_max,
        "{} ranges remain, above the limit of {ranges_max}",
        thinned.len()
    );
    thinned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_ranges_keeps_busy_keys_separate() {
        let range = |number: u64| {
            let key = Bytes::from(format!("{number:03}"));
            let counts = [if number == 333 { 5000 } else { 1 }, 1];
            (
                key.clone(),
                RangeCounts {
                    last: key,
                    space: None,
                    counts,
                },
            )
        };
        let thinned = thin((0..1000).map(range).collect(), 64);
        assert!(thinned.len() <= 64, "{}", thinned.len());
        let all: u64 = thinned.values().map(RangeCounts::total).sum();
        assert_eq!(all, 6999);
        assert_eq!(thinned.get(&b"333"[..]), Some(&range(333).1));
        let lasts = thinned.values().map(|range| &range.last);
        assert!(
            lasts
                .zip(thinned.keys().skip(1))
                .all(|(last, next)| last < next)
        );
        assert_eq!(thin(thinned.clone(), 100), thinned);
    }

    /// The sums must not overflow, even if other nodes repeatedly send arbitrarily large counts.
    #[test]
    fn bad_input_huge_counts_do_not_overflow() {
        let mut counts = KeyCounts::new();
        for number in 0..1_000_u32 {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let range = RangeCounts {
                last: key.clone(),
                space: None,
                counts: [COUNT_MAX; 2],
            };
            counts.insert(key, range);
            counts = thin(counts, 2);
            assert!(counts.values().all(|range| range.counts <= [COUNT_MAX; 2]));
        }
    }
}
