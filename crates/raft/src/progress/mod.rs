//! A leader's replication state for one follower.
//!
//! * Probe: the point where the logs match is unknown. The leader sends one append, and then waits
//!   for its response. Meanwhile, each heartbeat response triggers only an empty append.
//! * Replicate: appends are pipelined, up to the size of the in-flight window.
//! * Snapshot: the follower needs compacted entries. No append is sent until the snapshot has
//!   arrived or failed.
//!
//! A rejection moves the follower from Replicate to Probe. An acknowledgement moves it from Probe
//! to Replicate. From either state, the follower moves to Snapshot if the entries that it needs are
//! compacted.
//!
//! Invariant: `matched < next`. `matched` never decreases during the leader's term, unless the peer
//! is removed and added again.

mod inflights;

pub use inflights::Inflights;

use crate::types::Index;

/// How a leader replicates to one follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProgressState {
    /// One append is sent at a time, to find where the logs match.
    #[default]
    Probe,
    /// Appends are pipelined without waiting for responses.
    Replicate,
    /// A snapshot is in flight.
    Snapshot,
}

/// A leader's view of one follower.
#[derive(Clone, Debug, PartialEq)]
pub struct Progress {
    /// Highest index that the follower is known to have synced. Up to this index, its log matches
    /// the leader's.
    pub matched: Index,
    /// Index of the next entry to send. Always greater than `matched`.
    pub next: Index,
    /// The replication state.
    pub state: ProgressState,
    /// In Probe: whether an append is awaiting its response.
    pub paused: bool,
    /// Whether the next entries to send are being read from disk.
    pub fetching: bool,
    /// In Snapshot: index of the snapshot in flight. Otherwise 0.
    pub pending_snapshot: Index,
    /// Whether the follower was heard from since the last quorum check.
    pub recent_active: bool,
    /// The last index of each non-empty append in flight.
    pub inflights: Inflights,
    /// Highest commit index that was sent to the follower in an append. Appends that are known to
    /// be lost do not count.
    pub sent_commit: Index,
    /// Whether a read on the follower is waiting for the commit index. If so, the leader sends the
    /// commit index immediately, even with [`Config::lazy_commit`](crate::Config::lazy_commit).
    pub needs_commit: bool,
    /// Whether to send an append even without new entries, because the follower is lagging and may
    /// have missed the previous append.
    pub resend: bool,
    /// Used in the Replicate state to detect lost appends. When a heartbeat response arrives, the
    /// leader records the last index that it has sent so far. If that index is still unacknowledged
    /// at the next heartbeat response, the leader sends another append.
    pub sent_before_heartbeat: Index,
    /// Highest heartbeat round in the leader's term that the follower has acknowledged.
    pub acked_round: u64,
}

impl Progress {
    /// Creates the progress of a follower whose log is unknown. The first append starts at `next`.
    pub fn new(next: Index, max_inflight_messages: usize) -> Self {
        Self {
            matched: 0,
            next: next.max(1),
            state: ProgressState::Probe,
            paused: false,
            fetching: false,
            pending_snapshot: 0,
            recent_active: false,
            inflights: Inflights::new(max_inflight_messages),
            sent_commit: 0,
            needs_commit: false,
            resend: false,
            sent_before_heartbeat: 0,
            acked_round: 0,
        }
    }

    /// Checks the invariants of this follower's progress.
    ///
    /// # Panics
    /// If an invariant does not hold.
    #[inline]
    fn check(&self) {
        assert!(
            self.matched < self.next,
            "the follower has entries up to {}, and the next to send is {}",
            self.matched,
            self.next
        );
    }

    fn reset_state(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.pending_snapshot = 0;
        self.resend = false;
        self.sent_before_heartbeat = 0;
        self.inflights.clear();
    }

    /// Switches to Probe. Probing starts after `matched`, or after the snapshot if one was sent.
    pub fn become_probe(&mut self) {
        let from_snapshot = match self.state {
            ProgressState::Snapshot => self.pending_snapshot,
            ProgressState::Probe | ProgressState::Replicate => 0,
        };
        self.reset_state(ProgressState::Probe);
        self.next = self.matched.max(from_snapshot) + 1;
        self.sent_commit = 0;
        self.check();
    }

    /// Switches to Replicate, starting after the last matched entry.
    pub fn become_replicate(&mut self) {
        self.reset_state(ProgressState::Replicate);
        self.next = self.matched + 1;
    }

    /// Switches to Snapshot, to wait for the snapshot at `index`.
    ///
    /// # Panics
    /// If the follower already has all entries that the snapshot covers.
    pub fn become_snapshot(&mut self, index: Index) {
        assert!(
            index > self.matched,
            "snapshot at {index} for a follower that has entries up to {}",
            self.matched
        );
        self.reset_state(ProgressState::Snapshot);
        self.pending_snapshot = index;
        self.sent_commit = 0;
    }

    /// Records that the snapshot was not delivered, so that probing resumes after `matched`.
    pub fn snapshot_failed(&mut self) {
        self.pending_snapshot = 0;
    }

