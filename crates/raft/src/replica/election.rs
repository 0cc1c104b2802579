//! Elections: when to campaign, how votes are asked for, given, withheld and counted.
//!
//! Time out   A follower that hears from no leader for a random number of ticks campaigns.
//! Pre-vote   It first asks whether it could win, without raising its term, so that a replica that was
//!            partitioned away does not disrupt the group when it returns (thesis, 9.6).
//! Vote       It raises its term, votes for itself and asks for votes; a quorum makes it the
//!            leader (section 5.2). A vote goes only to a log at least as new (5.4.1).
//!
//! Two promises are kept by time, not by ticks, because leases rest on them:
//! * for one election timeout after a message from a leader, no vote is given and no campaign
//!   begun, unless that leader itself has asked for it (`CAMPAIGN_TRANSFER`);
//! * for one election timeout after the start, neither at all: the replica no longer knows when it
//!   last heard from a leader.
//!
//! Each response to a request for votes carries the responder's committed entry, as far as it may be told
//! (`log::synced_commit`). A membership takes
//! effect when it is applied, so a candidate may still ask voters that a committed change has removed. If
//! their logs are longer they refuse, and only their response can tell the candidate of that commit.
//!
//! A request for votes implies the candidate's vote for itself, so it waits for the sync like a vote given.
//! An election thus takes two syncs in sequence, which on a slow disk may exceed the election timeout.
//! Without a leader the next campaign therefore waits until the own vote is synced, then as long again for
//! the voters' syncs, and longer if a response still came too late. Both promises hold all the same.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::eraftpb::{Message, MessageType};

use super::{CAMPAIGN_TRANSFER, Replica};
use crate::error::Error;
use crate::quorum::VoteResult;
use crate::storage::Storage;
use crate::types::{EntryId, NO_PEER, Role, Term};

