//! Holds a committed change back until a commit index that covers it is synced.
//!
//! A driver may lose an applied change in a crash and apply it again from the log. Until then the replica
//! must know from its own hard state that the change is committed, or it would act by the old membership
//! ([`Config::sync_changes`](crate::Config::sync_changes)).
//!
//! Apply  The first committed change that no synced commit index covers waits, and so do all entries
//!        behind it.
//! Send   A leader goes on sending the commit index from before the change.
//! Sync   The next Ready holds the hard state and must be synced, once for all that wait.
//!
//! After a start nothing counts as synced: what was read may be in the page cache only.

use std::collections::VecDeque;

use crate::types::Index;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SyncedCommit {
    synced: Index,
    /// Readys that must be synced, with the commit index that each holds; oldest first.
    unsynced: VecDeque<(u64, Index)>,
    /// Index of the change that waits to be applied; 0: none.
    waiting: Index,
    /// On a leader: the last change whose commit is not sent yet, and the commit index that is sent
    /// meanwhile.
    withheld: Option<(Index, Index)>,
}

impl SyncedCommit {
    pub fn covers(&self, index: Index) -> bool {
        index <= self.synced
    }

    /// The next entry to apply is a change that has to wait.
    pub fn hold(&mut self, change: Index) {
        self.waiting = change;
    }

    /// The last entry up to `index` that may be applied.
    pub fn applicable_index(&self, index: Index) -> Index {
        match self.waiting > self.synced {
            true => index.min(self.waiting - 1),
            false => index,
        }
    }

    /// This leader has committed a change; the commit index was `before`.
    pub fn withhold(&mut self, change: Index, before: Index) {
        if !self.covers(change) {
            let told = self.withheld.filter(|(change, _)| !self.covers(*change));
            self.withheld = Some((change, told.map_or(before, |(_, told)| told)));
        }
    }

    /// The commit index to send to others; `committed` is this replica's own.
    pub fn commit_to_send(&self, committed: Index) -> Index {
        match self.withheld {
            Some((change, before)) if !self.covers(change) => {
                let told = before.max(self.synced);
                assert!(
                    told <= committed,
                    "reported commit {told} exceeds commit {committed}"
                );
                told
            }
            _ => committed,
        }
    }

    /// Whether a change waits that no write in flight covers.
    pub fn needs_sync(&self) -> bool {
        let written = self.unsynced.back().map_or(0, |(_, commit)| *commit);
        let covered = written.max(self.synced);
        let withheld = self.withheld.map_or(0, |(change, _)| change);
        self.waiting.max(withheld) > covered
    }

    /// Ready `number` must be synced, and has this commit index.
    pub fn on_write(&mut self, number: u64, commit: Index) {
        if let Some(&(before, synced)) = self.unsynced.back() {
            assert!(
                before < number && synced <= commit,
                "ready {number} has commit {commit}, ready {before} had {synced}"
            );
        }
        self.unsynced.push_back((number, commit));
    }

    /// Readys up to `number` are synced.
    pub fn on_persist(&mut self, number: u64) {
        while let Some((ready, commit)) = self.unsynced.front().copied()
            && ready <= number
        {
            self.synced = self.synced.max(commit);
            self.unsynced.pop_front();
        }
    }

    /// A snapshot covers all changes that wait.
    pub fn forget(&mut self) {
        self.waiting = 0;
        self.withheld = None;
    }
}
