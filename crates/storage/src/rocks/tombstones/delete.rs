//! Deletes ranges of user data with as few range tombstones as possible.
//!
//! 1. The ranges that a batch deletes are merged, and are deleted before its other changes are
//!    applied. A put or delete is dropped if a later range deletion in the batch covers its key.
//!    The result is therefore the same however the changes are divided into batches.
//! 2. Each range is searched for its keys, which are then deleted individually. The search is
//!    limited in the keys and bytes that it reads, and in the tombstones that it skips. It may read
//!    from disk, so `write_at_once` declines a batch that deletes a range of user data.
//! 3. A range that exceeds a limit gets a range tombstone instead, starting at its first live key.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::SKIPPED_MAX;
use crate::batch::{Change, WriteBatch};
use crate::engine::{Cf, Direction};
use crate::engine_range::EngineRange;
use crate::rocks::blobs;
use crate::rocks::engine::Inner;
use crate::rocks::inline::InlineScan;

/// Maximum bytes of keys and values read when searching one range.
const RANGE_BYTES_MAX: usize = 256 << 10;
/// Maximum bytes of keys and values that are read in total when searching a batch's deleted ranges.
const BATCH_BYTES_MAX: usize = 32 << 20;
/// Each key and each seek counts as at least this many bytes toward `RANGE_BYTES_MAX` and
/// `BATCH_BYTES_MAX`. One range is therefore turned into at most 1,024 point deletions.
const STEP_BYTES: usize = 256;
/// A blob is not read, but counts as this much, so that a region of them gets a range tombstone.
const BLOB_BYTES: usize = 4 << 10;

/// Returns whether the batch needs [`Inner::plan_deletions`].
pub(crate) fn deletes_data_range(batch: &WriteBatch) -> bool {
    let mut changes = batch.changes().iter();
    changes.any(|change| matches!(change, Change::DeleteRange { cf, .. } if cf.holds_user_data()))
}

/// Describes how to execute a batch that contains range deletions.
#[derive(Default)]
pub(crate) struct Plan {
    /// A batch with the same effect as the original.
    pub batch: WriteBatch,
    /// The deleted ranges to record as empty, because scans would have many tombstones to skip
    /// there.
    pub emptied: Vec<(Cf, EngineRange)>,
    read_bytes: usize,
}

/// A set of disjoint ranges, as a map from column family and start key to end key.
#[derive(Default)]
struct Union<'a>(BTreeMap<(Cf, &'a [u8]), &'a [u8]>);

impl<'a> Union<'a> {
    /// Returns the last range that starts at or before `key`.
    fn before(&self, cf: Cf, key: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let ((_, start), end) = self.0.range((cf, &b""[..])..=(cf, key)).next_back()?;
        Some((start, end))
    }

    fn add(&mut self, cf: Cf, mut start: &'a [u8], mut end: &'a [u8]) {
        while let Some((from, to)) = self.before(cf, end).filter(|(_, to)| *to >= start) {
            self.0.remove(&(cf, from));
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert((cf, start), end);
    }

    fn contains(&self, cf: Cf, key: &'a [u8]) -> bool {
        self.before(cf, key).is_some_and(|(_, end)| key < end)
    }
}

impl Inner {
    pub(in crate::rocks) fn plan_deletions(&self, batch: &WriteBatch) -> Plan {
        let (mut deleted, mut kept) = (Union::default(), Vec::new());
        for change in batch.changes().iter().rev() {
            match change {
                Change::DeleteRange { cf, start, end } if cf.holds_user_data() => {
                    deleted.add(*cf, start, end);
                }
                Change::Put { cf, key, .. } | Change::Delete { cf, key }
                    if deleted.contains(*cf, key) => {}
                _ => kept.push(change),
            }
        }
        let mut plan = Plan::default();
        for ((cf, start), end) in deleted.0 {
            self.plan_range(&mut plan, cf, EngineRange::new(start, end));
        }
        for change in kept.into_iter().rev() {
            plan.batch.push(change.clone());
        }
        plan
    }

    fn plan_range(&self, plan: &mut Plan, cf: Cf, range: EngineRange) {
        let (empty, forward) = (&self.empty_ranges, Direction::Forward);
        let limit = BATCH_BYTES_MAX.min(plan.read_bytes + RANGE_BYTES_MAX);
        let (mut rest, mut keys) = (range.clone(), Vec::new());
        let mut extends_empty_range = false;
        while let Some(part) = empty.next_part(cf, &mut rest, forward, empty.epoch()) {
            extends_empty_range |= part != range;
            plan.read_bytes += STEP_BYTES;
            let search = InlineScan::search(forward, SKIPPED_MAX);
            let searched = self.scan_inline(cf, part.bounds(), search, &mut |key, value| {
                keys.push(key.to_vec());
                let is_blob = value.is_empty() && blobs::FAMILIES.contains(&cf);
                let value_bytes = if is_blob { BLOB_BYTES } else { value.len() };
                plan.read_bytes += STEP_BYTES.max(key.len() + value_bytes);
                match plan.read_bytes > limit {
                    true => ControlFlow::Break(()),
                    false => ControlFlow::Continue(()),
                }
            });
            // If the search failed or exceeded its budget, fall back to a range tombstone. A range
            // tombstone works even if the data cannot be read.
            if searched.is_err() || plan.read_bytes > limit {
                let start = keys.into_iter().next().unwrap_or(part.start);
                plan.batch.delete_range(cf, start, range.end.clone());
                plan.emptied.push((cf, range));
                return;
            }
        }
        if extends_empty_range || keys.len() as u64 > SKIPPED_MAX {
            plan.emptied.push((cf, range));
        }
        for key in keys {
            plan.batch.delete(cf, key);
        }
    }
}
