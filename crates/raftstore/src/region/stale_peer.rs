//! Stale peers, which have been removed from their region but do not know it yet.
//!
//! 1. If a peer has not heard from a leader for `peer_stale_time`, it asks all other members
//!    whether it is still a member. It repeats the question at the same interval. The peer asks
//!    even if it still has a leader on record, because a learner never campaigns and so would
//!    remember its last leader forever.
//! 2. If the receiver of a message knows a later membership that excludes the sender, it responds
//!    with a tombstone message. A store that has a tombstone for the region does the same
//!    ([`create`](crate::region::create)).
//! 3. The stale peer destroys itself if the tombstone message is addressed to it, and the message's
//!    `conf_ver` is higher than the peer's.
//!
//! Invariants:
//! * Tombstone messages are sent only for removals that are committed and applied, so a current
//!   member is never destroyed, no matter how old its state is.
//! * A peer that waits for its first snapshot knows an epoch but no membership, so it never sends
//!   tombstone messages. If such a peer is destroyed, its store does not use the peer's tombstone
//!   record to send tombstone messages either.
//! * Messages from removed peers do not reach the Raft core, so they cannot disrupt elections.
//!
//! Asking the other members may not be enough, because they may all have left the region while the
//! peer was partitioned. After `StoreOptions::stale_time`, the peer therefore also asks the
//! scheduler, by sending a report that names no leader. If the peer was removed, the scheduler
//! responds with a tombstone message.

use std::time::Duration;

use strata_proto::eraftpb::{Message, MessageType};
use strata_proto::metapb::{Peer as PeerMeta, RegionEpoch};
use strata_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use strata_storage::Engine;

use crate::peer::Peer;
use crate::peer::context::StepContext;

/// Returns whether a message is a request rather than a response. A removed peer is notified of its
/// removal only when it sends a request.
pub(crate) fn expects_reply(message: &RaftMessage) -> bool {
    let Some(inner) = &message.message else {
        return message.extra_msg.is_some();
    };
    matches!(
        inner.msg_type(),
        MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgReadIndex
    )
}

/// Returns a tombstone message in response to `message`. The response says that the original sender
/// is not a member of the region as of `epoch`.
pub(crate) fn tombstone_response(message: &RaftMessage, epoch: RegionEpoch) -> Option<RaftMessage> {
    Some(RaftMessage {
        region_id: message.region_id,
        from_peer: Some(message.to_peer?),
        to_peer: Some(message.from_peer?),
        region_epoch: Some(epoch),
        is_tombstone: true,
        ..RaftMessage::default()
    })
}

impl<E: Engine> Peer<E> {
    /// Returns whether a message's sender has been removed, according to this peer's applied state.
    /// If so, the sender is notified, and the caller must drop the message.
    pub(crate) fn refuse_removed_sender(
        &self,
        context: &mut StepContext<'_>,
        message: &RaftMessage,
    ) -> bool {
        let own = self.region.epoch();
        let sent = message.region_epoch.unwrap_or_default();
        let Some(from) = message.from_peer else {
            return false;
        };
        let removed = self.is_initialized()
            && sent.conf_ver < own.conf_ver
            && self.region.peer(from.id).is_none();
        if removed {
            context.metrics.messages_dropped_removed.increment();
            if expects_reply(message) {
                (context.out).send_to(from.store_id, tombstone_response(message, own));
            } else if message.message.is_some() {
                // The removed peer is responding to a delayed message from this peer, and may have
                // gone to sleep after handling that message. Wake the removed peer, so that it
                // learns of its removal.
                self.send_wake_up(context, from);
            }
        }
        removed
    }

    /// Records the arrival time of a message from a leader.
    pub(crate) fn note_leader_contact(&mut self, now: Duration, message: &Message) {
        if matches!(
            message.msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        ) {
            self.stale.on_leader_message(now);
        }
    }

    /// Checks on every tick whether this peer may have been removed. If the peer has not heard from
    /// a leader for a while, it asks the scheduler whether it is still a member. It also asks the
    /// other members, but less often.
    pub(crate) fn tick_stale(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        if self.leads() {
            self.stale.restart(now);
            return;
        }
        if self.trusts_leader(context.liveness) {
            return;
        }
        let Some(wait) = self.stale.take_wait(now, context.options.stale_time()) else {
            return;
        };
        self.report_no_leader(context, wait);
        if !self.stale.take_total(context.options.peer_stale_time) {
            return;
        }
        context.metrics.stale_checks.increment();
        let others: Vec<PeerMeta> = if self.is_initialized() {
            self.region.peers.clone()
        } else {
            self.addresses.iter().copied().collect()
        };
        for to in others.into_iter().filter(|to| to.id != self.peer.id) {
            let question = RaftMessage {
                region_id: self.region.id,
                from_peer: Some(self.peer),
                to_peer: Some(to),
                region_epoch: self.region.region_epoch,
                extra_msg: Some(ExtraMessage {
                    r#type: ExtraMessageType::MsgCheckStalePeer.into(),
                }),
                ..RaftMessage::default()
            };
            context.out.send_to(to.store_id, Some(question));
        }
    }
}
