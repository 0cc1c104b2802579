//! Keeps deleted keys from slowing down reads and further deletions.
//!
//! RocksDB keeps a tombstone for each deletion until a compaction drops it. Queues suffer from both kinds:
//! a scan from the prefix steps over the point tombstone of every consumed key, and overlapping range
//! tombstones take quadratic time and memory.
//!
//! [`delete`] turns small range deletions into point deletions. [`empty_ranges`] remembers where only
//! tombstones are, in a [`range_map`], and [`scan`] jumps over those ranges. None of this changes what a
//! read returns, so replicas need not agree on it.

mod delete;
mod empty_ranges;
mod range_map;
mod scan;

pub(super) use delete::deletes_data_range;
pub(super) use empty_ranges::{EmptyRanges, Epoch};

/// Consecutive tombstones and overwritten values that an iterator steps over before their range is worth
/// remembering. They cost about as much as a few seeks.
pub(super) const SKIPPED_MAX: u64 = 128;
