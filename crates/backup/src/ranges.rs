//! Sorted lists of disjoint key ranges. An empty end is unbounded.

use strata_keys::is_before;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::FeedRange;

use crate::Space;
use crate::space::SpaceExt;

/// Sorts ranges, and joins those that overlap or touch.
pub(crate) fn merged(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    let bounds = ranges
        .into_iter()
        .map(|range| (range.start_key, range.end_key));
    strata_keys::KeyRange::union(bounds)
        .map(|range| KeyRange {
            start_key: range.start,
            end_key: range.end,
        })
        .collect()
}

/// Returns whether a result of [`merged`] contains a key.
pub(crate) fn contains(ranges: &[KeyRange], key: &[u8]) -> bool {
    let begun = ranges.partition_point(|range| range.start_key <= key);
    ranges[..begun]
        .last()
        .is_some_and(|range| is_before(key, &range.end_key))
}

/// Converts a range to the format of region boundaries.
pub(crate) fn boundaries(range: &FeedRange) -> KeyRange {
    let space = Space::ALL[range.space() as usize];
    let [start_key, end_key] = [&range.start, &range.end].map(|key| {
        if key.is_empty() {
            key.clone()
        } else {
            space.compared(key)
        }
    });
    KeyRange { start_key, end_key }
}
