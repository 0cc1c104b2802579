//! The empty ranges of one column family. Each range records the epoch at which it became known to
//! be empty.
//!
//! A reader may skip only ranges that were already empty when it took its snapshot. A growing range
//! is therefore stored as a chain of adjacent segments, each with its own epoch. If it were a
//! single segment, each extension would advance the epoch of the whole range, and scans in flight
//! could no longer skip any of it. Segments of similar age are merged to keep the chain short.
//!
//! Invariant: segments do not overlap. It is always safe to drop a segment.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::engine::Direction;
use crate::engine_range::EngineRange;

/// Memory limit of one map. When it is exceeded, the least recently used half of the segments is
/// dropped.
const BYTES_MAX: usize = 4 << 20;
/// Approximate memory usage of a segment, excluding its keys.
const SEGMENT_BYTES: usize = 160;
/// Adjacent segments are merged if their ages differ by at most this factor.
const MERGE_AGE_RATIO: u64 = 4;
/// Two adjacent segments that are both at least this many epochs old are merged, regardless of
/// `MERGE_AGE_RATIO`.
const MERGE_AGE: u64 = 4096;
/// Maximum number of segments in a chain. A longer chain is merged into one segment, regardless of
/// the segments' ages.
const CHAIN_MAX: usize = 128;

/// Writing a key into an empty segment splits the segment in two. This enum says which parts are
/// kept. The `Near` part comes before the key in scan order, and the `Far` part comes after it.
///
/// The first write into a segment keeps both parts. A later write into a `Near` part keeps only the
/// part before the new key. A later write into a `Far` part keeps only the part after the new key.
/// Without this rule, refilling a deleted range would leave a useless segment between every two
/// keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keeps {
    Both,
    Near,
    /// Keep only the part after the written key. In a queue workload, a `Far` segment starts at the
    /// queue's tail. The segment may also cover the tombstones of the next queue in key order, for
    /// example the next priority level. A `Far` segment is not merged with the preceding segment.
    Far,
}

#[derive(Debug)]
struct Segment {
    range: EngineRange,
    /// The whole range has been empty since this epoch.
    since: u64,
    /// The earliest epoch among the segments that were merged into this one.
    oldest: u64,
    /// The direction in which scans traverse the range.
    direction: Direction,
    keeps: Keeps,
    /// Value of [`RangeMap::uses`] when the segment was last used.
    used: u64,
}

impl Segment {
    fn bytes(&self) -> usize {
        SEGMENT_BYTES + 2 * self.range.start.len() + self.range.end.len()
    }
}

#[derive(Debug, Default)]
pub(super) struct RangeMap {
    by_start: BTreeMap<Vec<u8>, Segment>,
    bytes: usize,
    uses: u64,
}

impl RangeMap {
    /// Returns the next part of `rest` that a scan at `epoch` must read. Ranges that are known to
    /// be empty are skipped. Advances `rest` to the end of the returned part.
    pub fn next_part(
        &mut self,
        rest: &mut EngineRange,
        direction: Direction,
        epoch: u64,
    ) -> Option<EngineRange> {
        if rest.is_empty() {
            return None;
        }
        let mut part = rest.clone();
        let first = self.containing(&rest.start).map(<[u8]>::to_vec);
        let from = first.as_deref().unwrap_or(&rest.start);
        let bounds = (Included(from), Excluded(&rest.end[..]));
        let overlapping = self.by_start.range_mut::<[u8], _>(bounds);
        let usable = overlapping.filter(|(_, segment)| segment.since <= epoch);
        match direction {
            Direction::Forward => {
                for (_, segment) in usable {
                    if segment.range.start > part.start {
                        part.end.clone_from(&segment.range.start);
                        break;
                    }
                    self.uses += 1;
                    segment.used = self.uses;
                    part.start.clone_from(&segment.range.end);
                }
                rest.start.clone_from(&part.end);
            }
            Direction::Backward => {
                for (_, segment) in usable.rev() {
                    if segment.range.end < part.end {
                        part.start.clone_from(&segment.range.end);
                        break;
                    }
                    self.uses += 1;
                    segment.used = self.uses;
                    part.end.clone_from(&segment.range.start);
                }
                rest.end.clone_from(&part.start);
            }
        }
        (!part.is_empty()).then_some(part)
    }

    /// Records that `range` is empty from `epoch` on. `epoch` must be the newest epoch.
    pub fn insert(&mut self, range: &EngineRange, direction: Direction, epoch: u64) {
        if range.is_empty() {
            return;
        }
        let mut rest = range.clone();
        while let Some(range) = self.next_part(&mut rest, Direction::Forward, epoch) {
            self.uses += 1;
            self.add(Segment {
                range,
                since: epoch,
                oldest: epoch,
                direction,
                keeps: Keeps::Both,
                used: self.uses,
            });
        }
        self.merge(range, direction, epoch);
        self.evict();
    }

