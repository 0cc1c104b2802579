//! Keeps deleted keys from slowing down reads and further deletions.
//!
//! RocksDB keeps a tombstone for each deletion until a compaction drops it. Both kinds of tombstone
//! slow down queue workloads: a scan from the start of the queue steps over the point tombstone of
//! every consumed key, and overlapping range tombstones take quadratic time and memory.
//!
//! [`delete`] turns small range deletions into point deletions. [`empty_ranges`] tracks the ranges
//! that contain only tombstones, and stores them in a [`range_map`]. [`scan`] skips those ranges.
//! None of this changes the result of a read, so each replica can do it independently.

mod delete;
mod empty_ranges;
mod range_map;
mod scan;

pub(super) use delete::deletes_data_range;
pub(super) use empty_ranges::{EmptyRanges, RangesEpoch};

/// If a scan has to skip more than this many consecutive entries (tombstones or overwritten
/// values), the skipped range is recorded as empty. Skipping this many entries costs about as much
/// as a few seeks.
pub(super) const SKIPPED_MAX: u64 = 128;
