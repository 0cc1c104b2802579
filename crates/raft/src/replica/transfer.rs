//! Leader transfer (thesis, 3.10).
//!
//! 1. The leader records the transferee and refuses proposals during the transfer. A follower that
//!    receives a transfer request forwards it to the leader.
//! 2. The transferee catches up on the log.
//! 3. `MsgTimeoutNow` tells the transferee to campaign immediately, without a pre-vote. The message
//!    is repeated with each heartbeat, because the transferee may have to apply a membership change
//!    first. After sending it, the leader has no lease for the rest of the term, because followers
//!    vote for the transferee even if they have just heard from the leader.
//! 4. The transferee's higher term deposes the leader. If that does not happen within an election
//!    timeout, the leader abandons the transfer. It stays leader, but has no lease, so it confirms
//!    reads with heartbeat rounds.
//!
//! Limitation: the old leader's final commit index is sent after `MsgTimeoutNow`. By then the
//! transferee is in a new term, so it drops the message that carries the commit index. The
//! transferee's commit index therefore advances only when the first entry of its own term commits.

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::Replica;
use crate::storage::Storage;
use crate::types::{PeerId, Role};

impl<S: Storage> Replica<S> {
    /// Starts a leader transfer to `to`. If `to` is the leader itself, any transfer in progress is
    /// cancelled. Has no effect if `to` is not a voter or is already the transferee.
    pub fn transfer_leader(&mut self, to: PeerId) {
        if !self.is_leader() {
            return self.forward_transfer(to);
        }
        if to == self.id {
            // Cancel the transfer. The lease stays invalid if the transferee was already told to
            // campaign.
            self.transferee = None;
            return;
        }
        if !self.tracker.is_voter(to) || self.transferee == Some(to) {
            return;
        }
        self.transferee = Some(to);
        self.transfer_elapsed = 0;
        if let Some(progress) = self.tracker.progress_mut(to) {
            progress.resend = progress.matched < self.log.last_index();
        }
        self.maybe_finish_transfer(to);
    }

    fn forward_transfer(&mut self, to: PeerId) {
        let Some(leader) = self.leader.filter(|&leader| leader != to) else {
            return;
        };
        // The leader reads the transferee from the `from` field.
        let mut message = self.message(leader, MessageType::MsgTransferLeader);
        message.from = to;
        self.send(message);
    }

    /// Cancels a transfer after one election timeout. Until then, repeats `MsgTimeoutNow` with each
    /// heartbeat.
    pub(super) fn tick_transfer(&mut self) {
        self.transfer_elapsed = self.transfer_elapsed.saturating_add(1);
        if self.transfer_elapsed >= self.config.election_ticks {
            self.transferee = None;
        }
        if let Some(to) = self.transferee
            && self
                .transfer_elapsed
                .is_multiple_of(self.config.heartbeat_ticks)
        {
            self.maybe_finish_transfer(to);
        }
    }

    /// Sends `MsgTimeoutNow` to `id` if that peer is the transferee and has the leader's whole log.
    pub(super) fn maybe_finish_transfer(&mut self, id: PeerId) {
        let caught_up = self
            .tracker
            .progress(id)
            .is_some_and(|progress| progress.matched == self.log.last_index());
        if self.transferee == Some(id) && caught_up {
            self.timeout_now_sent = true;
            let message = self.message(id, MessageType::MsgTimeoutNow);
            self.send(message);
        }
    }

    /// Handles the leader's request to campaign immediately.
    pub(super) fn on_timeout_now(&mut self, message: &Message) {
        // Only the current leader may send `MsgTimeoutNow`. The planted fault accepts any sender.
        let leads = self.leader == Some(message.from) || planted!(LateTimeoutNow);
        let from_leader = self.role == Role::Follower && leads;
        if from_leader && self.now >= self.quiet_until && self.is_promotable() {
            self.start_election(true);
        }
    }
}
