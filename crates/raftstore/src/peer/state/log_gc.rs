//! A peer's state for log compaction (`compact_log`), and the followers' limits for its log (`log_room`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use crate::options::StoreOptions;

/// Election timeouts after which a silent follower is ignored.
const SILENT_ELECTION_TIMEOUTS: u32 = 2;

/// State of a peer for compaction.
#[derive(Debug, Default)]
pub(crate) struct LogGc {
    /// When the leader checks its log next.
    pub next_at: Option<Duration>,
    /// Last contact with each follower.
    pub heard: BTreeMap<u64, Heard>,
    /// On a follower: most bytes that this log may have here, if the leader's last heartbeat has asked.
    pub room_asked: Option<u64>,
    /// The log gc worker has not answered the last deletion.
    pub outstanding: bool,
    /// The log gc worker has deleted entries up to this index, or was asked to.
    pub requested_to: u64,
}

/// A leader's last contact with a follower.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    at: Duration,
    /// Most bytes that the log may have on its store. `None`: the last heartbeat did not ask, or the store
    /// has an earlier version.
    room: Option<u64>,
}

impl LogGc {
    /// For a log that begins behind `truncated`. Entries that a crash has left in front of it are deleted
    /// with the next compaction.
    pub(crate) fn new(truncated: u64) -> Self {
        LogGc {
            requested_to: truncated,
            ..LogGc::default()
        }
    }

    /// When the leader checks its log next; `None`: with the next tick.
    pub(crate) fn next_at(&self) -> Option<Duration> {
        self.next_at
    }

    /// Whether it still has state that only a leader needs.
    pub(crate) fn has_led(&self) -> bool {
        !self.heard.is_empty() || self.next_at.is_some()
    }

    /// Notes a message of another peer. `response`: the limit in a heartbeat response.
    pub(crate) fn heard_from(&mut self, peer_id: u64, now: Duration, response: Option<LogRoom>) {
        let heard = Heard {
            at: now,
            room: None,
        };
        let heard = self.heard.entry(peer_id).or_insert(heard);
        heard.at = now;
        if let Some(response) = response {
            heard.room = response.bytes;
        }
    }

    /// Most bytes that the log may have on a follower's store, if that has answered.
    pub(crate) fn room_of(&self, peer_id: u64) -> Option<u64> {
        self.heard.get(&peer_id)?.room
    }

    /// Whether a follower was heard from lately.
    pub(crate) fn is_live(&self, peer_id: u64, now: Duration, options: &StoreOptions) -> bool {
        let patience = options.election_timeout() * SILENT_ELECTION_TIMEOUTS;
        let heard = self.heard.get(&peer_id);
        heard.is_some_and(|heard| now < heard.at + patience)
    }
}

/// Question or answer about the size of a log, in `RaftMessage.extra_ctx` of heartbeats and their responses.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct LogRoom {
    /// The leader asks for the limit. It has kept the log for snapshots since this time of its wall clock.
    #[prost(uint64, optional, tag = "1")]
    pub asks_since_ms: Option<u64>,
    /// The limit in bytes.
    #[prost(uint64, optional, tag = "2")]
    pub bytes: Option<u64>,
}

impl LogRoom {
    /// Decodes the context of a message; empty if it is something else.
    pub(crate) fn of(extra_ctx: &Bytes) -> Self {
        match extra_ctx.is_empty() {
            true => LogRoom::default(),
            false => LogRoom::decode(extra_ctx.clone()).unwrap_or_default(),
        }
    }

    /// Encodes it for a message.
    pub(crate) fn to_extra_ctx(self) -> Bytes {
        self.encode_to_vec().into()
    }
}
