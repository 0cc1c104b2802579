//! The simulated network. It decides when messages arrive, and counts the messages.
//!
//! The faults are modelled on the network of MIT 6.824:
//! * A server can be disconnected, and a link can be cut in one direction.
//! * `unreliable` drops 10 % of requests and responses, and delays requests by up to 26 ms.
//! * `long_reordering` delays responses by up to 2.2 s.
//! * `long_delays` makes a sender wait for up to 7 s to learn that its call failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_proto::eraftpb::{Message, MessageType};
use strata_raft::PeerId;

/// Percentage of requests and responses that the unreliable network drops.
const DROP_PERCENT: u32 = 10;
/// Longest delay of a request on the unreliable network.
const UNRELIABLE_DELAY_MS_MAX: u64 = 26;

/// The network faults that are enabled.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// Servers that are disconnected from all others.
    pub disconnected: BTreeSet<PeerId>,
    /// Links cut in one direction, (from, to).
    pub cut: BTreeSet<(PeerId, PeerId)>,
    /// Drops 10 % of requests and responses, and delays requests by 0 to 26 ms.
    pub unreliable: bool,
    /// Delays two out of three responses by 200 ms to 2.2 s.
    pub long_reordering: bool,
    /// Whether a sender may have to wait for up to 7 s to learn that its request was lost. By
    /// default, it waits for at most 100 ms.
    pub long_delays: bool,
    /// Percent of messages that arrive twice.
    pub duplicate_percent: u32,
    /// Minimum and maximum latency without faults, in microseconds. If the two values differ,
    /// messages can be reordered.
    pub latency_us: (u64, u64),
}

/// What happens to one message.
#[derive(Debug, Default)]
pub struct Fate {
    /// The delay of each delivery. A lost message has no deliveries, and a duplicated message has
    /// two.
    pub arrivals: Vec<Duration>,
    /// If the message is lost, the delay until the requester learns that its call failed.
    pub failure: Option<Duration>,
}

/// Returns true for a request and false for a response.
pub fn is_request(kind: MessageType) -> bool {
    !matches!(
        kind,
        MessageType::MsgAppendResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgReadIndexResp
    )
}

impl Network {
    /// Returns whether messages can get from one server to another.
    pub fn is_open(&self, from: PeerId, to: PeerId) -> bool {
        !self.disconnected.contains(&from)
            && !self.disconnected.contains(&to)
            && !self.cut.contains(&(from, to))
    }

    /// Decides whether and when a message arrives.
    pub fn fate(&self, message: &Message, rng: &mut ChaCha8Rng) -> Fate {
        if !self.is_open(message.from, message.to) {
            let delay_ms_max = if self.long_delays { 7_000 } else { 100 };
            let after = Duration::from_millis(rng.random_range(0..delay_ms_max));
            return Fate {
                arrivals: Vec::new(),
                failure: Some(after),
            };
        }
        let request = is_request(message.msg_type());
        let mut flight = Duration::from_micros(
            rng.random_range(self.latency_us.0..=self.latency_us.1.max(self.latency_us.0)),
        );
        if self.unreliable {
            if request {
                flight += Duration::from_millis(rng.random_range(0..=UNRELIABLE_DELAY_MS_MAX));
            }
            if rng.random_range(0..100) < DROP_PERCENT {
                return Fate {
                    arrivals: Vec::new(),
                    failure: Some(flight),
                };
            }
        }
        if self.long_reordering && !request && rng.random_range(0..900) < 600 {
            flight += Duration::from_millis(200 + rng.random_range(0..2_000));
        }
        let mut arrivals = vec![flight];
        if self.duplicate_percent > 0 && rng.random_range(0..100) < self.duplicate_percent {
            arrivals.push(flight + Duration::from_micros(rng.random_range(0..200_000)));
        }
        Fate {
            arrivals,
            failure: None,
        }
    }
}

/// Counts of the messages sent since the start.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    /// Number of requests: appends, votes, pre-votes, snapshots, heartbeats, read indexes and
    /// leader transfers. Responses are not counted.
    pub calls: u64,
    /// Number of requests that were caused by commands or elections. This count excludes pre-votes
    /// and heartbeats. It also excludes appends that only replicate or commit a new leader's empty
    /// entry.
    pub busy_calls: u64,
    /// `busy_calls` by message type.
    pub busy_by_kind: BTreeMap<i32, u64>,
    /// Total encoded size of all messages. Responses are included, as in MIT 6.824.
    pub bytes: u64,
}

/// Information from the sender's log that determines whether a message counts in `busy_calls`.
#[derive(Clone, Copy, Debug)]
pub struct SendContext {
    /// Whether the entry at the message's commit index is a leader's empty entry.
    pub commit_is_no_op: bool,
}

impl Counters {
    /// Counts one message at the moment it is sent.
    pub fn on_send(&mut self, message: &Message, context: SendContext) {
        self.bytes += prost::Message::encoded_len(message) as u64;
        if !is_request(message.msg_type()) {
            return;
        }
        self.calls += 1;
        let idle = match message.msg_type() {
            MessageType::MsgRequestPreVote => true,
            // Heartbeats are excluded from `busy_calls`, because they are sent on a timer
            // regardless of proposals. Reads also trigger heartbeats, but no scenario with an RPC
            // limit performs reads.
            MessageType::MsgHeartbeat => true,
            MessageType::MsgAppend if message.entries.is_empty() => context.commit_is_no_op,
            MessageType::MsgAppend => message.entries.iter().all(|entry| entry.data.is_empty()),
            _ => false,
        };
        if !idle {
            self.busy_calls += 1;
            *self.busy_by_kind.entry(message.msg_type).or_default() += 1;
        }
    }
}

/// Renders a message as one line.
pub fn render(message: &Message) -> String {
    let entries: Vec<_> = message
        .entries
        .iter()
        .map(|entry| (entry.term, entry.index))
        .collect();
    format!(
        "{} -> {} {:?} term {} prev {}@{} commit {} reject {} {entries:?}",
        message.from,
        message.to,
        message.msg_type(),
        message.term,
        message.index,
        message.log_term,
        message.commit,
        message.reject
    )
}
