//! Orders the messages that wait for the stream to one other store, so that small ones do not wait
//! behind large ones. Each [`Frame`] holds, in this order:
//!
//! 1. The pulse, and the *express* messages: all but appends, and appends up to one *quantum* in
//!    total. While the link keeps up, all small messages are express, and keep their order.
//! 2. One quantum of the other small appends. Their regions take turns.
//! 3. One fragment of a large append. Their regions take turns too, with one append at a time, so
//!    the receiver needs only one buffer. A region whose large appends delay a small write gets
//!    most of these turns for a while.
//!
//! A quantum is what the stream has recently carried in 10 ms. The driver lets the operating system
//! queue no more than that.
//!
//! Invariant: a region's appends stay in order. Otherwise the follower would reject them, and they
//! would be sent again.

use std::collections::{BTreeMap, VecDeque};

use prost::Message as _;
use strata_proto::eraftpb::{Message, MessageType};
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{EntryCommand, Pulse};

use crate::traffic::Traffic;

/// The quantum of a slow or idle stream.
const QUANTUM_MIN: usize = 32 << 10;
const QUANTA_PER_PULSE: usize = 10;
/// An append of up to this many quanta is sent whole, because fragments cost two copies.
const WHOLE_QUANTA_MAX: usize = 4;
/// If more than this many bytes are sent between two pulses, they may delay the second one. That
/// excuses its delay, unless the link usually carries as much.
const BULK_BYTES: usize = 64 << 10;
/// Urgent appends get this many turns in a row. Then the region that has waited longest gets one.
const URGENT_TURNS_MAX: usize = 7;
/// A backlog can borrow this many urgent turns, and each ordinary turn repays one. So one that
/// stays urgent gets at most twice its share.
const BORROWED_TURNS_MAX: usize = 16;
/// A write of up to this size makes the appends that it waits for urgent.
pub(crate) const SMALL_WRITE_BYTES: usize = 4 << 10;

/// A message with its encoded length.
type Measured = (RaftMessage, usize);

/// Limits of a [`SendQueue`]. The express messages and the others each have their own budget.
#[derive(Debug, Clone, Copy)]
pub struct QueueLimits {
    /// Maximum number of queued messages.
    pub messages: usize,
    /// Maximum total size of the queued messages.
    pub bytes: usize,
    /// Maximum total size of a frame's messages, unless there is only one.
    pub frame_bytes: usize,
    /// Maximum size of one message. The receiver rejects larger ones.
    pub message_bytes: usize,
}

/// The contents of one write.
#[derive(Debug, Default)]
pub struct Frame {
    /// The newest pulse.
    pub pulse: Option<Pulse>,
    /// Whole messages, each with its encoded length.
    pub messages: Vec<(RaftMessage, usize)>,
    /// The next part of a large append.
    pub fragment: Option<Fragment>,
}

/// A part of an encoded message, or all of it.
#[derive(Debug)]
pub struct Fragment {
    /// The message, only in its first fragment.
    pub message: Option<Box<RaftMessage>>,
    /// Size of this fragment.
    pub bytes: usize,
    /// Whether this fragment completes the message.
    pub is_last: bool,
}

impl Frame {
    /// Returns whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pulse.is_none() && self.messages.is_empty() && self.fragment.is_none()
    }

    /// Returns the size of the messages and the fragment.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let whole: usize = self.messages.iter().map(|(_, bytes)| bytes).sum();
        whole + self.fragment.as_ref().map_or(0, |fragment| fragment.bytes)
    }
}

/// A region's appends that are not express.
#[derive(Debug, Default)]
struct Backlog {
    appends: VecDeque<Measured>,
    /// Whether an append was dropped, which makes its successors useless.
    has_gap: bool,
    /// The number of appends up to the last one with a small write.
    urgent: usize,
    borrowed_turns: usize,
}

impl Backlog {
    fn push(&mut self, message: RaftMessage, bytes: usize) {
        let is_urgent = message.message.as_ref().is_some_and(has_small_write);
        self.appends.push_back((message, bytes));
        if is_urgent {
            self.urgent = self.appends.len();
        }
    }

    fn pop(&mut self) -> Option<Measured> {
        self.urgent = self.urgent.saturating_sub(1);
        self.appends.pop_front()
    }
}

/// Returns whether a small write waits for this append. Nobody waits for a committed entry, or for a
/// log compaction, which every region under a bulk load proposes often.
fn has_small_write(append: &Message) -> bool {
    append.entries.iter().any(|entry| {
        entry.index > append.commit
            && entry.data.len() <= SMALL_WRITE_BYTES
            && EntryCommand::decode(entry.data.clone())
                .is_ok_and(|entry| !entry.commands.is_empty())
    })
}

