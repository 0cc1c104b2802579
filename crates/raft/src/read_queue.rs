//! Linearizable reads that are waiting for a quorum to confirm the leadership.
//!
//! A read records the commit index when it arrives. All reads since the previous Ready share one
//! new heartbeat round. The leader then waits for a quorum to acknowledge that round or a later
//! one. This proves that no newer leader had committed anything when the read arrived, so the
//! recorded commit index can be returned as the read index (Raft thesis, 6.4).
//!
//! Invariants: round numbers never decrease along the queue, and reads without a round are at its
//! end.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::types::{Index, PeerId};

/// Maximum number of pending reads on a leader. Reads do not wait long: either a quorum responds
/// within milliseconds, or the leader steps down. Only a flood of reads therefore reaches this
/// limit.
const WAITING_MAX: usize = 1 << 16;

/// A pending read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitingRead {
    /// The follower that forwarded the read, or `None` for a local read.
    pub from: Option<PeerId>,
    /// The caller's context, which is returned with the read index.
    pub context: Bytes,
    /// Commit index when the read arrived.
    pub index: Index,
    round: Option<u64>,
}

/// The reads of a leader, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReadQueue {
    waiting: VecDeque<WaitingRead>,
    /// Number of reads at the end of the queue that have not been assigned a heartbeat round yet.
    without_round: usize,
}

impl ReadQueue {
    /// Enqueues a read. Returns false if the queue is full.
    pub fn push(&mut self, from: Option<PeerId>, context: Bytes, index: Index) -> bool {
        if self.waiting.len() >= WAITING_MAX {
            return false;
        }
        self.waiting.push_back(WaitingRead {
            from,
            context,
            index,
            round: None,
        });
        self.without_round += 1;
        true
    }

    /// Returns whether a read is waiting for a new heartbeat round.
    pub fn needs_round(&self) -> bool {
        self.without_round > 0
    }

    /// Assigns `round`, which is about to be sent, to all reads without a round.
    pub fn assign(&mut self, round: u64) {
        let from = self.waiting.len() - self.without_round;
        let before = from.checked_sub(1).and_then(|at| self.waiting[at].round);
        assert!(
            before < Some(round),
            "reads for round {round} are queued after round {before:?}"
        );
        for read in self.waiting.range_mut(from..) {
            read.round = Some(round);
        }
        self.without_round = 0;
    }

    /// Removes and returns the oldest read, if a quorum has confirmed that read. `round` is the
    /// latest heartbeat round that a quorum has acknowledged.
    pub fn take_confirmed(&mut self, round: u64) -> Option<WaitingRead> {
        self.waiting
            .pop_front_if(|read| read.round.is_some_and(|own| own <= round))
    }

    /// Drops all reads. Their callers must retry.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &mut ReadQueue, name: &'static str, index: Index) {
        assert!(queue.push(None, Bytes::from_static(name.as_bytes()), index));
    }

    fn confirmed(queue: &mut ReadQueue, round: u64) -> Vec<Index> {
        std::iter::from_fn(|| queue.take_confirmed(round))
            .map(|read| read.index)
            .collect()
    }

    #[test]
    fn reads_are_confirmed_by_the_next_heartbeat_round() {
        let mut queue = ReadQueue::default();
        push(&mut queue, "a", 1);
        push(&mut queue, "b", 2);
        assert!(queue.needs_round());
        assert!(confirmed(&mut queue, 9).is_empty(), "no round was sent yet");
        queue.assign(4);
        assert!(!queue.needs_round());
        push(&mut queue, "c", 3);
        assert!(
            confirmed(&mut queue, 3).is_empty(),
            "an older round proves nothing"
        );
        assert_eq!(confirmed(&mut queue, 4), [1, 2]);
        queue.assign(5);
        assert_eq!(confirmed(&mut queue, 7), [3]);
    }

    #[test]
    fn full_queue_refuses_reads() {
        let mut queue = ReadQueue::default();
        for _ in 0..WAITING_MAX {
            push(&mut queue, "x", 1);
        }
        assert!(!queue.push(None, Bytes::new(), 1));
        queue.clear();
        assert!(queue.push(None, Bytes::new(), 1));
    }
}
