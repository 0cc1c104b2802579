//! Elections: when to campaign, and how votes are requested, granted, withheld and counted.
//!
//! * Timeout: a follower campaigns if it hears from no leader for a random number of ticks.
//! * Pre-vote: it first checks whether it could win, without incrementing its term, so that a
//!   partitioned replica does not disrupt the group when it returns (thesis, 9.6).
//! * Vote: it increments its term, votes for itself and requests votes. It becomes leader if a
//!   quorum votes for it (section 5.2). A voter grants its vote only if the candidate's log is at
//!   least as up-to-date as its own (5.4.1).
//!
//! Leases depend on the following two rules. The periods in these rules are therefore measured by
//! the clock, not in ticks:
//! * For one election timeout after a message from a leader, a replica neither votes nor campaigns,
//!   unless that leader requested the election (`CAMPAIGN_TRANSFER`).
//! * For one election timeout after it starts, a replica neither votes nor campaigns, not even for
//!   a transfer, because it no longer knows when it last heard from a leader.
//!
//! Each vote response carries the responder's commit index, and the term of the entry at that
//! index. (`log::synced_commit` may substitute an older commit index.) This is needed because a
//! membership takes effect only when it is applied. Suppose that a change is committed, but a
//! candidate does not know that yet. The candidate may then request votes from the voters that the
//! change removed, and they reject the requests if their logs are longer. The candidate can learn
//! that the change is committed only from those voters' responses.
//!
//! A candidate must sync its own vote before it sends its requests, and each voter then syncs its
//! vote. On a slow disk, either sync may outlast the election timeout. If every timeout began a new
//! term, all votes would arrive too late, forever. Three rules let an election take as long as it needs:
//! * While a replica syncs its vote, it neither campaigns nor responds to pre-votes. If the group needs
//!   that replica, no later term can begin.
//! * A candidate that times out stays a candidate during its next pre-vote, so late votes still elect it.
//! * A replica's timeout is extended by twice the time that its own vote took to sync. Otherwise, two
//!   rival candidates would begin a later term while a third replica, as slow as they are, decides
//!   between them.

use std::time::Duration;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::{CAMPAIGN_TRANSFER, Replica};
use crate::error::Error;
use crate::quorum::VoteResult;
use crate::storage::Storage;
use crate::tracker::Ballot;
use crate::types::{EntryId, NO_PEER, Role};

/// Limits how much a slow vote sync can extend the election timeout, as a multiple of
/// `election_ticks_max`.
const SLOW_DISK_TIMEOUTS: usize = 16;

impl<S: Storage> Replica<S> {
    pub(super) fn tick_election(&mut self) {
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        if self.awaits_vote_sync() {
            self.vote_sync_ticks = self.election_elapsed;
            return;
        }
        if self.election_elapsed < self.campaign_timeout() || self.no_campaign_until().is_some() {
            return;
        }
        self.election_elapsed = 0;
        if self.is_promotable() {
            self.start_campaign();
        }
    }

    /// Returns whether this replica has cast a vote, for itself or another candidate, that is not
    /// synced yet. The replica cannot send vote requests until that vote is synced.
    pub(super) fn awaits_vote_sync(&self) -> bool {
        self.leader.is_none() && self.log.has_unsynced_term_or_vote()
    }

    /// Returns the number of ticks without a leader after which this replica campaigns.
    pub(super) fn campaign_timeout(&self) -> usize {
        let extra_max = SLOW_DISK_TIMEOUTS * self.config.election_ticks_max;
        self.election_timeout + (2 * self.vote_sync_ticks).min(extra_max)
    }

    /// Campaigns at the driver's request.
    pub fn campaign(&mut self) -> Result<(), Error> {
        if self.is_leader() {
            return Ok(());
        }
        if let Some(until) = self.no_campaign_until() {
            return Err(Error::CampaignTooEarly { until });
        }
        if !self.is_promotable() {
            return Err(Error::NotPromotable);
        }
        self.start_campaign();
        Ok(())
    }

    fn start_campaign(&mut self) {
        if self.config.pre_vote {
            self.start_pre_vote();
        } else {
            self.start_election(false);
        }
    }

    /// Returns the earliest time at which this replica may campaign without violating a leader's
    /// lease. Returns `None` if it may campaign now.
    fn no_campaign_until(&self) -> Option<Duration> {
        let contact = self.last_contact.filter(|_| self.config.check_quorum);
        let mut contact = contact.map_or(Duration::ZERO, |at| {
            at.saturating_add(self.config.election_timeout)
        });
        if planted!(TickBurst) {
            // The planted fault measures this period in ticks instead of by the clock.
            let over = self.election_elapsed >= self.config.election_ticks;
            contact = if over { Duration::ZERO } else { contact };
        }
        Some(self.quiet_until.max(contact)).filter(|&until| self.now < until)
    }

    /// Returns whether this replica could become leader: it is a voter, no snapshot is pending, and
    /// all committed membership changes are applied.
    ///
    /// The last condition prevents an outdated membership from electing a second leader. An append
    /// that carries a change also reports the previous change as committed. A candidate's log
    /// therefore contains at most one unapplied change, so the condition is sufficient.
    pub(super) fn is_promotable(&self) -> bool {
        self.tracker.is_voter(self.id)
            && self.term < u64::MAX
            && !self.log.awaits_snapshot()
            && !self.log.has_unapplied_change()
    }

    fn start_pre_vote(&mut self) {
        if self.role == Role::Candidate {
            self.restart_election_timer();
        } else {
            self.reset(self.term);
            self.role = Role::PreCandidate;
        }
        self.tracker.take_votes(Ballot::PreVote);
        if self.tracker.record_vote(Ballot::PreVote, self.id, true) == VoteResult::Won {
            return self.start_election(false);
        }
        self.request_votes(MessageType::MsgRequestPreVote, false);
    }