#[derive(Debug, Default)]
struct QueueUsage {
    messages: usize,
    bytes: usize,
}

impl QueueUsage {
    /// The first message always fits, so that an entry can exceed the size limit.
    fn admit(&mut self, bytes: usize, limits: &QueueLimits) -> bool {
        let fits = self.messages == 0
            || self.messages < limits.messages && self.bytes + bytes <= limits.bytes;
        if fits {
            self.messages += 1;
            self.bytes += bytes;
        }
        fits
    }

    fn release(&mut self, bytes: usize) {
        assert!(
            bytes <= self.bytes,
            "a message of {bytes} bytes leaves {self:?}"
        );
        self.messages -= 1;
        self.bytes -= bytes;
    }
}

/// The bounded queue of one stream. It does no I/O, so the simulator runs it too.
#[derive(Debug)]
pub struct SendQueue {
    limits: QueueLimits,
    quantum: usize,
    bytes_since_pulse: usize,
    /// The bytes that were queued since the last pulse. They measure the load better than the bytes
    /// that were sent, which come in bursts after each lost packet.
    pushed_since_pulse: u64,
    traffic: Traffic,
    pulse: Option<Pulse>,
    express: VecDeque<Measured>,
    express_budget: QueueUsage,
    /// Each of these regions is in exactly one of `small_turns`, `large_turns` and `fragmenting`.
    backlogs: BTreeMap<u64, Backlog>,
    backlog_budget: QueueUsage,
    small_turns: VecDeque<u64>,
    large_turns: VecDeque<u64>,
    /// The number of large turns in a row that urgent appends have had.
    urgent_turns: usize,
    /// The region whose append is partly sent, and the number of bytes left.
    fragmenting: Option<(u64, usize)>,
}

impl SendQueue {
    /// Creates an empty queue.
    #[must_use]
    pub fn new(limits: QueueLimits) -> Self {
        SendQueue {
            limits,
            quantum: QUANTUM_MIN.min(limits.frame_bytes),
            bytes_since_pulse: 0,
            pushed_since_pulse: 0,
            traffic: Traffic::default(),
            pulse: None,
            express: VecDeque::new(),
            express_budget: QueueUsage::default(),
            backlogs: BTreeMap::new(),
            backlog_budget: QueueUsage::default(),
            small_turns: VecDeque::new(),
            large_turns: VecDeque::new(),
            urgent_turns: 0,
            fragmenting: None,
        }
    }

    /// Starts a new stream.
    pub fn connect(&mut self) {
        if let Some((region_id, _)) = self.fragmenting.take() {
            self.await_turn(region_id);
        }
    }

    /// Drops all messages of a broken stream, and returns how many there were.
    pub fn clear(&mut self) -> usize {
        let old = std::mem::replace(self, SendQueue::new(self.limits));
        // Keep the record of the link's usual traffic. It is learned only while the link is calm,
        // so a lossy link, which often breaks its stream, could never learn it again.
        self.traffic = old.traffic;
        old.express_budget.messages + old.backlog_budget.messages
    }

