//! Sorted lists of disjoint key ranges. An empty end is unbounded.

use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::FeedRange;

use crate::Space;

/// Sorts ranges, and joins those that overlap or touch.
pub(crate) fn merged(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start_key.cmp(&other.start_key));
    ranges.dedup_by(|next, kept| {
        let touches = kept.end_key.is_empty() || next.start_key <= kept.end_key;
        if touches && !kept.end_key.is_empty() && is_before(&kept.end_key, &next.end_key) {
            kept.end_key = next.end_key.clone();
        }
        touches
    });
    ranges
}

/// Returns whether a result of [`merged`] contains a key.
pub(crate) fn contains(ranges: &[KeyRange], key: &[u8]) -> bool {
    let begun = ranges.partition_point(|range| range.start_key <= key);
    ranges[..begun]
        .last()
        .is_some_and(|range| is_before(key, &range.end_key))
}

pub(crate) fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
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
