//! Addresses Raft messages to their recipients' stores, and puts them into the outbox.

use strata_proto::eraftpb::{Message, MessageType};
use strata_proto::metapb;
use strata_proto::raft_serverpb::RaftMessage;
use strata_raft::SnapshotStatus;
use strata_storage::Engine;

use crate::peer::Peer;
use crate::peer::context::StepContext;

impl<E: Engine> Peer<E> {
    /// Addresses a Raft message and puts it into the outbox.
    pub(crate) fn send(&mut self, context: &mut StepContext<'_>, message: Message) {
        if self.avoids_leading(message.msg_type(), true) {
            // This peer must not campaign, so the other peers have to elect a leader. They may be
            // asleep, so send a wake-up instead of the pre-vote request.
            if let Some(to) = self.region.peer(message.to) {
                self.send_wake_up(context, to);
            }
            return;
        }
        if self.is_paused && message.msg_type() == MessageType::MsgHeartbeatResponse {
            return;
        }
        let snapshot = message.msg_type() == MessageType::MsgSnapshot;
        let known = self.region.peer(message.to);
        let Some(to_peer) = known.or_else(|| self.addresses.find(message.to)) else {
            context.metrics.messages_dropped_unknown.increment();
            if snapshot {
                // The Raft core expects a report for every snapshot message.
                self.raft
                    .report_snapshot(message.to, SnapshotStatus::Failure);
            }
            return;
        };
        let to_store_id = to_peer.store_id;
        let mut extra_ctx = self.log_capacity_context(message.msg_type());
        self.add_confirmation(message.msg_type(), &mut extra_ctx);
        let boot = self.quiet_boot(context, message.msg_type());
        let mut message = self.envelope(to_peer, message);
        message.strata_leader_boot = boot;
        message.extra_ctx = extra_ctx;
        if snapshot {
            return self.send_snapshot(context, to_store_id, message);
        }
        context.out.send_to(to_store_id, Some(message));
    }

    /// Queues a message for the log writer, which sends it after syncing the current log batch. If
    /// the recipient's store is unknown or the message is a snapshot, returns the message without
    /// queuing it.
    pub(crate) fn send_after_sync(
        &self,
        context: &mut StepContext<'_>,
        message: Message,
    ) -> Option<Message> {
        let known = self.region.peer(message.to);
        let to_peer = known.or_else(|| self.addresses.find(message.to));
        let Some(to_peer) = to_peer.filter(|_| message.msg_type() != MessageType::MsgSnapshot)
        else {
            return Some(message);
        };
        let message = self.envelope(to_peer, message);
        let after_sync = &mut context.out.after_sync;
        after_sync
            .entry(to_peer.store_id)
            .or_default()
            .push(message);
        None
    }

    fn envelope(&self, to_peer: metapb::Peer, message: Message) -> RaftMessage {
        RaftMessage {
            region_id: self.region.id,
            from_peer: Some(self.peer),
            to_peer: Some(to_peer),
            message: Some(message),
            region_epoch: self.region.region_epoch,
            // Include the range, because the receiving store may create its peer from this message.
            start_key: self.region.start_key.clone(),
            end_key: self.region.end_key.clone(),
            ..RaftMessage::default()
        }
    }
}