    /// Returns the number of bytes that wait.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.express_budget.bytes
            + self.backlog_budget.bytes
            + self.fragmenting.map_or(0, |(_, left)| left)
    }

    /// Returns how many bytes the stream carries in about 10 ms.
    #[must_use]
    pub fn quantum(&self) -> usize {
        self.quantum
    }

    /// Adds a message. Returns false if it was dropped.
    pub fn push(&mut self, message: RaftMessage) -> bool {
        let (region_id, bytes) = (message.region_id, message.encoded_len());
        if prost::length_delimiter_len(bytes) + bytes > self.limits.message_bytes {
            return false;
        }
        self.pushed_since_pulse += bytes as u64;
        let is_append = message
            .message
            .as_ref()
            .is_some_and(|inner| inner.msg_type() == MessageType::MsgAppend);
        let backlog = self.backlogs.get_mut(&region_id);
        if !is_append || backlog.is_none() && self.express_budget.bytes + bytes <= self.quantum {
            let fits = self.express_budget.admit(bytes, &self.limits);
            if fits {
                self.express.push_back((message, bytes));
            }
            return fits;
        }
        if let Some(backlog) = backlog {
            backlog.has_gap = backlog.has_gap || !self.backlog_budget.admit(bytes, &self.limits);
            if !backlog.has_gap {
                backlog.push(message, bytes);
            }
            return !backlog.has_gap;
        }
        let fits = self.backlog_budget.admit(bytes, &self.limits);
        if fits {
            self.backlogs
                .entry(region_id)
                .or_default()
                .push(message, bytes);
            self.await_turn(region_id);
        }
        fits
    }

    /// Adds a pulse, which replaces a waiting one. Pulses are regular, so they also serve as the
    /// queue's clock. `is_blocked` says whether the stream accepts no more data at the moment.
    pub fn pulse(&mut self, mut pulse: Pulse, is_blocked: bool) {
        let sent = std::mem::take(&mut self.bytes_since_pulse);
        self.quantum = (sent / QUANTA_PER_PULSE)
            .max(QUANTUM_MIN)
            .min(self.limits.frame_bytes);
        let pushed = std::mem::take(&mut self.pushed_since_pulse);
        let has_risen = self.traffic.record(pushed, pulse.is_link_calm);
        pulse.follows_bulk |= has_risen && sent + self.bytes() >= BULK_BYTES
            || self.pulse.as_ref().is_some_and(|old| old.follows_bulk);
        pulse.was_blocked = is_blocked;
        self.pulse = Some(pulse);
    }

    /// Takes the contents of the next write.
    pub fn take(&mut self) -> Frame {
        let mut total = 0;
        let fitting = self.express.iter().take_while(|(_, bytes)| {
            total += bytes;
            total <= self.limits.frame_bytes
        });
        let count = fitting.count().max(1).min(self.express.len());
        let mut frame = Frame {
            pulse: self.pulse.take(),
            messages: self.express.drain(..count).collect(),
            fragment: None,
        };
        for (_, bytes) in &frame.messages {
            self.express_budget.release(*bytes);
        }
        // A region's backlog must not pass its express appends.
        if self.express.is_empty() && !self.backlogs.is_empty() {
            self.take_small(&mut frame);
            frame.fragment = self.take_fragment();
        }
        self.bytes_since_pulse += frame.bytes();
        frame
    }

    fn take_small(&mut self, frame: &mut Frame) {
        let mut total = frame.bytes();
        let end = total + self.quantum;
        while total < end
            && let Some(&region_id) = self.small_turns.front()
        {
            total += self.backlogs[&region_id].appends[0].1;
            if total > self.limits.frame_bytes {
                break;
            }
            self.small_turns.pop_front();
            frame.messages.push(self.pop(region_id));
            self.await_turn(region_id);
        }
    }

    fn take_fragment(&mut self) -> Option<Fragment> {
        let (region_id, left, message) = match self.fragmenting.take() {
            Some((region_id, left)) => (region_id, left, None),
            None => {
                let region_id = self.next_large_turn()?;
                let (message, bytes) = self.pop(region_id);
                (region_id, bytes, Some(Box::new(message)))
            }
        };
        let is_whole = message.is_some() && left <= WHOLE_QUANTA_MAX * self.quantum;
        let bytes = if is_whole {
            left
        } else {
            left.min(self.quantum)
        };
        let is_last = bytes == left;
        match is_last {
            true => self.await_turn(region_id),
            false => self.fragmenting = Some((region_id, left - bytes)),
        }
        Some(Fragment {
            message,
            bytes,
            is_last,
        })
    }

    fn next_large_turn(&mut self) -> Option<u64> {
        let is_urgent = |region_id| {
            let backlog = &self.backlogs[region_id];
            backlog.urgent > 0 && backlog.borrowed_turns < BORROWED_TURNS_MAX
        };
        let urgent = self
            .large_turns
            .iter()
            .position(is_urgent)
            .filter(|_| self.urgent_turns < URGENT_TURNS_MAX);
        self.urgent_turns = urgent.map_or(0, |_| self.urgent_turns + 1);
        let region_id = self.large_turns.remove(urgent.unwrap_or(0))?;
        let borrowed = &mut self.backlogs.get_mut(&region_id)?.borrowed_turns;
        *borrowed = urgent.map_or(borrowed.saturating_sub(1), |_| *borrowed + 1);
        Some(region_id)
    }

    fn pop(&mut self, region_id: u64) -> Measured {
        let backlog = self.backlogs.get_mut(&region_id);
        let append = backlog.and_then(Backlog::pop);
        let append =
            append.unwrap_or_else(|| panic!("region {region_id} has a turn, but no append"));
        self.backlog_budget.release(append.1);
        append
    }

    /// Queues a region for its next turn, or ends its backlog.
    fn await_turn(&mut self, region_id: u64) {
        match self.backlogs[&region_id].appends.front() {
            None => drop(self.backlogs.remove(&region_id)),
            Some((_, bytes)) if *bytes <= self.quantum => self.small_turns.push_back(region_id),
            Some(_) => self.large_turns.push_back(region_id),
        }
    }
}

#[cfg(test)]
mod tests;
