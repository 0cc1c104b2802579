//! Resolves abandoned locks soon after they expire, because they would otherwise slow reads down
//! until a GC round removes them.
//!
//! A leader searches a region for locks once after each election, and once after each change of the
//! region's range. It repeats the search only while the region may hold locks.
//!
//! If two consecutive searches find the same transaction, the leader resolves its locks as a reader
//! would: it compares the primary lock's TTL with a fresh timestamp. Because the leader waits for
//! the second search, it never checks a short transaction, and a long transaction has time to send
//! its first heartbeat.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use strata_proto::kvrpcpb::LockInfo;
use strata_proto::stratapb::OldLock;
use strata_raftstore::ReadClass;

use super::tenures::Tenures;
use crate::command::resolve_lock::{Found, find};
use crate::error::Result;
use crate::host::LedRegions;
use crate::mvcc::Api;
use crate::service::{Target, TxnService, groups};
use crate::timestamp::Timestamp;

/// Maximum number of transactions per region that the sweep remembers between two searches.
/// Normally a transaction's status is checked when a second search finds it. Above this limit, the
/// status is checked the first time.
const TRANSACTIONS_MAX: usize = 4096;
/// Concurrency limits of the sweep: the number of regions that it searches at once, and the number
/// of transactions that it resolves at once per region. If a transaction's records are unreachable,
/// the attempt to resolve it fails only after several seconds. Concurrency keeps such an attempt
/// from delaying other transactions.
const CONCURRENT_REGIONS: usize = 8;
const CONCURRENT_TRANSACTIONS: usize = 64;
/// A transaction's locks are reported as old after this many sweep intervals, normally a minute.
const OLD_SWEEPS: u32 = 4;
/// Maximum number of reported transactions, and of bytes in each one's key.
const OLD_LOCKS_MAX: usize = 4;
const OLD_KEY_BYTES_MAX: usize = 64;

/// The regions that this store leads, and those among them that may hold locks.
#[derive(Default)]
struct Swept {
    tenures: Tenures,
    /// The regions to search, each with the start timestamps of the locks that remained after its
    /// last search.
    due: BTreeMap<u64, BTreeSet<u64>>,
}

impl Swept {
    fn update(&mut self, led: LedRegions, locked: BTreeSet<u64>) {
        for region_id in self.tenures.update(led).into_iter().chain(locked) {
            self.due.entry(region_id).or_default();
        }
        self.due.retain(|id, _| self.tenures.leads(*id));
    }
}

/// The transactions that one sweep could not resolve.
#[derive(Default)]
struct Unresolved {
    /// Those whose outcome could not be determined. The searches of other regions skip them.
    failed: Mutex<BTreeSet<u64>>,
    /// The oldest of those that have not expired.
    old: Mutex<BTreeMap<u64, OldLock>>,
}

impl TxnService {
    /// Returns a lock of each of the oldest transactions that the last sweep found alive.
    #[must_use]
    pub fn old_locks(&self) -> Vec<OldLock> {
        self.old_locks.lock().clone()
    }

    pub(super) async fn sweep_locks(&self) {
        let mut regions = Swept::default();
        loop {
            let next = self.host.now() + self.options.gc.sweep_interval();
            self.host.sleep_until(next).await;
            let locked = std::mem::take(&mut *self.locked_regions.lock());
            regions.update(self.host.cluster().led_regions(), locked);
            let (due, unresolved) = (std::mem::take(&mut regions.due), &Unresolved::default());
            let searches = stream::iter(due).map(|(region_id, seen)| async move {
                let mut left = BTreeSet::new();
                let result = self
                    .sweep_region(region_id, &seen, &mut left, unresolved)
                    .await;
                // If the search of a region failed, the region may still hold locks, so it is
                // searched again.
                (result.is_err() || !left.is_empty()).then_some((region_id, left))
            });
            let searches = searches.buffer_unordered(CONCURRENT_REGIONS);
            regions.due = searches.filter_map(std::future::ready).collect().await;
            *self.old_locks.lock() = unresolved.old.lock().values().cloned().collect();
        }
    }