    /// Removes `key` from the empty ranges.
    pub fn remove_key(&mut self, key: &[u8]) {
        let Some(start) = self.containing(key).map(<[u8]>::to_vec) else {
            return;
        };
        let segment = self.take(&start);
        let (mut near, mut far) = (segment.range.clone(), segment.range.clone());
        near.stop_at(key, segment.direction);
        far.resume_after(key, segment.direction);
        for (range, keeps) in [(near, Keeps::Near), (far, Keeps::Far)] {
            if !range.is_empty() && [Keeps::Both, keeps].contains(&segment.keeps) {
                self.add(Segment {
                    range,
                    keeps,
                    ..segment
                });
            }
        }
        self.evict();
    }

    /// Returns the start of the segment that contains `key`.
    fn containing(&self, key: &[u8]) -> Option<&[u8]> {
        let mut before = self.by_start.range::<[u8], _>((Unbounded, Included(key)));
        let (start, segment) = before.next_back()?;
        segment.range.contains(key).then_some(start)
    }

    /// Finds the chain of adjacent segments that covers `range`, and merges neighbours of similar
    /// age.
    fn merge(&mut self, range: &EngineRange, direction: Direction, epoch: u64) {
        let start = self.containing(&range.start).expect("just inserted");
        let chain = self
            .by_start
            .range::<[u8], _>((Included(start), Excluded(&range.end[..])));
        let is_too_long = chain.count() > CHAIN_MAX;
        let mut start = start.to_vec();
        loop {
            let left = &self.by_start[&start];
            if left.range.end >= range.end {
                return;
            }
            let next = left.range.end.clone();
            let right = &self.by_start[&next];
            let (since, oldest) = (left.since.max(right.since), left.oldest.min(right.oldest));
            let ages_differ =
                epoch - since < MERGE_AGE && epoch - oldest > (epoch - since) * MERGE_AGE_RATIO;
            let (near, far) = match direction {
                Direction::Forward => (left.keeps, right.keeps),
                Direction::Backward => (right.keeps, left.keeps),
            };
            if !is_too_long && (ages_differ || far == Keeps::Far) {
                start = next;
                continue;
            }
            let (mut merged, right) = (self.take(&start), self.take(&next));
            merged.direction = direction;
            merged.keeps = if near == Keeps::Far {
                near
            } else {
                Keeps::Both
            };
            (merged.range.end, merged.since, merged.oldest) = (right.range.end, since, oldest);
            self.add(merged);
        }
    }

    fn evict(&mut self) {
        while self.bytes > BYTES_MAX {
            let mut uses: Vec<u64> = self.by_start.values().map(|s| s.used).collect();
            let (_, median, _) = uses.select_nth_unstable(self.by_start.len() / 2);
            self.by_start.retain(|_, segment| segment.used > *median);
            self.bytes = self.by_start.values().map(Segment::bytes).sum();
        }
    }

    fn add(&mut self, segment: Segment) {
        self.bytes += segment.bytes();
        let replaced = self.by_start.insert(segment.range.start.clone(), segment);
        assert!(replaced.is_none(), "a new segment overlaps {replaced:?}");
    }

    fn take(&mut self, start: &[u8]) -> Segment {
        let segment = self.by_start.remove(start).expect("the caller found it");
        self.bytes -= segment.bytes();
        segment
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: u64, end: u64) -> EngineRange {
        EngineRange::new(&start.to_be_bytes(), &end.to_be_bytes())
    }

    #[test]
    fn merged_segments_stay_usable_by_older_readers() {
        let mut map = RangeMap::default();
        for epoch in 1..=20_000 {
            map.insert(&range(0, epoch), Direction::Forward, epoch);
            assert!(map.by_start.len() <= 20, "{}", map.by_start.len());
        }
        for age in [0, 1, 10, 100, 1000] {
            let epoch = 20_000 - age;
            let part = map.next_part(&mut range(0, u64::MAX), Direction::Forward, epoch);
            let start = u64::from_be_bytes(part.unwrap().start.try_into().unwrap());
            let expected = epoch - MERGE_AGE_RATIO * age..=epoch;
            assert!(expected.contains(&start), "age {age}: {start}");
        }
    }

    #[test]
    fn eviction_keeps_recently_used_ranges() {
        let mut map = RangeMap::default();
        for n in 0..100_000 {
            map.insert(&range(2 * n, 2 * n + 1), Direction::Forward, n);
            assert_eq!(map.next_part(&mut range(0, 1), Direction::Forward, n), None);
            assert!(map.by_start.len() <= BYTES_MAX / SEGMENT_BYTES);
        }
    }
}
