//! Resolves a region's locks up to the transaction safe point, as a client would, but regardless of their TTL.
//!
//! The result is permanent. Every later leader learns the safe point before it serves, so the range never gets such
//! a lock again.

use std::sync::Arc;

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_raft::planted;
use strata_raftstore::ReadClass;

use super::STEP_TIME;
use crate::command::resolve_lock::find;
use crate::concurrency::Scope;
use crate::error::{Result, locked};
use crate::mvcc::Api;
use crate::service::{Target, TxnService, groups};
use crate::timestamp::Timestamp;

impl TxnService {
    /// Resolves a region's locks up to `safe_point`, at which the store already refuses new ones.
    /// Returns the region whose range is now free of them.
    pub(super) async fn resolve_region(
        &self,
        region_id: u64,
        safe_point: Timestamp,
    ) -> Result<Arc<Region>> {
        let target = |api| Target::local(region_id, api, self.host.now() + STEP_TIME);
        // Commands that checked an earlier safe point hold their latches until their locks are applied.
        let mut region = match planted!(RoundWithoutBarrier) {
            true => self.snapshot(&target(Api::V1)).await?.store.region,
            false => {
                self.latch(&target(Api::V1), Scope::Region, 0)
                    .await?
                    .snapshot
                    .store
                    .region
            }
        };
        for api in Api::ALL {
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let snapshot = self.snapshot(&target(api)).await?;
                // A region's range only shrinks, so every step has covered its final range.
                region = snapshot.store.region.clone();
                let found = self.compute(
                    &snapshot,
                    ReadClass::Scan,
                    target(api).deadline(),
                    move |reader| {
                        find(reader, &start, |lock| {
                            Ok(Some(lock?).filter(|lock| lock.start_ts <= safe_point))
                        })
                    },
                );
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
        Ok(region)
    }
}