    /// Records that the follower's log matches up to `index`. Returns whether `matched` advanced.
    #[inline]
    pub fn maybe_update(&mut self, index: Index) -> bool {
        let advanced = self.matched < index;
        if advanced {
            self.matched = index;
            self.paused = false;
        }
        self.next = self.next.max(index.saturating_add(1));
        self.check();
        advanced
    }

    /// Handles a rejected append. `rejected` is the index just before that append's entries. `hint`
    /// is the follower's estimate of the last index at which the two logs match. Returns false if
    /// the rejection is stale.
    pub fn maybe_decrease(&mut self, rejected: Index, hint: Index) -> bool {
        if rejected <= self.matched {
            // Ignore a rejection at or below `matched`, because matched entries stay matched for
            // the whole term. Either the rejection is stale, or the follower has lost its log. If
            // the log is lost, acting on the rejection would make the leader probe the follower
            // forever.
            return false;
        }
        match self.state {
            // Ignore the hint. The caller switches to Probe and resumes after `matched`. That is
            // always safe, and the hint would rarely be a better starting point.
            ProgressState::Replicate => rejected < self.next,
            ProgressState::Probe => {
                if self.next - 1 != rejected {
                    return false;
                }
                self.next = rejected.min(hint.saturating_add(1)).max(self.matched + 1);
                self.paused = false;
                self.check();
                true
            }
            ProgressState::Snapshot => false,
        }
    }

    /// Returns whether sending appends is paused.
    #[inline]
    pub fn is_paused(&self) -> bool {
        match self.state {
            ProgressState::Probe => self.paused,
            ProgressState::Replicate => self.inflights.is_full(),
            ProgressState::Snapshot => true,
        }
    }

    /// Records that an append was sent with the commit index `commit`. `last` is the index of its
    /// last entry, or `None` if the append was empty.
    #[inline]
    pub fn on_sent(&mut self, last: Option<Index>, commit: Index) {
        self.resend = false;
        self.needs_commit = false;
        self.sent_commit = self.sent_commit.max(commit);
        match self.state {
            ProgressState::Probe => {
                assert!(
                    !self.paused,
                    "a second append from {} before the first was acknowledged",
                    self.next
                );
                self.paused = true;
            }
            ProgressState::Replicate => {
                if let Some(last) = last {
                    assert!(
                        last >= self.next,
                        "entries up to {last} were sent, and {} was the next",
                        self.next
                    );
                    self.next = last + 1;
                    self.inflights.add(last);
                }
            }
            ProgressState::Snapshot => {
                unreachable!("an append was sent while a snapshot is in flight")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probing(matched: Index, next: Index) -> Progress {
        let mut progress = Progress::new(next, 2);
        progress.matched = matched;
        progress
    }

    #[test]
    fn probe_state_sends_one_append_at_a_time() {
        let mut progress = probing(0, 5);
        assert!(!progress.is_paused());
        progress.on_sent(Some(9), 3);
        assert!(progress.is_paused());
        assert_eq!((progress.next, progress.sent_commit), (5, 3));
        assert!(progress.maybe_decrease(4, 2));
        assert_eq!(progress.next, 3);
        assert!(!progress.is_paused());
    }

    #[test]
    fn replicate_state_pipelines_appends_until_the_window_is_full() {
        let mut progress = probing(4, 5);
        progress.become_replicate();
        progress.on_sent(Some(6), 0);
        assert_eq!(progress.next, 7);
        progress.on_sent(None, 4);
        assert!(!progress.is_paused());
        progress.on_sent(Some(9), 4);
        assert!(progress.is_paused());
        assert!(progress.maybe_update(6));
        progress.inflights.free_to(6);
        assert!(!progress.is_paused());
        assert_eq!((progress.matched, progress.next), (6, 10));
    }

    #[test]
    fn stale_responses_change_nothing() {
        let mut progress = probing(4, 8);
        assert!(!progress.maybe_update(4));
        assert!(!progress.maybe_update(2));
        assert_eq!((progress.matched, progress.next), (4, 8));
        assert!(!progress.maybe_decrease(5, 1), "not the latest probe");
        assert!(!progress.maybe_decrease(4, 1), "known to match");
        progress.become_replicate();
        assert!(!progress.maybe_decrease(4, 1), "known to match");
        assert!(!progress.maybe_decrease(5, 1), "never sent");
        assert_eq!((progress.matched, progress.next), (4, 5));
    }

    #[test]
    fn reject_hint_is_clamped_between_the_matched_and_rejected_indexes() {
        let mut progress = probing(4, 20);
        assert!(progress.maybe_decrease(19, 1));
        assert_eq!(progress.next, 5);
        let mut progress = probing(4, 20);
        assert!(progress.maybe_decrease(19, u64::MAX));
        assert_eq!(progress.next, 19);
    }

    #[test]
    fn snapshot_pauses_appends_until_it_succeeds_or_fails() {
        let mut progress = probing(4, 5);
        progress.become_snapshot(30);
        assert!(progress.is_paused());
        assert!(!progress.maybe_decrease(5, 1));
        let mut failed = progress.clone();
        progress.become_probe();
        assert_eq!((progress.next, progress.pending_snapshot), (31, 0));
        failed.snapshot_failed();
        failed.become_probe();
        assert_eq!(failed.next, 5);
    }
}
