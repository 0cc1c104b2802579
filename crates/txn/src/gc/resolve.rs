//! Resolves the locks in a region that have a start timestamp at or before the transaction safe
//! point. This works like a client's lock resolution, but ignores the locks' TTLs.
//!
//! Once a range has been resolved, no such lock can appear in it again. Every later leader learns
//! the safe point before it serves requests, and rejects new locks up to that point.

use bytes::Bytes;
use strata_keys::ends_before;
use strata_planted_faults::planted;
use strata_raftstore::ReadClass;

use crate::command::resolve_lock::find;
use crate::error::{Result, locked};
use crate::mvcc::Api;
use crate::service::{TxnService, groups};
use crate::timestamp::Timestamp;

impl TxnService {
    /// Resolves a region's locks up to `safe_point`. The store must already be refusing new locks
    /// up to that point. Returns the start and end of a range that is now free of such locks.
    pub(super) async fn resolve_region(
        &self,
        region_id: u64,
        safe_point: Timestamp,
    ) -> Result<(Bytes, Bytes)> {
        let target = |api| self.step_target(region_id, api);
        // Latch the whole region as a barrier. Commands that were checked against an earlier safe
        // point may still be writing locks. They hold their latches until those locks are applied,
        // so the barrier waits for them.
        let region = match planted!(RoundWithoutBarrier) {
            true => self.snapshot(&target(Api::V1)).await?.store.region,
            false => {
                self.latch_region(&target(Api::V1))
                    .await?
                    .snapshot
                    .store
                    .region
            }
        };
        let mut range = (region.start_key.clone(), region.end_key.clone());
        for api in Api::ALL {
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let snapshot = self.snapshot(&target(api)).await?;
                // A split or merge may change the region's range between steps. Report only the
                // intersection of its ranges across all steps, because only those keys have been
                // fully searched.
                let now = &snapshot.store.region;
                if range.0 < now.start_key || planted!(WidenedRangeResolved) {
                    range.0 = now.start_key.clone();
                }
                if ends_before(&now.end_key, &range.1) {
                    range.1 = now.end_key.clone();
                }
                let step = target(api);
                let found = self.compute(&snapshot, ReadClass::Scan, &step, move |reader| {
                    find(reader, &start, |lock| {
                        Ok(Some(lock?).filter(|lock| lock.start_ts <= safe_point))
                    })
                });
                let mut found = found.await?;
                drop(snapshot);
                for group in groups(&mut found.locks) {
                    let resolved = self.settle(group, Timestamp::MAX, &|| target(api)).await?;
                    resolved.ok_or_else(|| locked(group[0].clone()))?;
                    self.metrics.gc_resolved_locks.add(group.len() as u64);
                }
                next = found.next;
            }
        }
        Ok(range)
    }
}
