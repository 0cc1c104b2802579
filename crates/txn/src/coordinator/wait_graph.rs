//! Detects deadlocks among the waits that all stores report.
//!
//! The graph is kept only in memory, and its entries expire. That is sufficient because a lock
//! request waits for at most a second. Its client then retries, and the wait is reported again.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use strata_proto::deadlock::WaitForEntry;

/// Maximum wait for a lock. It must be shorter than the Rust client's two-second timeout for the
/// whole call.
pub(crate) const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of waits in the graph. Further waits are checked for deadlock, but not recorded.
const WAITS_MAX: usize = 16 << 10;

#[derive(Default)]
pub(super) struct WaitGraph {
    /// Waits and their expiry times, by waiting transaction and key hash.
    waits: BTreeMap<(u64, u64), (WaitForEntry, Duration)>,
    next_sweep: Duration,
}

impl WaitGraph {
    /// Records a wait, unless it would complete a cycle. In that case, returns the chain of waits
    /// that leads from the lock's holder back to the waiter.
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

    /// Returns the shortest chain of waits from one transaction to another, or an empty list if
    /// there is none.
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
        // Assert that the chain really connects the two transactions. Reporting a false deadlock
        // would abort a transaction that could have committed.
        if let (Some(first), Some(last)) = (path.first(), path.last()) {
            assert_eq!(
                (first.txn, last.wait_for_txn),
                (from, to),
                "the chain of waits has the wrong ends"
            );
        }
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(txn: u64, wait_for_txn: u64, key_hash: u64) -> WaitForEntry {
        WaitForEntry {
            txn,
            wait_for_txn,
            key_hash,
            ..WaitForEntry::default()
        }
    }

    /// Returns the length of the shortest chain of waits from `from` to `to`. The model never
    /// contains a cycle, so the recursion ends.
    fn distance(waits: &[(WaitForEntry, Duration)], from: u64, to: u64) -> Option<usize> {
        if from == to {
            return Some(0);
        }
        let next = waits.iter().filter(|(wait, _)| wait.txn == from);
        next.filter_map(|(wait, _)| Some(1 + distance(waits, wait.wait_for_txn, to)?))
            .min()
    }

    #[test]
    fn wait_that_would_deadlock_returns_the_shortest_cycle() {
        let all: Vec<_> = (0..72)
            .map(|n| wait(n % 6, n / 6 % 6, n / 36))
            .filter(|wait| wait.txn != wait.wait_for_txn)
            .collect();
        strata_mutator::run("wait graph", 300, |random| {
            let (mut graph, mut model, mut now) = (
                WaitGraph::default(),
                Vec::<(WaitForEntry, Duration)>::new(),
                Duration::ZERO,
            );
            for _ in 0..60 {
                now += Duration::from_millis(*random.pick(&[0, 0, 0, 50, 250]));
                let entry = random.pick(&all).clone();
                model.retain(|(other, since)| {
                    now < *since + LOCK_WAIT_MAX
                        && (other.txn, other.key_hash) != (entry.txn, entry.key_hash)
                });
                if random.one_in(5) {
                    graph.end(&entry);
                    continue;
                }
                let cycle = graph.begin(now, entry.clone());
                assert_eq!(
                    cycle.len(),
                    distance(&model, entry.wait_for_txn, entry.txn).unwrap_or(0)
                );
                if cycle.is_empty() {
                    model.push((entry, now));
                    continue;
                }
                let reached = cycle.iter().fold(entry.wait_for_txn, |txn, step| {
                    assert!(step.txn == txn && model.iter().any(|(wait, _)| wait == step));
                    step.wait_for_txn
                });
                assert_eq!(reached, entry.txn);
            }
        });
    }

    #[test]
    fn full_wait_graph_still_detects_deadlocks() {
        let mut graph = WaitGraph::default();
        for txn in 1..=WAITS_MAX as u64 + 10 {
            graph.begin(Duration::ZERO, wait(txn, 0, 0));
        }
        assert_eq!(graph.waits.len(), WAITS_MAX);
        assert_eq!(graph.begin(Duration::ZERO, wait(0, 1, 0)), [wait(1, 0, 0)]);
        assert_eq!(graph.begin(LOCK_WAIT_MAX, wait(0, 1, 0)), []);
        assert_eq!(graph.waits.len(), 1);
    }
}
