//! Stale peers: they were removed from their region and do not know it yet.
//!
//! Ask      A peer that has not heard from a leader for `peer_stale_time` asks all other members whether it
//!          still is a member, and repeats that after the same time. It asks even if it knows a leader: a
//!          learner never campaigns, and would keep its last leader for ever.
//! Answer   A peer that knows a later membership without the sender of a message answers with a tombstone
//!          message. So does a store that has a tombstone of the region ([`create`](crate::region::create)).
//! Obey     The peer destroys itself if the tombstone message is for it and has a later membership than its
//!          own.
//!
//! Invariants
//! * Tombstone messages are sent only for removals that are committed and applied. So a member is never
//!   destroyed, however old its state is. A peer that waits for its first snapshot, or the tombstone of such
//!   a peer, knows an epoch but no membership, and sends none.
//! * Messages of removed peers do not reach the Raft core, so they do not disturb elections.
//!
//! All members that a peer knows may have left while it was cut off. So after [`stale_time`] it asks the
//! scheduler, by a report without a leader, and gets the same tombstone message from there.

use std::time::Duration;

use strata_proto::eraftpb::{Message, MessageType};
use strata_proto::metapb::{Peer as PeerMeta, RegionEpoch};
use strata_proto::pdpb::{PeerStats, RegionHeartbeatRequest};
use strata_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use strata_storage::Engine;

use crate::local_regions::find_peer;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// A stale peer keeps its disk space, and may block a new peer in its range.
const STALE_TIME_MAX: Duration = Duration::from_secs(30);

/// Time without a leader after which a peer asks the scheduler whether it is a member.
pub(crate) fn stale_time(options: &StoreOptions) -> Duration {
    options.peer_stale_time.min(STALE_TIME_MAX)
}

/// True for messages that are no responses themselves: their sender is told if it was removed.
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

/// A message that tells the sender of `message` that the membership of this epoch does not have it.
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
    /// True if the sender of a message was removed, as far as this peer has applied. The sender is told, and
    /// the message must be dropped.
    pub(crate) fn refuse_removed_sender(
        &self,
        context: &mut StepContext<'_>,
        message: &RaftMessage,
    ) -> bool {
        let own = self.region.region_epoch.unwrap_or_default();
        let sent = message.region_epoch.unwrap_or_default();
        let Some(from) = message.from_peer else {
            return false;
        };
        let removed = self.is_initialized()
            && sent.conf_ver < own.conf_ver
            && find_peer(&self.region, from.id).is_none();
        if removed {
            context.metrics.messages_dropped_removed.increment();
            let response = tombstone_response(message, own).filter(|_| expects_reply(message));
            context.out.send_to(from.store_id, response);
        }
        removed
    }

    /// Notes when a leader's message arrives.
    pub(crate) fn note_leader_contact(&mut self, now: Duration, message: &Message) {
        if matches!(
            message.msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        ) {
            self.leader_heard_at = Some(now);
            self.leaderless_for = Duration::ZERO;
        }
    }

    /// Asks the scheduler, and less often the other members, while it hears from no leader.
    pub(crate) fn tick_stale(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        if self.leads() {
            self.leader_heard_at = Some(now);
            return;
        }
        let since = *self.leader_heard_at.get_or_insert(now);
        if now < since + stale_time(context.options) {
            return;
        }
        self.leader_heard_at = Some(now);
        context.out.reports.push(RegionHeartbeatRequest {
            region: Some((*self.region).clone()),
            down_peers: vec![PeerStats {
                peer: Some(self.peer),
                down_seconds: (now - since).as_secs(),
            }],
            ..RegionHeartbeatRequest::default()
        });
        self.leaderless_for += now - since;
        if self.leaderless_for < context.options.peer_stale_time {
            return;
        }
        self.leaderless_for = Duration::ZERO;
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
