//! Negotiates how large a log may grow while it is retained for followers that recover from a
//! snapshot, or that are absent. The negotiation uses heartbeats and their responses.
//!
//! 1. While a leader retains its log for a follower, its heartbeats ask how large the log may grow.
//! 2. Each follower's store computes its limit (`held_logs`) and returns it in the heartbeat
//!    response. Older versions return no limit.
//! 3. The smallest limit applies, including the limit of the leader's own store.
//! 4. In its `PeerView`, the leader publishes the followers for which it retains the log.
//!
//! See also: `held_logs` (a store's limits), `recovery` (recovering followers) and `compact_log`
//! (the policy).

use bytes::Bytes;
use strata_proto::eraftpb::MessageType;
use strata_storage::Engine;

use crate::held_logs::LongLog;
use crate::local_regions::{HeldFor, LogHold};
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::log_gc::LogCapacity;

/// If a store reports no log size limit, its limit is assumed to be `log_gc_size_limit` times this
/// number.
const FALLBACK_LIMIT_FACTOR: u64 = 4;

impl<E: Engine> Peer<E> {
    /// Returns the time that determines this log's priority for disk space, or `None` if the log is
    /// not retained. A log that is retained only for an absent follower has the lowest priority.
    fn retained_since_ms(&self) -> Option<u64> {
        let for_absent = self.log_gc.waits_since.map(|_| u64::MAX);
        self.snapshots.since_ms.or(for_absent)
    }

    /// Returns how large the log may grow while it is retained for followers. This is the smallest
    /// limit among this store and the stores of the responsive followers.
    pub(crate) fn log_capacity(&self, context: &StepContext<'_>) -> u64 {
        let Some(since_ms) = self.retained_since_ms() else {
            return 0;
        };
        let options = context.options;
        let others = self.region.peers.iter().map(|peer| peer.id);
        let others = others
            .filter(|id| *id != self.peer.id)
            .filter(|id| self.log_gc.is_live(*id, context.now.monotonic, options))
            .map(|id| {
                let fallback = FALLBACK_LIMIT_FACTOR.saturating_mul(options.log_gc_size_limit);
                self.log_gc.capacity_of(id).unwrap_or(fallback)
            });
        others.fold(self.local_log_capacity(context, since_ms), u64::min)
    }

    /// Returns the maximum log size that this store can hold.
    fn local_log_capacity(&self, context: &StepContext<'_>, since_ms: u64) -> u64 {
        let log = LongLog {
            region_id: self.region.id,
            since_ms,
            bytes: self.raft.storage().log_bytes(),
        };
        let ordinary = context.options.log_gc_size_limit;
        let held_logs = context.held_logs;
        held_logs.capacity_for(context.now.monotonic, log, ordinary)
    }

    /// Handles the log size negotiation in an incoming message. A leader records that it has heard
    /// from the follower, along with any limit that the follower reported. A follower computes its
    /// own limit when a heartbeat asks for it.
    pub(crate) fn note_log_capacity(
        &mut self,
        context: &StepContext<'_>,
        (from, kind): (u64, MessageType),
        extra_ctx: &Bytes,
    ) {
        let payload = LogCapacity::of(extra_ctx);
        if self.leads() {
            let response = (kind == MessageType::MsgHeartbeatResponse).then_some(payload);
            self.log_gc
                .note_contact(from, context.now.monotonic, response);
        } else if kind == MessageType::MsgHeartbeat {
            let capacity = |since_ms| self.local_log_capacity(context, since_ms);
            self.log_gc.requested_capacity = payload.retained_since_ms.map(capacity);
        }
    }

    /// Returns the `extra_ctx` of an outgoing message. While the log is retained for followers, a
    /// leader's heartbeats request the follower's log size limit. Every heartbeat response must
    /// then include the limit. If the limit were missing, the leader would assume that the follower
    /// runs an older version.
    pub(crate) fn log_capacity_context(&self, kind: MessageType) -> Bytes {
        let payload = match kind {
            MessageType::MsgHeartbeat => LogCapacity {
                retained_since_ms: self.retained_since_ms(),
                bytes: None,
            },
            MessageType::MsgHeartbeatResponse => LogCapacity {
                retained_since_ms: None,
                bytes: self.log_gc.requested_capacity,
            },
            _ => LogCapacity::default(),
        };
        payload.to_extra_ctx()
    }

    /// Publishes the followers for which this leader retains its log.
    pub(crate) fn publish_log_hold(&self, context: &StepContext<'_>) {
        if self.snapshots.since_ms.is_none() {
            return self.view.set_log_hold(LogHold::default());
        }
        let facts = self.log_facts(context);
        let capacity = facts.capacity.max(context.options.log_gc_size_limit);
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
                // This follower has no active recovery. If its next entry has been compacted, it
                // will need the log after the snapshot that is being generated.
                None => generating.filter(|_| progress.matched < facts.truncated)?,
            };
            let peer = self
                .region
                .peer(*id)
                .filter(|peer| peer.id != self.peer.id)?;
            let entries = u128::from(facts.last.saturating_sub(since_index));
            let all = u128::from(facts.last.saturating_sub(facts.truncated).max(1));
            Some(HeldFor {
                peer,
                since_index,
                bytes: (u128::from(facts.bytes) * entries.min(all) / all) as u64,
            })
        });
        let held_for = match facts.bytes <= capacity {
            true => held_for.collect(),
            false => Vec::new(),
        };
        self.view.set_log_hold(LogHold {
            capacity_bytes: Some(capacity),
            held_for,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_or_unrelated_extra_context_decodes_to_the_default() {
        let response = LogCapacity {
            retained_since_ms: None,
            bytes: Some(0),
        };
        assert_eq!(LogCapacity::of(&response.to_extra_ctx()), response);
        assert_eq!(LogCapacity::of(&Bytes::new()), LogCapacity::default());
        assert_eq!(
            LogCapacity::of(&vec![0xff; 9].into()),
            LogCapacity::default()
        );
    }
}
