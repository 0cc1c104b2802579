//! Keeps a region's writes from filling the disks of its replicas.
//!
//! * The leader refuses writes that need space unless a majority of the voters has space.
//! * A follower on a [paused](crate::space) store drops appends that store values. It still accepts
//!   other entries, so deletions can free space on that store as long as the region receives no new
//!   values.
//! * As an exception, a paused follower does accept values while no majority of the voters has
//!   space. The leader refuses new values in that state, so only a few such writes can still be
//!   in flight. The region may need the follower's acknowledgement to commit these writes and any
//!   deletions after them.
//! * Once the other replicas have committed an entry that the follower has dropped, the follower
//!   stops responding to heartbeats. The leader then treats it as down, and sends neither entries
//!   nor snapshots. The follower still receives heartbeats, so it does not campaign.
//!
//! From Raft's point of view, all of this is ordinary message loss, so it does not affect safety.

use prost::Message as _;
use strata_proto::eraftpb::{Entry, EntryType, Message, MessageType};
use strata_proto::stratapb::{DataCommand, EntryCommand, data_command::Body};
use strata_storage::Engine;

use crate::error::Error;
use crate::local_regions::SYSTEM_REGION_ID;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::request::RequestBody;

impl<E: Engine> Peer<E> {
    /// Returns an error if this leader must refuse a write for lack of disk space.
    pub(crate) fn check_space(
        &self,
        context: &StepContext<'_>,
        body: &RequestBody,
    ) -> Option<Error> {
        let refusal = context.shortages.refusal(context.store_id, &self.region);
        // `refusal` takes precedence over `busy`. The client therefore gets `busy` only if this
        // leader's disk is full but enough followers have space. One of those followers is then
        // about to take over the leadership.
        let busy = context.shortages.is_paused.then(|| Error::ServerIsBusy {
            reason: "the leader's disk is full, and another store has yet to take over",
            backoff_ms: context.options.election_timeout().as_millis() as u64,
        });
        refusal.or(busy).filter(|_| needs_space(body))
    }

    /// Returns whether this peer must drop a message for lack of space.
    pub(crate) fn drops_for_space(&mut self, context: &StepContext<'_>, message: &Message) -> bool {
        if !context.shortages.is_paused || self.region.id == SYSTEM_REGION_ID {
            self.is_paused = false;
            return false;
        }
        if message.msg_type() != MessageType::MsgAppend || message.term < self.term {
            return false;
        }
        let last = self.raft.storage().last().index;
        let is_behind = message.commit > last;
        let is_dropped = if message.index > last {
            // The append starts beyond the end of this peer's log. Drop the append if this peer
            // lacks committed entries. If it were not dropped, the Raft core would reject it, and
            // the rejection would make the leader send the missing entries.
            is_behind
        } else {
            let end = message.index.saturating_add(message.entries.len() as u64);
            let is_refusing = (context.shortages.refusal(context.store_id, &self.region)).is_some();
            // Acknowledging an empty probe would make the leader send all the values again.
            let is_probe = message.entries.is_empty() && self.is_paused && is_behind;
            is_probe && !is_refusing
                || !(is_refusing && end >= message.commit)
                    && message.entries.iter().any(entry_stores_value)
        };
        self.is_paused = is_dropped && is_behind;
        is_dropped
    }
}

/// Returns whether a request stores a value and therefore needs disk space. Opening a session is
/// exempt, because its record is small and a client may need a session to delete data. Writes to
/// the system region, which come from the cluster itself, are exempt too.
fn needs_space(body: &RequestBody) -> bool {
    match body {
        RequestBody::Write(commands) => commands.iter().any(stores_value),
        RequestBody::Changes(changes) => changes.needs_space,
        _ => false,
    }
}

fn entry_stores_value(entry: &Entry) -> bool {
    entry.entry_type() == EntryType::EntryNormal
        && EntryCommand::decode(entry.data.clone())
            .is_ok_and(|entry| entry.commands.iter().any(stores_value))
}

fn stores_value(command: &DataCommand) -> bool {
    match &command.body {
        Some(Body::Write(write)) => write.mutations.iter().any(|one| one.value.is_some()),
        Some(Body::CompareAndSwap(swap)) => swap.value.is_some(),
        Some(Body::Changes(command)) => command.changes.iter().any(|one| one.value.is_some()),
        Some(Body::Append(_) | Body::Add(_) | Body::Load(_)) => true,
        Some(Body::DeleteRange(_) | Body::OpenSession(_) | Body::System(_)) | None => false,
    }
}
