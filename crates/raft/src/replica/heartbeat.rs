//! Heartbeats, which stop followers from campaigning and confirm the leadership.
//!
//! The leader sends a round of heartbeats to all members every `heartbeat_ticks`, and when reads
//! are pending. Responses echo the round number. Once a quorum has acknowledged a round, the reads
//! that waited for it are confirmed, and the lease is renewed from the time when the round was
//! sent. A heartbeat also carries the commit index, capped at the follower's match index.
//!
//! Every `election_ticks`, the leader checks whether it has heard from a quorum, and steps down if
//! it has not (thesis, 6.2).

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::Replica;
use crate::error::{Error, LOST_ENTRIES};
use crate::progress::ProgressState;
use crate::storage::Storage;
use crate::types::Role;

impl<S: Storage> Replica<S> {
    pub(super) fn tick_leader(&mut self) {
        self.heartbeat_elapsed += 1;
        self.election_elapsed += 1;
        if self.election_elapsed >= self.config.election_ticks {
            self.election_elapsed = 0;
            if self.config.check_quorum && !self.tracker.take_quorum_active(self.id) {
                return self.become_follower(self.term, None);
            }
        }
        self.tick_transfer();
        if self.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.send_round();
        }
    }

    /// Sends a heartbeat round at the driver's request. Returns the round's number, or 0 if this
    /// replica is not the leader.
    pub fn send_heartbeats(&mut self) -> u64 {
        if self.is_leader() {
            self.send_round();
        }
        self.rounds.current()
    }

    /// Becomes a follower without a leader, in the same term.
    pub fn step_down(&mut self) {
        self.become_follower(self.term, None);
    }

    /// Sends a heartbeat to every other member.
    pub(super) fn send_round(&mut self) {
        assert_eq!(
            self.role,
            Role::Leader,
            "term {}: only a leader sends heartbeats",
            self.term
        );
        self.heartbeat_elapsed = 0;
        let round = self.rounds.begin(self.now);
        self.reads.assign(round);
        let mut at = None;
        while let Some(to) = self.tracker.next_tracked(at) {
            at = Some(to);
            let matched = self.tracker.progress(to).map_or(0, |p| p.matched);
            if to != self.id {
                let mut message = self.message(to, MessageType::MsgHeartbeat);
                message.index = round;
                message.commit = matched.min(self.log.commit_to_send());
                self.send(message);
            }
        }
        // A sole voter is its own quorum, so its round is confirmed without any response.
        self.on_round_acknowledged();
    }

    /// Handles a heartbeat from the leader.
    pub(super) fn on_heartbeat(&mut self, message: &Message) -> Result<(), Error> {
        if message.commit > self.log.last_index() {
            // The leader caps the commit index at the last entry that this replica has
            // acknowledged. An index beyond the log therefore means that the log has lost entries.
            return Err(self.malformed(message, LOST_ENTRIES));
        }
        self.follow(message);
        self.log.commit_to(message.commit);
        let mut response = self.message(message.from, MessageType::MsgHeartbeatResponse);
        response.index = message.index;
        response.commit = self.log.committed();
        self.send(response);
        Ok(())
    }

    /// Handles a follower's heartbeat response.
    pub(super) fn on_heartbeat_response(&mut self, message: &Message) -> Result<(), Error> {
        if !self.is_leader() {
            return Ok(());
        }
        if message.index > self.rounds.current() {
            return Err(self.malformed(message, "response to a round that was never sent"));
        }
        let last = self.log.last_index();
        let Some(progress) = self.tracker.progress_mut(message.from) else {
            return Ok(());
        };
        progress.recent_active = true;
        let confirmed = self.lease_from;
        progress.acked_round = progress.acked_round.max(message.index);
        match progress.state {
            ProgressState::Probe => progress.resend |= progress.paused || progress.matched < last,
            ProgressState::Replicate => {
                // Detect lost appends. The follower should by now have acknowledged all entries
                // that were sent before its previous heartbeat response. If it has not, send
                // another append to learn its match index. Entries that were sent later do not
                // count as lost yet, because the follower may still be syncing them.
                progress.resend |= progress.inflights.is_full();
                progress.resend |= progress.matched < progress.sent_before_heartbeat;
                progress.sent_before_heartbeat = progress.next - 1;
            }
            ProgressState::Snapshot => {
                if message.commit >= progress.pending_snapshot {
                    progress.become_probe();
                    progress.resend = progress.matched < last;
                }
            }
        }

        self.on_round_acknowledged();
        // The planted fault starts the lease now instead of when the round was sent.
        if planted!(LeaseFromResponse) && self.lease_from != confirmed {
            self.rounds.count_from(self.now);
            self.on_round_acknowledged();
        }
        Ok(())
    }

    /// Renews the lease and completes reads, using the latest round that a quorum has acknowledged.
    pub(super) fn on_round_acknowledged(&mut self) {
        let round = self.tracker.confirmed_round(self.id, self.rounds.current());
        self.lease_from = self.rounds.confirmed(round);
        while let Some(read) = self.reads.take_confirmed(round) {
            self.complete_read(read.from, read.context, read.index);
        }
    }
}
