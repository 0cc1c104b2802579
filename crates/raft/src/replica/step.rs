//! Checks each message, compares terms and calls the handler.
//!
//! * Validate: a message that no correct replica would send is refused here. Handlers can then
//!   trust its fields, so a later assertion failure is a bug in this crate.
//! * Compare terms: a higher term makes this replica a follower. A message with a lower term gets a
//!   response that tells the sender the current term (section 5.1). Votes and pre-votes have their
//!   own rules.
//! * Dispatch by message type and role.

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::Replica;
use crate::error::Error;
use crate::log::snapshot_id;
use crate::storage::Storage;
use crate::types::{Index, NO_PEER, Role};

/// Highest index accepted in a message. No real log reaches this index. The limit keeps index
/// arithmetic from overflowing.
const INDEX_MAX: Index = u64::MAX >> 1;

impl<S: Storage> Replica<S> {
    /// Processes a message from a peer. An error means that the message was dropped. The message is
    /// large, so it is passed by reference, and handlers take the fields that they keep.
    pub fn step(&mut self, message: &mut Message) -> Result<(), Error> {
        let msg_type = self.check_message(message)?;
        if !self.pass_term(message, msg_type)? {
            return Ok(());
        }
        match msg_type {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                self.on_vote_request(message, msg_type)
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                self.on_vote_response(message, msg_type)
            }
            MessageType::MsgAppend => self.on_append(message)?,
            MessageType::MsgSnapshot => self.on_snapshot(message)?,
            MessageType::MsgHeartbeat => self.on_heartbeat(message)?,
            MessageType::MsgAppendResponse => self.on_append_response(message)?,
            MessageType::MsgHeartbeatResponse => self.on_heartbeat_response(message)?,
            MessageType::MsgReadIndex => self.on_read_request(message),
            MessageType::MsgReadIndexResp => self.on_read_response(message),
            MessageType::MsgTransferLeader => self.transfer_leader(message.from),
            MessageType::MsgTimeoutNow => self.on_timeout_now(message),
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum => unreachable!("local messages are rejected earlier"),
        }
        Ok(())
    }

    /// Refuses messages that no correct replica would send. These checks do not depend on the local
    /// log or term.
    fn check_message(&self, message: &Message) -> Result<MessageType, Error> {
        let Ok(msg_type) = MessageType::try_from(message.msg_type) else {
            return Err(self.malformed(message, "unknown type"));
        };
        if message.from == NO_PEER || message.from == self.id {
            return Err(self.malformed(message, "sender is 0 or this replica"));
        }
        if message.to != NO_PEER && message.to != self.id {
            return Err(self.malformed(message, "addressed to another replica"));
        }
        match msg_type {
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum => {
                let msg_type = message.msg_type;
                return Err(Error::LocalMessage { msg_type });
            }
            MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse => self.check_member(message)?,
            MessageType::MsgAppend => self.check_append(message)?,
            MessageType::MsgSnapshot => self.check_snapshot(message)?,
            MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgHeartbeat
            | MessageType::MsgTimeoutNow
            | MessageType::MsgReadIndexResp => self.check_term(message)?,
            // These requests are forwarded on behalf of clients, so they may have no term.
            MessageType::MsgTransferLeader | MessageType::MsgReadIndex => {}
        }
        Ok(msg_type)
    }

    fn check_member(&self, message: &Message) -> Result<(), Error> {
        if self.tracker.membership().contains(message.from) {
            Ok(())
        } else {
            Err(Error::UnknownPeer { from: message.from })
        }
    }

    fn check_term(&self, message: &Message) -> Result<(), Error> {
        if message.term == 0 {
            return Err(self.malformed(message, "term 0 has no leader or candidate"));
        }
        Ok(())
    }

    fn check_append(&self, message: &Message) -> Result<(), Error> {
        self.check_term(message)?;
        let (mut index, mut term) = (message.index, message.log_term);
        for entry in &message.entries {
            let follows = index.checked_add(1) == Some(entry.index) && entry.term >= term;
            if !follows {
                return Err(self.malformed(message, "entries are not consecutive"));
            }
            (index, term) = (entry.index, entry.term);
        }
        if term > message.term {
            return Err(self.malformed(message, "entries of a later term than the leader's"));
        }
        if index > INDEX_MAX {
            return Err(self.malformed(message, "index out of range"));
        }
        Ok(())
    }

    fn check_snapshot(&self, message: &Message) -> Result<(), Error> {
        self.check_term(message)?;
        let Some(snapshot) = &message.snapshot else {
            return Err(self.malformed(message, "no snapshot"));
        };
        let id = snapshot_id(snapshot);
        let in_range = (1..=INDEX_MAX).contains(&id.index);
        if !in_range || id.term == 0 || id.term > message.term {
            return Err(self.malformed(message, "snapshot without a valid log position"));
        }
        Ok(())
    }

    pub(super) fn malformed(&self, message: &Message, reason: &'static str) -> Error {
        Error::Malformed {
            from: message.from,
            reason,
        }
    }

    /// Compares the message's term with this replica's term. Returns whether the message should be
    /// passed to its handler.
    fn pass_term(&mut self, message: &Message, msg_type: MessageType) -> Result<bool, Error> {
        let vote = matches!(
            msg_type,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        // Requests that are forwarded on behalf of clients may have no term.
        let forwarded = matches!(
            msg_type,
            MessageType::MsgTransferLeader | MessageType::MsgReadIndex
        );
        if vote && message.term >= self.term && self.withholds_vote(message, msg_type) {
            self.votes_withheld += u64::from(self.now >= self.quiet_until);
            return Ok(false);
        }
        if message.term == self.term || (forwarded && message.term == 0) {
            return self.check_one_leader(message, msg_type);
        }
        if message.term < self.term {
            // Messages from earlier terms are ignored (section 5.1). The planted fault accepts a
            // stale `MsgTimeoutNow` anyway.
            if planted!(LateTimeoutNow) && msg_type == MessageType::MsgTimeoutNow {
                return Ok(true);
            }
            self.respond_to_lower_term(message, msg_type);
            return Ok(false);
        }
        let leader = match msg_type {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                Some(message.from)
            }
            // Pre-vote requests and grants carry the term of a future election, so they must not
            // raise this replica's term.
            MessageType::MsgRequestPreVote => return Ok(true),
            MessageType::MsgRequestPreVoteResponse if !message.reject => return Ok(true),
            _ => None,
        };
        self.become_follower(message.term, leader);
        Ok(true)
    }

    /// Refuses an append, heartbeat or snapshot whose sender is not the known leader of this term.
    /// A term has at most one leader (section 5.2).
    fn check_one_leader(&self, message: &Message, msg_type: MessageType) -> Result<bool, Error> {
        let from_leader = matches!(
            msg_type,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        if from_leader && self.leader.is_some_and(|leader| leader != message.from) {
            return Err(self.malformed(message, "a second leader in one term"));
        }
        Ok(true)
    }

    /// Rejects a message from a lower term, so that its sender learns the current term. Only a
    /// leader's messages and vote requests get such a response.
    fn respond_to_lower_term(&mut self, message: &Message, msg_type: MessageType) {
        let response = match msg_type {
            // The old leader steps down when it sees the higher term in this response. Without the
            // response, this replica could not rejoin the group: it ignores the leader's messages,
            // and its pre-vote requests do not raise the leader's term.
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                MessageType::MsgAppendResponse
            }
            MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
            MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
            _ => return,
        };
        let mut response = self.message(message.from, response);
        // The sender may lead again by now. If the index matched its probe, it would conclude that
        // this log is empty, and send a snapshot.
        if response.msg_type() != MessageType::MsgAppendResponse {
            response.index = message.index;
        }
        response.reject = true;
        self.send(response);
    }

    /// Follows the sender of `message`, which is the leader of the current term.
    pub(super) fn follow(&mut self, message: &Message) {
        match self.role {
            Role::Follower => {
                self.leader = Some(message.from);
                // A slow vote may have extended the election timeout during the last election. Reset
                // the timeout now that a leader is known.
                self.vote_sync_ticks = 0;
            }
            Role::PreCandidate | Role::Candidate => {
                self.become_follower(self.term, Some(message.from));
            }
            Role::Leader => unreachable!("a second leader is rejected earlier"),
        }
        self.election_elapsed = 0;
        self.last_contact = Some(self.now);
    }
}
