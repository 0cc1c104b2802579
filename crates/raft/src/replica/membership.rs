//! Membership changes of a running group.
//!
//! * Propose: the leader accepts a change only after it has applied the previous one.
//! * Apply: the driver calls `apply_conf_change` when it applies the entry. From then on, elections
//!   and commits use the new membership.
//! * Leave: with `auto_leave`, the leader proposes an empty change once it has applied the change
//!   that entered the joint membership.
//!
//! A leader sends the commit index to a removed member before it drops that member's progress. If
//! the leader itself is no longer a voter, it sends the commit index to all other members, and then
//! steps down.

use bytes::Bytes;
use prost::Message as _;
use strata_proto::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType};

use super::Replica;
use crate::conf_change::change_membership;
use crate::error::{ConfChangeError, Error};
use crate::storage::Storage;
use crate::types::Index;

impl<S: Storage> Replica<S> {
    /// Appends a membership change to the leader's log.
    pub fn propose_conf_change(
        &mut self,
        context: Bytes,
        change: &ConfChangeV2,
    ) -> Result<Index, Error> {
        self.check_change()?;
        change_membership(self.tracker.membership(), change)?;
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2 as i32,
            data: change.encode_to_vec().into(),
            context,
            ..Entry::default()
        };
        self.propose_change(entry)
    }

    /// Appends a command, such as a split, that is treated like a membership change. At most one
    /// change of either kind may be pending at a time.
    pub fn propose_change(&mut self, entry: Entry) -> Result<Index, Error> {
        self.check_change()?;
        let index = self.append_proposal(entry)?;
        self.set_pending_change(index);
        Ok(index)
    }

    fn check_change(&self) -> Result<(), Error> {
        self.check_proposal()?;
        match self.has_pending_change() {
            true => Err(Error::ConfChangePending {
                index: self.pending_conf_index,
            }),
            false => Ok(()),
        }
    }

    /// Records the change that the leader has just appended at `index`.
    fn set_pending_change(&mut self, index: Index) {
        let (previous, applied) = (self.pending_conf_index, self.log.applied());
        assert!(
            previous <= applied,
            "a change at {index} follows the change at {previous}, but only {applied} is applied"
        );
        // All entries of earlier terms must be applied, because any of them may be a change.
        assert!(
            self.term_start <= applied + 1,
            "a change at {index} in a term that starts at {}, but only {applied} is applied",
            self.term_start
        );
        self.pending_conf_index = index;
    }

    /// Applies a committed membership change.
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> Result<ConfState, Error> {
        if self.log.awaits_snapshot() {
            return Err(ConfChangeError::CoveredBySnapshot.into());
        }
        let membership = change_membership(self.tracker.membership(), change)?;
        let state = membership.to_conf_state();
        // Send appends before switching to the new membership. This is how a removed member learns
        // that its removal is committed.
        self.send_appends();
        let next = self.log.last_index() + 1;
        let next = self.is_leader().then_some(next);
        self.tracker.set_membership(membership, next);
        if !self.is_leader() {
            return Ok(state);
        }
        let members = self.tracker.membership();
        let tracked = || self.tracker.all_progress().map(|(id, _)| id);
        assert!(
            tracked().all(|id| members.contains(id))
                && members
                    .members()
                    .all(|id| self.tracker.progress(id).is_some()),
            "the leader tracks {:?}, but the membership is {state:?}",
            Vec::from_iter(tracked())
        );
        if !self.tracker.is_voter(self.id) {
            self.maybe_commit();
            self.send_appends();
            self.become_follower(self.term, None);
            return Ok(state);
        }
        // Removing voters can shrink the quorum, so more entries may now be committed.
        self.maybe_commit();
        self.on_round_acknowledged();
        if self.transferee.is_some_and(|id| !self.tracker.is_voter(id)) {
            self.transferee = None;
        }
        Ok(state)
    }

    pub(super) fn maybe_leave_joint(&mut self) {
        let membership = self.tracker.membership();
        let due = self.is_leader()
            && membership.auto_leave
            && membership.voters.is_joint()
            && !self.has_pending_change();
        if due {
            let entry = Entry {
                entry_type: EntryType::EntryConfChangeV2 as i32,
                ..Entry::default()
            };
            let index = self.append_own(entry);
            self.set_pending_change(index);
        }
    }
}
