//! Delays a committed change, such as a membership change or a split, until the replica has synced
//! a commit index that covers the change.
//!
//! A driver may lose an applied change in a crash and replay it from the log. After the restart,
//! the replica's own hard state must show that the change is committed. If it did not, the replica
//! would use the old membership until it had replayed the change
//! ([`Config::sync_changes`](crate::Config::sync_changes)).
//!
//! * Apply: the replica stops before a committed change if the synced commit index does not cover
//!   it yet.
//! * Send: until the sync, a leader keeps sending followers the commit index from before the
//!   change.
//! * Sync: the next Ready contains the hard state and must be synced. One sync serves all waiting
//!   changes.
//!
//! After a restart, the saved commit index is treated as unsynced, because the hard state that was
//! loaded may exist only in the page cache.

use std::collections::VecDeque;

use crate::types::Index;

/// Tracks the synced commit index, and the committed changes (such as membership changes) that must
/// wait until this index covers them.
#[derive(Debug, Default)]
pub(super) struct SyncedCommit {
    synced: Index,
    /// Number and commit index of each Ready that is waiting for its sync, oldest first.
    unsynced: VecDeque<(u64, Index)>,
    /// Index of the change that is waiting to be applied, or 0.
    waiting: Index,
    /// Set while a leader delays reporting a committed change to its followers. Holds the index of
    /// the last such change, and the older commit index that the leader sends in the meantime.
    withheld: Option<(Index, Index)>,
}

impl SyncedCommit {
    pub fn covers(&self, index: Index) -> bool {
        index <= self.synced
    }

    /// Prevents the entry at index `change`, and all later entries, from being applied until a
    /// synced commit index covers `change`.
    pub fn hold(&mut self, change: Index) {
        self.waiting = change;
    }

    /// Returns the highest index up to `index` that may be applied.
    pub fn applicable_index(&self, index: Index) -> Index {
        match self.waiting > self.synced {
            true => index.min(self.waiting - 1),
            false => index,
        }
    }

    /// Delays reporting `change` to followers as committed until the commit index is synced. In the
    /// meantime, followers receive `before`, the previous commit index.
    pub fn withhold(&mut self, change: Index, before: Index) {
        if !self.covers(change) {
            let announced = self.withheld.filter(|(change, _)| !self.covers(*change));
            self.withheld = Some((change, announced.map_or(before, |(_, announced)| announced)));
        }
    }

    /// Returns the commit index to send to other replicas, given the local commit index.
    pub fn commit_to_send(&self, committed: Index) -> Index {
        match self.withheld {
            Some((change, before)) if !self.covers(change) => {
                let announced = before.max(self.synced);
                assert!(
                    announced <= committed,
                    "reported commit {announced} exceeds commit {committed}"
                );
                announced
            }
            _ => committed,
        }
    }

    /// Returns whether another sync is needed. This is the case if a change is waiting, and neither
    /// the synced commit index nor a write in flight covers that change.
    pub fn needs_sync(&self) -> bool {
        let written = self.unsynced.back().map_or(0, |(_, commit)| *commit);
        let covered = written.max(self.synced);
        let withheld = self.withheld.map_or(0, |(change, _)| change);
        self.waiting.max(withheld) > covered
    }

    /// Records that Ready `number` contains this commit index and will be synced.
    pub fn on_write(&mut self, number: u64, commit: Index) {
        if let Some(&(before, synced)) = self.unsynced.back() {
            assert!(
                before < number && synced <= commit,
                "ready {number} has commit {commit}, ready {before} had {synced}"
            );
        }
        self.unsynced.push_back((number, commit));
    }

    /// Records that Readys up to `number` are synced.
    pub fn on_persist(&mut self, number: u64) {
        while let Some((_, commit)) = self.unsynced.pop_front_if(|(ready, _)| *ready <= number) {
            self.synced = self.synced.max(commit);
        }
    }

    /// Forgets the waiting changes, because a snapshot covers them.
    pub fn forget(&mut self) {
        self.waiting = 0;
        self.withheld = None;
    }
}