    pub(super) fn start_election(&mut self, transfer: bool) {
        self.check_may_vote();
        self.reset(self.term + 1);
        self.role = Role::Candidate;
        self.vote = self.id;
        if self.tracker.record_vote(Ballot::Vote, self.id, true) == VoteResult::Won {
            // This replica is the only voter. Its messages to learners wait until its vote is
            // synced.
            return self.become_leader();
        }
        self.request_votes(MessageType::MsgRequestVote, transfer);
    }

    /// Asserts that the quiet period after startup has ended. This replica must not vote during
    /// that period.
    fn check_may_vote(&self) {
        assert!(
            self.now >= self.quiet_until,
            "term {}: a vote at {:?}, before {:?}",
            self.term,
            self.now,
            self.quiet_until
        );
    }

    fn request_votes(&mut self, msg_type: MessageType, transfer: bool) {
        let last = self.log.last();
        let voters = self.tracker.membership().voters.voters();
        let others: Vec<_> = voters.filter(|&id| id != self.id).collect();
        for to in others {
            let mut message = self.message(to, msg_type);
            message.index = last.index;
            message.log_term = last.term;
            if transfer {
                message.context = Bytes::from_static(CAMPAIGN_TRANSFER);
            }
            if msg_type == MessageType::MsgRequestPreVote {
                message.term += 1;
                self.send(message);
            } else {
                self.send_after_sync(message);
            }
        }
    }

    /// Returns whether this replica must ignore a vote request. The caller has checked that the
    /// request is for the current term or a later term.
    pub(super) fn withholds_vote(&self, message: &Message, msg_type: MessageType) -> bool {
        if self.now < self.quiet_until {
            return true;
        }
        let transfer = msg_type == MessageType::MsgRequestVote
            && message.context.as_ref() == CAMPAIGN_TRANSFER;
        if transfer || !self.config.check_quorum {
            return false;
        }
        // A leader ignores vote requests for later terms. This cannot prevent a necessary election,
        // because a leader that has lost its quorum steps down by itself.
        let leads = self.is_leader() && message.term > self.term;
        leads || self.no_campaign_until().is_some()
    }

    /// Handles a vote or pre-vote request for the current term, or a pre-vote for a later term.
    pub(super) fn on_vote_request(&mut self, message: &Message, msg_type: MessageType) {
        let pre_vote = msg_type == MessageType::MsgRequestPreVote;
        if pre_vote && self.vote != NO_PEER && self.awaits_vote_sync() {
            return;
        }
        let free = self.vote == message.from
            || (self.vote == NO_PEER && self.leader.is_none())
            || (pre_vote && message.term > self.term);
        let last = EntryId {
            term: message.log_term,
            index: message.index,
        };
        let granted = free && self.log.is_up_to_date(last);
        let response = if pre_vote {
            MessageType::MsgRequestPreVoteResponse
        } else {
            MessageType::MsgRequestVoteResponse
        };
        let mut response = self.message(message.from, response);
        response.reject = !granted;
        response.commit = self.log.commit_to_send();
        response.log_term = self.log.term(response.commit).unwrap_or_default();
        if granted && pre_vote {
            response.term = message.term;
        }
        if !pre_vote {
            if granted {
                self.check_may_vote();
                self.election_elapsed = 0;
                self.vote_sync_ticks = 0;
                assert!(
                    self.vote == NO_PEER || self.vote == message.from,
                    "term {}: a vote for {} after one for {}",
                    self.term,
                    message.from,
                    self.vote
                );
                self.vote = message.from;
            }
            self.send_after_sync(response);
        } else {
            self.send(response);
        }
    }

    pub(super) fn on_vote_response(&mut self, message: &Message, msg_type: MessageType) {
        self.learn_commit(message);
        let pre_vote = msg_type == MessageType::MsgRequestPreVoteResponse;
        let expected = match self.role {
            Role::PreCandidate => pre_vote,
            Role::Candidate => true,
            Role::Follower | Role::Leader => false,
        };
        // A granted pre-vote carries the requested term, which is the candidate's term plus one.
        // Use that term to recognize and ignore grants for earlier campaigns.
        let term = if pre_vote && !message.reject {
            message.term.checked_sub(1)
        } else {
            Some(message.term)
        };
        if !expected || term != Some(self.term) {
            return;
        }
        let ballot = if pre_vote {
            Ballot::PreVote
        } else {
            Ballot::Vote
        };
        match self
            .tracker
            .record_vote(ballot, message.from, !message.reject)
        {
            VoteResult::Pending => {}
            VoteResult::Lost => self.become_follower(self.term, None),
            VoteResult::Won if pre_vote => self.start_election(false),
            VoteResult::Won => self.become_leader(),
        }
    }

    /// Learns the commit index from a vote response. The response carries the index and term of a
    /// committed entry. If the local log contains that entry, both logs are identical up to it
    /// (section 5.3), so it is committed here too.
    fn learn_commit(&mut self, message: &Message) {
        let id = EntryId {
            term: message.log_term,
            index: message.commit,
        };
        let is_new = !self.is_leader() && id.term > 0 && id.index > self.log.committed();
        if !is_new || !self.log.matches(id) {
            return;
        }
        self.log.commit_to(id.index);
        // If a membership change is now committed, abandon the campaign: the change must be applied
        // first (see `is_promotable`).
        if self.role != Role::Follower && self.log.has_unapplied_change() {
            self.become_follower(self.term, None);
        }
    }
}
