//! Groups the counts of the heat map by prefix, which identifies applications even if the cluster
//! has no users or keyspaces.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use strata_diagnosis::key_names::UserKey;
use strata_keys::{Space, memcomparable};

use strata_server::load::KeyCounts;

/// Maximum number of prefixes that have their own row.
const PREFIXES_MAX: usize = 12;
/// Maximum number of names in a row's prefix.
const DEPTH_MAX: usize = 3;

/// The reads and the writes of each period, by prefix. The empty prefix has all other keys.
pub(crate) type PrefixMap = BTreeMap<UserKey, [Vec<u64>; 2]>;

/// Uses the longest prefixes that all fit, or else the busiest of the shortest ones.
pub(super) fn by_prefix(periods: &VecDeque<KeyCounts>) -> PrefixMap {
    let mut ranges = Vec::new();
    for (period, counts) in periods.iter().enumerate() {
        for (first, range) in counts {
            let last = UserKey::decode(&range.last, range.space);
            let common = match range.counts[1] == 0 && is_scan_start(first, range.space) {
                true => UserKey::default(),
                false => UserKey::decode(first, range.space).common_prefix(&last),
            };
            ranges.push((common, period, range.counts));
        }
    }
    let mut totals = BTreeMap::<UserKey, u64>::new();
    for depth in (1..=DEPTH_MAX).rev() {
        totals.clear();
        for (prefix, _, [reads, writes]) in &mut ranges {
            *prefix = prefix.prefix(depth);
            *totals.entry(prefix.clone()).or_default() += *reads + *writes;
        }
        if totals.len() <= PREFIXES_MAX {
            break;
        }
    }
    let mut busiest = Vec::from_iter(totals);
    busiest.sort_by_key(|(_, total)| Reverse(*total));
    busiest.truncate(PREFIXES_MAX);
    let mut map = PrefixMap::new();
    for (prefix, period, counts) in ranges {
        let has_row = busiest.iter().any(|(busy, _)| *busy == prefix);
        let row = map.entry(if has_row { prefix } else { UserKey::default() });
        let row = row.or_insert_with(|| [(); 2].map(|()| vec![0; periods.len()]));
        for (cells, count) in row.iter_mut().zip(counts) {
            cells[period] += count;
        }
    }
    map
}

/// A scan is sampled at its first key in each region. A scan of all keys of API v1 therefore seems to
/// read the lowest key and the regions' initial boundaries, which must not appear as applications.
fn is_scan_start(key: &[u8], space: Option<Space>) -> bool {
    let plain = memcomparable::decode_exact(key);
    !space.is_some_and(Space::is_api_v2)
        && matches!(
            plain.as_deref().unwrap_or(key),
            [0] | [b'r' | b'x', 0, _, _] | [0xff, 0xff, 0xff, 0xff]
        )
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use strata_server::load::{RangeCounts, thin};

    /// Returns the map of one read of each key.
    fn map_of(keys: impl Iterator<Item = String>) -> PrefixMap {
        let range = |last: Bytes| {
            (
                last.clone(),
                RangeCounts {
                    last,
                    space: None,
                    counts: [1, 0],
                },
            )
        };
        let counts = keys.map(Bytes::from).map(range).collect();
        by_prefix(&VecDeque::from([thin(counts, 64)]))
    }

    fn reads(map: &PrefixMap, prefix: &str) -> u64 {
        map[&UserKey::decode(prefix.as_bytes(), None)][0][0]
    }

    #[test]
    fn quiet_prefix_keeps_its_own_count_beside_a_busy_one() {
        let busy = (0..5000).map(|number| format!("photos/raw/{number}"));
        let map = map_of(busy.chain(["shop/1".to_owned()]));
        assert_eq!(map.len(), 2);
        assert_eq!(
            (reads(&map, "photos/raw/"), reads(&map, "shop/")),
            (5000, 1)
        );
    }

    #[test]
    fn scan_of_all_keys_gets_no_rows_but_binary_keys_do() {
        let map = map_of(
            ["\0", "r\0\0\0", "x\0\0\x01", "\0\x01id"]
                .map(String::from)
                .into_iter(),
        );
        assert_eq!((map.len(), reads(&map, ""), reads(&map, "\0")), (2, 3, 1));
    }

    #[test]
    fn quietest_of_many_prefixes_share_a_row() {
        let quiet = (0..20).map(|number| format!("app{number}/key"));
        let map = map_of(quiet.chain((0..30).map(|number| format!("web/{number}/key"))));
        assert_eq!(map.len(), PREFIXES_MAX + 1);
        assert_eq!((reads(&map, "web/"), reads(&map, "")), (30, 9));
    }
}
