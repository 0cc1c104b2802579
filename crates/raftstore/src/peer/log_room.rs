//! Size limit of a log that is kept for followers which recover by a snapshot, agreed on with heartbeats.
//!
//! Ask      While a leader keeps its log for a follower, its heartbeats ask how many bytes the log may have.
//! Answer   Each follower's store computes the limit (`held_logs`), and the heartbeat response returns it.
//!          Stores of earlier versions return none.
//! Limit    The smallest answer counts, that of the leader's own store included.
//! Publish  The peer's view names the followers for which the log is kept.
//!
//! Elsewhere: limits of a store (`held_logs`), recovering followers (`recovery`), policy (`compact_log`).

use bytes::Bytes;
use strata_proto::eraftpb::MessageType;
use strata_storage::Engine;

use crate::held_logs::LongLog;
use crate::local_regions::{HeldFor, LogHold, find_peer};
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::log_gc::LogRoom;

/// Limit for a store that returns none, as a multiple of `log_gc_size_limit`.
const UNASKED_LIMITS: u64 = 4;

impl<E: Engine> Peer<E> {
    /// Most bytes that the log may have on every store with a replica, while it is kept for snapshots.
    pub(crate) fn log_room(&self, context: &StepContext<'_>) -> u64 {
        let Some(since_ms) = self.snapshots.since_ms else {
            return 0;
        };
        let options = context.options;
        let others = self.region.peers.iter().map(|peer| peer.id);
        let others = others
            .filter(|id| *id != self.peer.id)
            .filter(|id| self.log_gc.is_live(*id, context.now.monotonic, options))
            .map(|id| {
                let unasked = UNASKED_LIMITS.saturating_mul(options.log_gc_size_limit);
                self.log_gc.room_of(id).unwrap_or(unasked)
            });
        others.fold(self.own_log_room(context, since_ms), u64::min)
    }

    /// Most bytes that the log may have on this store.
    fn own_log_room(&self, context: &StepContext<'_>, since_ms: u64) -> u64 {
        let log = LongLog {
            region_id: self.region.id,
            since_ms,
            bytes: self.raft.storage().log_bytes(),
        };
        let ordinary = context.options.log_gc_size_limit;
        let held_logs = context.held_logs;
        held_logs.room(context.now.monotonic, log, ordinary)
    }

    /// Notes a message of another peer, with its question or answer about the size of the log.
    pub(crate) fn note_log_room(
        &mut self,
        context: &StepContext<'_>,
        (from, kind): (u64, MessageType),
        extra_ctx: &Bytes,
    ) {
        let word = LogRoom::of(extra_ctx);
        if self.leads() {
            let response = (kind == MessageType::MsgHeartbeatResponse).then_some(word);
            self.log_gc
                .heard_from(from, context.now.monotonic, response);
        } else if kind == MessageType::MsgHeartbeat {
            let room = |since_ms| self.own_log_room(context, since_ms);
            self.log_gc.room_asked = word.asks_since_ms.map(room);
        }
    }

    /// Context of a message to another peer: a leader's heartbeats ask for the limit while the log is kept
    /// for snapshots, and all responses return it. One without it would look like that of an earlier
    /// version.
    pub(crate) fn log_room_context(&self, kind: MessageType) -> Bytes {
        let word = match kind {
            MessageType::MsgHeartbeat => LogRoom {
                asks_since_ms: self.snapshots.since_ms,
                bytes: None,
            },
            MessageType::MsgHeartbeatResponse => LogRoom {
                asks_since_ms: None,
                bytes: self.log_gc.room_asked,
            },
            _ => LogRoom::default(),
        };
        word.to_extra_ctx()
    }

    /// Publishes the followers for which this leader keeps its log.
    pub(crate) fn publish_log_hold(&self, context: &StepContext<'_>) {
        if self.snapshots.since_ms.is_none() {
            return self.view.set_log_hold(LogHold::default());
        }
        let facts = self.log_facts(context);
        let room = facts.room.max(context.options.log_gc_size_limit);
        let now = context.now.monotonic;
        let generating = self
            .snapshots
            .generating(now)
            .map(|generating| generating.index);
        let generating = generating.or(self.fresh_snapshot(context));
        let status = self.raft.status();
        let held_for = status.progress.iter().filter_map(|(id, progress)| {
            let recovery = self.snapshots.recoveries.get(id);
            let since_index = match recovery.filter(|recovery| !recovery.is_stalled(now)) {
                Some(recovery) => recovery.needs_from(),
                // The snapshot in the making is for followers whose next entry is compacted.
                None => generating.filter(|_| progress.matched < facts.truncated)?,
            };
            let peer = find_peer(&self.region, *id).filter(|peer| peer.id != self.peer.id)?;
            let entries = u128::from(facts.last.saturating_sub(since_index));
            let all = u128::from(facts.last.saturating_sub(facts.truncated).max(1));
            Some(HeldFor {
                peer,
                since_index,
                bytes: (u128::from(facts.bytes) * entries.min(all) / all) as u64,
            })
        });
        let held_for = match facts.bytes <= room {
            true => held_for.collect(),
            false => Vec::new(),
        };
        self.view.set_log_hold(LogHold {
            room_bytes: Some(room),
            held_for,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_that_speaks_of_something_else_says_nothing() {
        let response = LogRoom {
            asks_since_ms: None,
            bytes: Some(0),
        };
        assert_eq!(LogRoom::of(&response.to_extra_ctx()), response);
        assert_eq!(LogRoom::of(&Bytes::new()), LogRoom::default());
        assert_eq!(LogRoom::of(&vec![0xff; 9].into()), LogRoom::default());
    }
}
