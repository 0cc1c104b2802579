//! Detects deadlocks among the waits that all stores report.
//!
//! The graph is only in memory, and waits expire. That is enough: a waiter times out after a second, and its client
//! then asks again.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use strata_proto::deadlock::WaitForEntry;

/// Longest wait for a lock. The Rust client gives a whole call two seconds.
pub(crate) const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// Most waits in the graph. Further ones are checked, but not recorded.
const WAITS_MAX: usize = 16 << 10;

#[derive(Default)]
pub(super) struct WaitGraph {
    /// With their expiry, by waiting transaction and key hash.
    waits: BTreeMap<(u64, u64), (WaitForEntry, Duration)>,
    next_sweep: Duration,
}

impl WaitGraph {
    /// Records a wait, unless it closes a cycle. Then returns the waits that lead from the holder back to the waiter.
    pub(super) fn begin(&mut self, now: Duration, entry: WaitForEntry) -> Vec<WaitForEntry> {
        if now >= self.next_sweep {
            self.waits.retain(|_, (_, expiry)| *expiry > now);
            self.next_sweep = now + LOCK_WAIT_MAX;
        }
        let place = (entry.txn, entry.key_hash);
        self.waits.remove(&place);
        let cycle = self.path(now, entry.wait_for_txn, entry.txn);
        if cycle.is_empty() && self.waits.len() < WAITS_MAX {
            self.waits.insert(place, (entry, now + LOCK_WAIT_MAX));
        }
        cycle
    }

    pub(super) fn end(&mut self, entry: &WaitForEntry) {
        self.waits.remove(&(entry.txn, entry.key_hash));
    }

    /// The shortest chain of waits from one transaction to another; empty if there is none.
    fn path(&self, now: Duration, from: u64, to: u64) -> Vec<WaitForEntry> {
        let mut reached_by: BTreeMap<u64, &WaitForEntry> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(txn) = queue.pop_front().filter(|_| !reached_by.contains_key(&to)) {
            for (_, (entry, expiry)) in self.waits.range((txn, 0)..=(txn, u64::MAX)) {
                let next = entry.wait_for_txn;
                if *expiry > now && next != from && !reached_by.contains_key(&next) {
                    reached_by.insert(next, entry);
                    queue.push_back(next);
                }
            }
        }
        let back = std::iter::successors(reached_by.get(&to), |entry| reached_by.get(&entry.txn));
        let mut path: Vec<WaitForEntry> = back.map(|entry| (*entry).clone()).collect();
        path.reverse();
        path
    }
}
