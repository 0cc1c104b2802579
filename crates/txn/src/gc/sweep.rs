//! Resolves abandoned locks soon after they expire, so that they do not slow reads down until a GC round.
//!
//! A leader searches a region once per term, and afterwards only while the region may hold locks.
//! It settles the transactions that it finds in two consecutive searches, as a reader would: by
//! comparing the primary lock's TTL with a fresh timestamp. So a short transaction is never
//! checked, and a long one has had time for its first heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_raftstore::{ReadClass, TRANSACTION_LEVEL};

use super::STEP_TIME;
use crate::command::resolve_lock::{Found, find};
use crate::error::Result;
use crate::mvcc::Api;
use crate::service::{Snapshot, Target, TxnService, groups};
use crate::timestamp::Timestamp;

/// Maximum number of transactions remembered per region. Any others are settled when first seen.
const TRANSACTIONS_MAX: usize = 4096;

/// The regions in which this store has written a lock since the last search.
#[derive(Clone, Default)]
pub(crate) struct LockedRegions(Arc<Mutex<BTreeSet<u64>>>);

impl LockedRegions {
    /// Marks a region for the next search. Call this after the lock is applied, so that the search
    /// sees it.
    pub(crate) fn note(&self, region_id: u64) {
        self.0.lock().insert(region_id);
    }
}

/// The result of a region's last search.
#[derive(Default)]
struct Searched {
    /// The term of the search, if it left no locks.
    clean_in: Option<u64>,
    /// The start timestamps of the locks that the search left.
    left: BTreeSet<u64>,
}

impl TxnService {
    pub(super) async fn sweep_locks(&self) {
        let mut regions: BTreeMap<u64, Searched> = BTreeMap::new();
        loop {
            let next = self.host.now() + self.options.gc.sweep_interval();
            self.host.sleep_until(next).await;
            if self.host.cluster_level() < TRANSACTION_LEVEL {
                continue;
            }
            let locked = std::mem::take(&mut *self.locked_regions.0.lock());
            let (mut earlier, mut failed) = (std::mem::take(&mut regions), BTreeSet::new());
            for (region, term) in self.host.led_regions() {
                let mut searched = earlier.remove(&region.id).unwrap_or_default();
                if searched.clean_in != Some(term) || locked.contains(&region.id) {
                    let seen = std::mem::take(&mut searched.left);
                    let result = self
                        .sweep_region(region.id, &seen, &mut searched.left, &mut failed)
                        .await;
                    // After a failure, the next search starts again.
                    searched.clean_in =
                        (result.is_ok() && searched.left.is_empty()).then_some(term);
                }
                regions.insert(region.id, searched);
            }
        }
    }

    /// Settles the transactions in `seen`, and adds those that keep locks to `left`. A failure takes seconds, so
    /// the transactions in `failed` are not tried again for other regions.
    async fn sweep_region(
        &self,
        region_id: u64,
        seen: &BTreeSet<u64>,
        left: &mut BTreeSet<u64>,
        failed: &mut BTreeSet<u64>,
    ) -> Result<()> {
        let mut current_ts = Timestamp::ZERO;
        for api in Api::ALL {
            let target = || Target::local(region_id, api, self.host.now() + STEP_TIME);
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let mut found = self.find_locks(&target(), start).await?;
                for group in groups(&mut found.locks) {
                    let (start_ts, has_space) =
                        (group[0].lock_version, left.len() < TRANSACTIONS_MAX);
                    // One status check is enough for a large transaction that is still alive.
                    if left.contains(&start_ts) || (has_space && !seen.contains(&start_ts)) {
                        left.insert(start_ts);
                        continue;
                    }
                    if current_ts == Timestamp::ZERO {
                        current_ts = self.current_ts(target().deadline()).await?;
                    }
                    let is_tried = failed.len() < TRANSACTIONS_MAX && !failed.contains(&start_ts);
                    if is_tried {
                        match self.settle(group, current_ts, &target).await {
                            Ok(Some(_)) => {
                                self.metrics.gc_resolved_locks.add(group.len() as u64);
                                continue;
                            }
                            Ok(None) => {}
                            Err(_) => {
                                failed.insert(start_ts);
                            }
                        }
                    }
                    if has_space {
                        left.insert(start_ts);
                    }
                }
                next = found.next;
            }
        }
        Ok(())
    }

    /// Finds the next locks without calling region 1, so a region without locks causes no load
    /// there.
    async fn find_locks(&self, target: &Target, start: Bytes) -> Result<Found> {
        let snapshot = Snapshot {
            store: self.store_snapshot(target).await?,
            api: target.api,
            safe: self.safe_points(),
        };
        // Skip corrupt locks, which GC rounds report.
        self.compute(
            &snapshot,
            ReadClass::Scan,
            target.deadline(),
            move |reader| find(reader, &start, |lock| Ok(lock.ok())),
        )
        .await
    }
}
