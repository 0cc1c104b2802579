//! Keeps deleted keys from slowing down reads and further deletions.
//!
//! RocksDB keeps a tombstone for each deletion until a compaction drops it. Both kinds of tombstone
//! slow down queue workloads: a scan from the start of the queue steps over the point tombstone of
//! every consumed key, and overlapping range tombstones take quadratic time and memory.
//!
//! [`delete`] turns small range deletions into point deletions. [`empty_ranges`] records the ranges
//! that contain only tombstones in a [`range_map`], and [`scan`] skips them. None of this changes
//! the result of a read, so replicas need not agree on it.

mod delete;
mod empty_ranges;
mod range_map;
mod scan;

pub(super) use delete::deletes_data_range;
pub(super) use empty_ranges::{EmptyRanges, Epoch};

/// A range is remembered as empty once a scan must skip more than this many consecutive tombstones
/// and overwritten values in it. Skipping this many entries costs about as much as a few seeks.
pub(super) const SKIPPED_MAX: u64 = 128;
