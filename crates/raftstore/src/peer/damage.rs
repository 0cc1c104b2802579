//! A peer on a store whose data engine is damaged.
//!
//! * A peer of a withdrawn store ([`Containment`]) does not campaign and serves no follower reads.
//!   If the peer is still the leader, it keeps serving the data that it can read.
//! * A peer *halts* when an entry needs a damaged file, because skipping the entry would make the
//!   replicas diverge. It applies and serves nothing until it installs a snapshot or restarts. It
//!   may still campaign, because it may be the only replica with a complete log. If elected, it
//!   transfers the leadership.
//!
//! Withdrawn and halted peers both continue to vote and to append entries, because these operations
//! need only the Raft engine.

use std::time::Duration;

use strata_proto::eraftpb::MessageType;
use strata_storage::Engine;

use crate::containment::Containment;
use crate::error::Error;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::request::RequestBody;

/// The state of a peer that has stopped applying entries because of a damaged file.
pub(crate) struct Halt {
    /// The description of the damaged file.
    damage: String,
    /// Number of attempts to transfer the leadership.
    transfers: usize,
    next_transfer_at: Duration,
}

impl<E: Engine> Peer<E> {
    /// Returns whether this peer has stopped applying entries.
    pub fn is_halted(&self) -> bool {
        self.halt.is_some()
    }

    fn is_withdrawn(&self) -> bool {
        self.view.containment() == Containment::Withdrawn
    }

    /// Handles the apply shard's report that it cannot apply the next entry.
    pub(crate) fn on_halted(&mut self, damage: String) {
        self.halt = Some(Box::new(Halt {
            damage,
            transfers: 0,
            next_transfer_at: Duration::ZERO,
        }));
    }

    /// Returns whether a message must be dropped, so that a peer with damaged data (withdrawn or
    /// halted) does not become the leader. Checking two message types is enough, because a campaign
    /// starts only with an outgoing pre-vote request or with the leader's `MsgTimeoutNow`.
    pub(crate) fn avoids_leading(&self, message: MessageType, is_outgoing: bool) -> bool {
        match message {
            MessageType::MsgRequestPreVote if is_outgoing => self.is_withdrawn(),
            MessageType::MsgTimeoutNow if !is_outgoing => self.is_withdrawn() || self.is_halted(),
            _ => false,
        }
    }

    /// Returns an error if damage prevents this peer from serving a request. The request must
    /// already have passed `check_address`.
    pub(crate) fn refusal_for_damage(&self, body: &RequestBody) -> Option<Error> {
        match self.leads() {
            true if matches!(body, RequestBody::TransferLeader { .. }) => None,
            true => (self.halt.as_ref()).map(|halt| self.view.containment().error(&halt.damage)),
            false => (self.is_halted() || self.is_withdrawn()).then(|| self.not_leader()),
        }
    }

    pub(super) fn not_leader(&self) -> Error {
        Error::NotLeader {
            region_id: self.region.id,
            leader: self.known_leader().filter(|_| !self.leads()),
        }
    }

    /// Runs on every tick of a halted peer. Fails the requests that wait for an entry to be
    /// applied. A halted leader also tries to transfer its leadership to each other voter in turn.
    pub(crate) fn tick_halted(&mut self, context: &mut StepContext<'_>) {
        let (now, leads) = (context.now.monotonic, self.leads());
        let Some(halt) = &mut self.halt else {
            return;
        };
        if leads && self.transfer.is_none() && halt.next_transfer_at <= now {
            let voters = self.region.settled_voters();
            let others: Vec<_> = voters.filter(|p| p.id != self.peer.id).collect();
            if let Some(index) = halt.transfers.checked_rem(others.len()) {
                self.raft.transfer_leader(others[index].id);
            }
            halt.transfers += 1;
            halt.next_transfer_at = now + context.options.election_timeout();
        }
        self.abandon_proposals(context);
        let mut reads = self.reads.take_confirmed();
        reads.append(&mut self.needs_clock_entry);
        for read in reads {
            context.out.refuse(read.reply, self.not_leader());
        }
        for pending in self.take_queued() {
            self.on_request(context, pending);
        }
    }
}