/// Limit on what slow disks add to an election timeout, for each of the two reasons, in multiples
/// of `election_ticks_max`.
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

    /// True while this replica's vote, for itself or another, is not synced: until then no request
    /// for votes may leave.
    pub(super) fn awaits_vote_sync(&self) -> bool {
        self.leader.is_none() && self.log.has_unsynced_promise()
    }

    /// Ticks without a leader after which this replica campaigns.
    pub(super) fn campaign_timeout(&self) -> usize {
        let disks = (2 * self.vote_sync_ticks).min(self.extra_ticks_max());
        self.election_timeout + disks + self.late_ticks
    }

    /// Most ticks that slow disks add to a time-out.
    fn extra_ticks_max(&self) -> usize {
        SLOW_DISK_TIMEOUTS * self.config.election_ticks_max
    }

    /// A response to an earlier campaign has come after the next one had begun: the time that it took is
    /// added to the timeout of the campaigns after that.
    pub(super) fn on_late_vote(&mut self, term: Term) {
        let campaign = self.campaigns.iter().find(|(of, _)| *of == term);
        if let Some((_, at)) = campaign
            && matches!(self.role, Role::PreCandidate | Role::Candidate)
        {
            let tick = self.config.election_timeout / self.config.election_ticks as u32;
            let took = self.now.saturating_sub(*at).as_nanos() / tick.as_nanos().max(1);
            let ticks = usize::try_from(took).unwrap_or(usize::MAX);
            self.late_ticks = self.late_ticks.max(ticks.min(self.extra_ticks_max()));
        }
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
            self.ask_pre_votes();
        } else {
            self.ask_votes(false);
        }
    }

    /// The time until which a promise forbids a campaign; `None` if none does now.
    fn no_campaign_until(&self) -> Option<Duration> {
        let heard = self.heard_at.filter(|_| self.config.check_quorum);
        let mut heard = heard.map_or(Duration::ZERO, |at| {
            at.saturating_add(self.config.election_timeout)
        });
        if planted!(TickBurst) {
            // Planted: a promise ends by time, not by a number of ticks.
            let over = self.election_elapsed >= self.config.election_ticks;
            heard = if over { Duration::ZERO } else { heard };
        }
        Some(self.quiet_until.max(heard)).filter(|&until| self.now < until)
    }

    /// Whether this replica could lead: it votes, its state is its own (no snapshot waits to be
    /// applied), and no committed membership change is unapplied. The last keeps an old membership
    /// from electing a leader beside the new one; an append that brings a change also brings the
    /// commit index of the previous change, so a replica lags by one change at most.
    pub(super) fn is_promotable(&self) -> bool {
        self.tracker.is_voter(self.id)
            && self.term < u64::MAX
            && !self.log.awaits_snapshot()
            && !self.log.has_unapplied_change()
    }

    fn ask_pre_votes(&mut self) {
        self.reset(self.term);
        self.role = Role::PreCandidate;
        if self.tracker.record_vote(self.id, true) == VoteResult::Won {
            return self.ask_votes(false);
        }
        self.request_votes(MessageType::MsgRequestPreVote, false);
    }

    pub(super) fn ask_votes(&mut self, transfer: bool) {
        self.check_may_vote();
        self.reset(self.term + 1);
        self.campaigns = [(self.term, self.now), self.campaigns[0]];
        self.role = Role::Candidate;
        self.vote = self.id;
        if self.tracker.record_vote(self.id, true) == VoteResult::Won {
            // The only voter: its messages to learners wait until term and vote are synced.
            return self.become_leader();
        }
        self.request_votes(MessageType::MsgRequestVote, transfer);
    }

    /// Panics if a vote, for itself or another, would break a promise from before the start.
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

    /// Whether a request for votes of this term or a later one must be ignored.
    pub(super) fn withholds_vote(&self, message: &Message, msg_type: MessageType) -> bool {
        if self.now < self.quiet_until {
            return true;
        }
        let transfer = msg_type == MessageType::MsgRequestVote
            && message.context.as_ref() == CAMPAIGN_TRANSFER;
        if transfer || !self.config.check_quorum {
            return false;
        }
        // A leader checks its quorum by itself and steps down without one.
        let leads = self.is_leader() && message.term > self.term;
        leads || self.no_campaign_until().is_some()
    }

    /// A request of the present term, or a pre-vote of a later one.
    pub(super) fn on_vote_request(&mut self, message: &Message, msg_type: MessageType) {
        let pre_vote = msg_type == MessageType::MsgRequestPreVote;
        let free = self.vote == message.from
            || (self.vote == NO_PEER && self.leader.is_none())
            || (pre_vote && message.term > self.term);
        let last = EntryId {
            term: message.log_term,
            index: message.index,
        };
        let is_up_to_date = self.log.is_up_to_date(last);
        if !is_up_to_date && self.role != Role::Candidate {
            // The candidate cannot win against this log, so this replica should campaign soon: late
            // responses, perhaps of a paused process, no longer defer it.
            self.late_ticks = 0;
        }
        let granted = free && is_up_to_date;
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
            Role::Candidate => !pre_vote,
            Role::Follower | Role::Leader => false,
        };
        // A granted pre-vote names the term asked for: one of an earlier election of ours
        // does not count.
        let term = if pre_vote && !message.reject {
            message.term.checked_sub(1)
        } else {
            Some(message.term)
        };
        if !expected || term != Some(self.term) {
            return;
        }
        match self.tracker.record_vote(message.from, !message.reject) {
            VoteResult::Pending => {}
            VoteResult::Lost => self.become_follower(self.term, None),
            VoteResult::Won if pre_vote => self.ask_votes(false),
            VoteResult::Won => self.become_leader(),
        }
    }

    /// Takes over the commit index in a response to a request for votes, if this log holds that
    /// entry: then both logs are equal up to it (section 5.3).
    fn learn_commit(&mut self, message: &Message) {
        let id = EntryId {
            term: message.log_term,
            index: message.commit,
        };
        let news = !self.is_leader() && id.term > 0 && id.index > self.log.committed();
        if !news || !self.log.matches(id) {
            return;
        }
        self.log.commit_to(id.index);
        // As in `is_promotable`: the change has to be applied before an election.
        if self.role != Role::Follower && self.log.has_unapplied_change() {
            self.become_follower(self.term, None);
        }
    }
}
