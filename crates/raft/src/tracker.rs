//! The membership, with the votes and the progress of its members.
//!
//! Only a leader tracks progress, for every member including itself. Votes are tracked during an
//! election. A member that has no `Progress` is treated as having match index 0, so it never
//! contributes to a quorum.

use std::collections::BTreeMap;

use crate::conf_change::Membership;
use crate::progress::Progress;
use crate::quorum::VoteResult;
use crate::types::{Index, PeerId};

/// What a replica asks the voters for. A candidate that has timed out counts both kinds at once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ballot {
    PreVote,
    Vote,
}

/// Tracks a group's members, their votes in an election, and their replication progress.
#[derive(Debug)]
pub(crate) struct Tracker {
    membership: Membership,
    /// Each member's progress, sorted by ID. Groups are small, so searching a vector is cheaper
    /// than a map lookup.
    progress: Vec<(PeerId, Progress)>,
    /// Whether each voter has granted its vote, indexed by [`Ballot`].
    votes: [BTreeMap<PeerId, bool>; 2],
    max_inflight_messages: usize,
}

impl Tracker {
    pub fn new(membership: Membership, max_inflight_messages: usize) -> Self {
        Self {
            membership,
            progress: Vec::new(),
            votes: Default::default(),
            max_inflight_messages,
        }
    }

    #[inline]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    pub fn is_voter(&self, id: PeerId) -> bool {
        self.membership.voters.contains(id)
    }

    /// Starts tracking the progress of every member. `next` is the index of the first entry to send
    /// to each member.
    pub fn start_progress(&mut self, next: Index) {
        self.progress = self
            .membership
            .members()
            .map(|id| (id, Progress::new(next, self.max_inflight_messages)))
            .collect();
        self.progress.sort_unstable_by_key(|&(id, _)| id);
    }

    pub fn stop_progress(&mut self) {
        self.progress.clear();
    }

    #[inline]
    pub fn progress(&self, id: PeerId) -> Option<&Progress> {
        self.progress
            .iter()
            .find(|(at, _)| *at == id)
            .map(|(_, progress)| progress)
    }

    #[inline]
    pub fn progress_mut(&mut self, id: PeerId) -> Option<&mut Progress> {
        self.progress
            .iter_mut()
            .find(|(at, _)| *at == id)
            .map(|(_, progress)| progress)
    }

    /// Returns the progress of all members, in ascending order of ID.
    #[inline]
    pub fn all_progress(&self) -> impl Iterator<Item = (PeerId, &Progress)> {
        self.progress.iter().map(|(id, progress)| (*id, progress))
    }

    /// Returns the lowest tracked ID above `after`, or the lowest of all if `after` is `None`.
    #[inline]
    pub fn next_tracked(&self, after: Option<PeerId>) -> Option<PeerId> {
        let mut ids = self.progress.iter().map(|&(id, _)| id);
        ids.find(|&id| after.is_none_or(|after| id > after))
    }

    /// Replaces the membership. On a leader, `next` is the index of the first entry to send to new
    /// members. On other replicas, `next` is `None`.
    pub fn set_membership(&mut self, membership: Membership, next: Option<Index>) {
        self.membership = membership;
        let Some(next) = next else {
            assert!(
                self.progress.is_empty(),
                "a replica that does not lead tracks {} members",
                self.progress.len()
            );
            return;
        };
        let membership = &self.membership;
        self.progress.retain(|&(id, _)| membership.contains(id));
        for id in self.membership.members() {
            if let Err(at) = self.progress.binary_search_by_key(&id, |&(id, _)| id) {
                let mut progress = Progress::new(next, self.max_inflight_messages);
                // Count a new member as active, because it has had no time to respond yet. Also
                // send it an append, to find out where its log ends.
                progress.recent_active = true;
                progress.resend = true;
                self.progress.insert(at, (id, progress));
            }
        }
    }

    /// Returns the highest index that a quorum has replicated.
    #[inline]
    pub fn committed_index(&self) -> Index {
        let matched = |id| self.progress(id).map_or(0, |progress| progress.matched);
        self.membership.voters.agreed(matched)
    }

    /// Returns the highest heartbeat round that a quorum has acknowledged. The local replica,
    /// `own`, counts as having acknowledged round `current`.
    pub fn confirmed_round(&self, own: PeerId, current: u64) -> u64 {
        let acknowledged = |id| match self.progress(id) {
            _ if id == own => current,
            Some(progress) => progress.acked_round,
            None => 0,
        };
        self.membership.voters.agreed(acknowledged).min(current)
    }

    /// Returns whether a quorum was active since the previous call, and resets the activity flags.
    pub fn take_quorum_active(&mut self, own: PeerId) -> bool {
        let active = |id| {
            let is_active = |progress: &Progress| progress.recent_active;
            Some(id == own || self.progress(id).is_some_and(is_active))
        };
        let result = self.membership.voters.vote_result(active);
        for progress in self.progress.iter_mut().map(|(_, progress)| progress) {
            progress.recent_active = false;
        }
        result == VoteResult::Won
    }

    /// Returns the votes of the current election, by voter, and forgets them.
    pub fn take_votes(&mut self, ballot: Ballot) -> BTreeMap<PeerId, bool> {
        std::mem::take(&mut self.votes[ballot as usize])
    }

    /// Records a vote and returns the election result so far. Only a peer's first vote counts.
    pub fn record_vote(&mut self, ballot: Ballot, id: PeerId, granted: bool) -> VoteResult {
        let votes = &mut self.votes[ballot as usize];
        votes.entry(id).or_insert(granted);
        let vote = |id| votes.get(&id).copied();
        self.membership.voters.vote_result(vote)
    }
}