    /// Resolves a region's expired locks. `seen` lists the transactions that the previous search
    /// found. The transactions that still hold locks afterwards are added to `left`.
    async fn sweep_region(
        &self,
        region_id: u64,
        seen: &BTreeSet<u64>,
        left: &mut BTreeSet<u64>,
        unresolved: &Unresolved,
    ) -> Result<()> {
        let mut current_ts = Timestamp::ZERO;
        for api in Api::ALL {
            let target = || self.step_target(region_id, api);
            let mut next = Some(Bytes::new());
            while let Some(start) = next {
                let mut found = self.find_locks(&target(), start).await?;
                let mut attempts = Vec::new();
                for group in groups(&mut found.locks) {
                    let (start_ts, has_space) =
                        (group[0].lock_version, left.len() < TRANSACTIONS_MAX);
                    // Skip a transaction that is new since the previous search. Also skip a
                    // transaction that is already in `left`, so that its status is checked only
                    // once even if its locks fill many batches.
                    if left.contains(&start_ts) || (has_space && !seen.contains(&start_ts)) {
                        left.insert(start_ts);
                        continue;
                    }
                    if current_ts == Timestamp::ZERO {
                        current_ts = self.current_ts(&target()).await?;
                    }
                    attempts.push(self.sweep_group(group, current_ts, &target, unresolved));
                }
                let attempts = stream::iter(attempts).buffer_unordered(CONCURRENT_TRANSACTIONS);
                let remaining: Vec<_> = attempts.collect().await;
                let space = TRANSACTIONS_MAX - left.len();
                left.extend(remaining.into_iter().flatten().take(space));
                next = found.next;
            }
        }
        Ok(())
    }

    /// Tries to resolve the locks in `group`, which all belong to one transaction. Returns the
    /// transaction's start timestamp if the locks remain.
    async fn sweep_group(
        &self,
        group: &[LockInfo],
        current_ts: Timestamp,
        target: &(dyn Fn() -> Target + Sync),
        Unresolved { failed, old }: &Unresolved,
    ) -> Option<u64> {
        let start_ts = group[0].lock_version;
        let is_skipped =
            |failed: &BTreeSet<u64>| failed.len() >= TRANSACTIONS_MAX || failed.contains(&start_ts);
        if is_skipped(&failed.lock()) {
            return Some(start_ts);
        }
        match self.settle(group, current_ts, target).await {
            Ok(Some(_)) => {
                self.metrics.gc_resolved_locks.add(group.len() as u64);
                return None;
            }
            Ok(None) => {
                let age_ms = current_ts
                    .physical_ms()
                    .saturating_sub(Timestamp(start_ts).physical_ms());
                if u128::from(age_ms) >= (self.options.gc.sweep_interval() * OLD_SWEEPS).as_millis()
                {
                    let key = group[0]
                        .key
                        .iter()
                        .take(OLD_KEY_BYTES_MAX)
                        .copied()
                        .collect();
                    let is_api_v2 = target().api == Api::V2;
                    let mut old = old.lock();
                    old.insert(
                        start_ts,
                        OldLock {
                            start_ts,
                            age_ms,
                            key,
                            is_api_v2,
                        },
                    );
                    if old.len() > OLD_LOCKS_MAX {
                        old.pop_last();
                    }
                }
            }
            Err(_) => {
                failed.lock().insert(start_ts);
            }
        }
        Some(start_ts)
    }

    /// Finds the next batch of locks. Does not sync with region 1, so searching a region without
    /// locks puts no load on region 1.
    async fn find_locks(&self, target: &Target, start: Bytes) -> Result<Found> {
        let is_tentative = false;
        let snapshot = self.unsynced_snapshot(target, is_tentative).await?;
        // Skip corrupt locks. GC rounds report them, so the sweep does not need to.
        self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
            find(reader, &start, |lock| Ok(lock.ok()))
        })
        .await
    }
}
