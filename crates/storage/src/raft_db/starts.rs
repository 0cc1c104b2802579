//! Remembers where each region's log starts.
//!
//! Log GC deletes from index 0, several times a second if a region is busy. A search from there for
//! the first entry would read every deleted entry that is still in a memtable or table.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::batch::{Change, WriteBatch};
use crate::keys::parse_raft_log;

/// Maximum number of remembered regions. Forgetting one only costs a search from index 0.
const REGIONS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct LogStarts(Mutex<BTreeMap<u64, u64>>);

/// Returns the region and the bounds of a range that lies within one log.
pub(super) fn log_range(start: &[u8], end: &[u8]) -> Option<(u64, u64, u64)> {
    let ((region_id, from), (other, to)) = (parse_raft_log(start)?, parse_raft_log(end)?);
    (region_id == other).then_some((region_id, from, to))
}

impl LogStarts {
    /// Returns an index below which the region has no entry.
    pub(super) fn get(&self, region_id: u64) -> u64 {
        self.0.lock().get(&region_id).copied().unwrap_or(0)
    }

    /// Must be called for every written batch, in the order of the writes.
    pub(super) fn record(&self, batch: &WriteBatch) {
        let mut starts = self.0.lock();
        for change in batch.changes() {
            match change {
                Change::Put { key, .. } => {
                    if let Some((region_id, index)) = parse_raft_log(key)
                        && let Some(start) = starts.get_mut(&region_id)
                    {
                        *start = index.min(*start);
                    }
                }
                Change::DeleteRange { start, end, .. } => {
                    if let Some((region_id, 0, to)) = log_range(start, end) {
                        let start = starts.entry(region_id).or_default();
                        *start = to.max(*start);
                    }
                }
                Change::Delete { .. } => {}
            }
        }
        if starts.len() > REGIONS_MAX {
            starts.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Cf;
    use crate::keys::raft_log;

    #[test]
    fn starts_are_forgotten_only_above_the_region_limit() {
        let starts = LogStarts::default();
        let truncate = |region_id: u64| {
            let mut batch = WriteBatch::new();
            batch.delete_range(Cf::RaftLog, raft_log(region_id, 0), raft_log(region_id, 7));
            starts.record(&batch);
        };
        let limit = REGIONS_MAX as u64;
        (1..=limit).for_each(truncate);
        assert!((1..=limit).all(|region_id| starts.get(region_id) == 7));
        truncate(limit + 1);
        assert!((1..=limit).all(|region_id| starts.get(region_id) == 0));
        truncate(1);
        assert_eq!(starts.get(1), 7);
    }
}
