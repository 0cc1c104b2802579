//! A peer's log compaction state (`compact_log`), and the log size limits of its followers
//! (`log_capacity`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use strata_storage::bootstrap::BOOTSTRAP_INDEX;

use crate::options::StoreOptions;

/// Number of election timeouts after which an unresponsive follower is ignored.
const SILENT_ELECTION_TIMEOUTS: u32 = 2;

/// A peer's log compaction state.
#[derive(Debug, Default)]
pub(crate) struct LogGc {
    /// When the leader next checks its log.
    pub next_at: Option<Duration>,
    /// Last contact with each follower.
    pub contacts: BTreeMap<u64, LastContact>,
    /// On a follower: the log size limit to report in the next heartbeat response. `None` unless
    /// the leader's last heartbeat requested it.
    pub requested_capacity: Option<u64>,
    /// Whether a deletion is in progress on the log GC worker.
    pub outstanding: bool,
    /// The log GC worker has deleted the entries up to this index, or has been asked to delete
    /// them.
    pub requested_to: u64,
    /// The index of the last installed snapshot, or 0. It is not stored, so after a restart any
    /// truncation counts as a snapshot.
    pub installed_index: u64,
    /// When the leader started postponing the compaction of an oversized log, so that a follower
    /// can still catch up from the log. Reset by each compaction.
    pub waits_since: Option<Duration>,
    /// Whether this peer has proposed a compaction since it became leader.
    pub has_compacted: bool,
}

/// A leader's last contact with a follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastContact {
    at: Duration,
    /// Maximum log size that the follower's store can hold. `None` if the last heartbeat did not
    /// request this limit, or if the store runs an older version.
    capacity: Option<u64>,
}

impl LogGc {
    /// Creates the state for a log that starts after `truncated`. A crash may have left earlier
    /// entries on disk. The next compaction deletes them.
    pub(crate) fn new(truncated: u64) -> Self {
        LogGc {
            requested_to: truncated,
            installed_index: if truncated > BOOTSTRAP_INDEX {
                truncated
            } else {
                0
            },
            ..LogGc::default()
        }
    }

    /// Returns whether this peer still has state from its time as leader.
    pub(crate) fn has_led(&self) -> bool {
        !self.contacts.is_empty() || self.next_at.is_some()
    }

    /// Records a message from another peer. If the message is a heartbeat response, `response`
    /// contains the log size limit that the peer reported.
    pub(crate) fn note_contact(
        &mut self,
        peer_id: u64,
        now: Duration,
        response: Option<LogCapacity>,
    ) {
        let contact = LastContact {
            at: now,
            capacity: None,
        };
        let contact = self.contacts.entry(peer_id).or_insert(contact);
        contact.at = now;
        if let Some(response) = response {
            contact.capacity = response.bytes;
        }
    }

    /// Returns the maximum log size on a follower's store, if the follower has reported it.
    pub(crate) fn capacity_of(&self, peer_id: u64) -> Option<u64> {
        self.contacts.get(&peer_id)?.capacity
    }

    /// Returns whether the leader has heard from a follower recently.
    pub(crate) fn is_live(&self, peer_id: u64, now: Duration, options: &StoreOptions) -> bool {
        let timeout = options.election_timeout() * SILENT_ELECTION_TIMEOUTS;
        let contact = self.contacts.get(&peer_id);
        contact.is_some_and(|contact| now < contact.at + timeout)
    }
}

/// A leader's request for a follower's log size limit, or the follower's report of that limit. It
/// is sent in `RaftMessage.extra_ctx` of a heartbeat or a heartbeat response.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct LogCapacity {
    /// Set by a leader to request the limit. The value is the wall clock time at which the leader
    /// started retaining the log. Logs that have been retained for longer get priority for disk
    /// space.
    #[prost(uint64, optional, tag = "1")]
    pub retained_since_ms: Option<u64>,
    /// Set by a follower to report the limit, in bytes.
    #[prost(uint64, optional, tag = "2")]
    pub bytes: Option<u64>,
}

impl LogCapacity {
    /// Decodes a message's extra context. Returns the default if the context contains something
    /// else.
    pub(crate) fn of(extra_ctx: &Bytes) -> Self {
        match extra_ctx.is_empty() {
            true => LogCapacity::default(),
            false => LogCapacity::decode(extra_ctx.clone()).unwrap_or_default(),
        }
    }

    /// Encodes this value as a message's extra context.
    pub(crate) fn to_extra_ctx(self) -> Bytes {
        self.encode_to_vec().into()
    }
}
