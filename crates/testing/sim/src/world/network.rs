//! The simulated network between stores.
//!
//! The network decides when and how many times each Raft message is delivered. It first checks
//! whether the link is cut. It then applies the filters in the order in which they were added, and
//! finally the random conditions. As on a TCP stream, the messages of one link stay in order,
//! unless they are deliberately reordered.
//!
//! A pair of stores may also have a [`Link`], which messages cross first (`cluster::streams`).
//! Here, they count as sent once they have crossed it.
//!
//! Invariants:
//! * A message that is sent while its link is cut is never delivered. Messages sent earlier still
//!   arrive.
//! * All randomness comes from the generator that is passed in.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_proto::eraftpb::MessageType;
use strata_proto::raft_serverpb::RaftMessage;

use super::link::{Link, Wire};

/// Random delay, loss, duplication and reordering of messages.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NetworkConditions {
    /// Minimum and maximum transmission time.
    pub delay: (Duration, Duration),
    /// Fraction of messages that are lost, from 0 to 1.
    pub lost: f64,
    /// Fraction of messages that arrive twice.
    pub duplicated: f64,
    /// Fraction of messages that are delayed by up to `reorder_delay_max`, so that later messages
    /// overtake them.
    pub reordered: f64,
    /// Maximum extra delay of a reordered message.
    pub reorder_delay_max: Duration,
}

impl NetworkConditions {
    /// Returns conditions with short delays, no loss and no reordering.
    #[must_use]
    pub fn reliable() -> Self {
        NetworkConditions {
            delay: (Duration::from_micros(100), Duration::from_micros(900)),
            lost: 0.0,
            duplicated: 0.0,
            reordered: 0.0,
            reorder_delay_max: Duration::ZERO,
        }
    }

    /// Returns conditions that drop a tenth of the messages, duplicate some, reorder a third, and
    /// delay each by up to 27 ms. The model is the "unreliable" network of the 6.824 labs.
    #[must_use]
    pub fn unreliable() -> Self {
        NetworkConditions {
            delay: (Duration::from_micros(100), Duration::from_millis(27)),
            lost: 0.1,
            duplicated: 0.05,
            reordered: 0.33,
            reorder_delay_max: Duration::from_millis(200),
        }
    }
}

/// A message as filters see it.
#[derive(Clone, Copy, Debug)]
pub struct Envelope<'a> {
    /// The sending store.
    pub from: u64,
    /// The receiving store.
    pub to: u64,
    /// The message.
    pub message: &'a RaftMessage,
}

impl Envelope<'_> {
    /// Returns the type of the Raft message, or `None` if the envelope carries none.
    #[must_use]
    pub fn kind(&self) -> Option<MessageType> {
        self.message
            .message
            .as_ref()
            .map(|message| message.msg_type())
    }
}

/// What a filter does with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterAction {
    /// Passes the message on to the next filter.
    Pass,
    /// Drops the message.
    Drop,
    /// Delivers one more copy.
    Duplicate,
    /// Delays the message, so that later messages may overtake it.
    Delay(Duration),
}

/// Identifies a filter, so that it can be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FilterId(u64);

type Filter = Box<dyn FnMut(&Envelope<'_>) -> FilterAction>;

/// The delay of each delivered copy of a message. Empty if the message is lost.
pub type Deliveries = Vec<Duration>;

/// The simulated network between stores.
pub struct Network {
    conditions: NetworkConditions,
    cut: BTreeSet<(u64, u64)>,
    /// Minimum and maximum extra delay of slow links, by direction.
    slow: BTreeMap<(u64, u64), (Duration, Duration)>,
    pub(crate) wires: BTreeMap<(u64, u64), Wire>,
    /// The wires that carry everything that a store sends, before its links do.
    pub(crate) uplinks: BTreeMap<u64, Wire>,
    /// The bytes that each store has sent or received over wires.
    traffic: BTreeMap<u64, Arc<AtomicU64>>,
    filters: BTreeMap<FilterId, Filter>,
    next_filter: u64,
    /// For each link, the arrival time of the last message that was not reordered. Later messages
    /// must not overtake that message.
    last_arrival: BTreeMap<(u64, u64), Duration>,
    sent: u64,
    lost: u64,
}

impl Network {
    /// Creates a network with no cut links and no filters.
    #[must_use]
    pub fn new(conditions: NetworkConditions) -> Self {
        Network {
            conditions,
            cut: BTreeSet::new(),
            slow: BTreeMap::new(),
            wires: BTreeMap::new(),
            uplinks: BTreeMap::new(),
            traffic: BTreeMap::new(),
            filters: BTreeMap::new(),
            next_filter: 0,
            last_arrival: BTreeMap::new(),
            sent: 0,
            lost: 0,
        }
    }

    /// Returns the current network conditions.
    #[must_use]
    pub fn conditions(&self) -> NetworkConditions {
        self.conditions
    }

    /// Sets the network conditions for future messages.
    pub fn set_conditions(&mut self, conditions: NetworkConditions) {
        self.conditions = conditions;
    }

    /// Sets the link between two stores, in both directions.
    pub fn set_link(&mut self, one: u64, other: u64, link: Link) {
        for ends in [(one, other), (other, one)] {
            self.wires.entry(ends).or_insert(Wire::new(link)).link = link;
        }
    }

    /// Returns the number of bytes that one direction of a [`Link`] has carried.
    #[must_use]
    pub fn carried_bytes(&self, from: u64, to: u64) -> u64 {
        self.wires[&(from, to)].carried_bytes
    }

    /// Returns how long a frame takes to cross a [`Link`], or zero if there is none.
    pub(crate) fn transmit(
        &mut self,
        now: Duration,
        ends: (u64, u64),
        bytes: usize,
        rng: &mut ChaCha8Rng,
    ) -> Duration {
        let Some(wire) = self.wires.get_mut(&ends) else {
            return Duration::ZERO;
        };
        let transit = wire.transmit(now, bytes, rng);
        self.traffic(ends.1)
            .fetch_add(bytes as u64, Ordering::Relaxed);
        transit + self.send_out(now, ends.0, bytes, rng)
    }

    /// Makes a store's links and its clients share one uplink.
    pub fn set_uplink(&mut self, id: u64, link: Link) {
        self.uplinks.insert(id, Wire::new(link));
    }

    /// Sends bytes through a store's uplink, as to a client. Returns the time until they have left it.
    pub fn send_out(
        &mut self,
        now: Duration,
        id: u64,
        bytes: usize,
        rng: &mut ChaCha8Rng,
    ) -> Duration {
        self.traffic(id).fetch_add(bytes as u64, Ordering::Relaxed);
        let uplink = self.uplinks.get_mut(&id);
        uplink.map_or(Duration::ZERO, |wire| wire.transmit(now, bytes, rng))
    }

    /// Returns the counter of a store's bytes.
    pub(crate) fn traffic(&mut self, id: u64) -> &Arc<AtomicU64> {
        self.traffic.entry(id).or_default()
    }

    /// Cuts one direction of a link.
    pub fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to));
    }

    /// Cuts both directions of a link.
    pub fn cut_both(&mut self, one: u64, other: u64) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Cuts the links between a store and all other stores in `stores`.
    pub fn isolate(&mut self, store: u64, stores: &[u64]) {
        for other in stores.iter().filter(|other| **other != store) {
            self.cut_both(store, *other);
        }
    }

    /// Cuts every link between stores of different groups.
    pub fn partition(&mut self, groups: &[&[u64]]) {
        for (index, group) in groups.iter().enumerate() {
            for others in &groups[index + 1..] {
                for one in *group {
                    for other in *others {
                        self.cut_both(*one, *other);
                    }
                }
            }
        }
    }

    /// Adds a random delay within these bounds to one direction of a link.
    pub fn slow_down(&mut self, from: u64, to: u64, by: (Duration, Duration)) {
        self.slow.insert((from, to), by);
    }

    /// Heals one direction of a link, so that it is neither cut nor slow.
    pub fn heal_link(&mut self, from: u64, to: u64) {
        self.cut.remove(&(from, to));
        self.slow.remove(&(from, to));
    }

    /// Heals all cut and slow links. Filters and network conditions are unchanged.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.slow.clear();
    }

    /// Returns whether any link is cut in either direction.
    #[must_use]
    pub fn has_cuts(&self) -> bool {
        !self.cut.is_empty()
    }

    /// Draws the transmission time of a stream frame.
    pub(crate) fn frame_delay(&self, from: u64, to: u64, rng: &mut ChaCha8Rng) -> Duration {
        between(rng, self.conditions.delay) + self.slowness((from, to), rng)
    }

    fn slowness(&self, link: (u64, u64), rng: &mut ChaCha8Rng) -> Duration {
        let slow = self.slow.get(&link);
        slow.map_or(Duration::ZERO, |by| between(rng, *by))
    }

    /// Draws one delay for a batch of messages that are sent together, and counts them as sent.
    ///
    /// A common delay is not possible if the messages may be lost, duplicated, reordered or
    /// filtered. In that case, this method counts nothing and returns `None`, and the caller must
    /// pass each message to [`Self::deliveries`].
    pub(crate) fn common_arrival(
        &mut self,
        now: Duration,
        (from, to): (u64, u64),
        count: u64,
        rng: &mut ChaCha8Rng,
    ) -> Option<Duration> {
        let conditions = self.conditions;
        let chance =
            conditions.lost > 0.0 || conditions.duplicated > 0.0 || conditions.reordered > 0.0;
        if chance || !self.filters.is_empty() || self.is_cut(from, to) {
            return None;
        }
        self.sent += count;
        let slow = self.slowness((from, to), rng);
        let delay = between(rng, conditions.delay) + slow;
        let last_arrival = self.last_arrival.entry((from, to)).or_default();
        Some(in_order(last_arrival, now, delay))
    }

    /// Returns whether this direction of the link is cut.
    #[must_use]
    pub fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Adds a filter after the existing ones.
    pub fn add_filter(
        &mut self,
        filter: impl FnMut(&Envelope<'_>) -> FilterAction + 'static,
    ) -> FilterId {
        self.next_filter += 1;
        let id = FilterId(self.next_filter);
        self.filters.insert(id, Box::new(filter));
        id
    }

    /// Removes a filter, if it still exists.
    pub fn remove_filter(&mut self, id: FilterId) {
        self.filters.remove(&id);
    }

    /// Returns the number of messages sent, and how many of them were lost.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.sent, self.lost)
    }

    /// Decides whether, how often and when a message is delivered.
    pub fn deliveries(
        &mut self,
        now: Duration,
        envelope: &Envelope<'_>,
        rng: &mut ChaCha8Rng,
    ) -> Deliveries {
        self.sent += 1;
        let mut copies = 1;
        let mut extra = Duration::ZERO;
        let mut lost = self.is_cut(envelope.from, envelope.to);
        for filter in self.filters.values_mut() {
            match filter(envelope) {
                FilterAction::Pass => {}
                FilterAction::Drop => lost = true,
                FilterAction::Duplicate => copies += 1,
                FilterAction::Delay(delay) => extra += delay,
            }
        }
        let conditions = self.conditions;
        lost |= conditions.lost > 0.0 && rng.random_bool(conditions.lost);
        if lost {
            self.lost += 1;
            return Vec::new();
        }
        if conditions.duplicated > 0.0 && rng.random_bool(conditions.duplicated) {
            copies += 1;
        }
        (0..copies)
            .map(|_| self.arrival(now, envelope, extra, rng))
            .collect()
    }

    fn arrival(
        &mut self,
        now: Duration,
        envelope: &Envelope<'_>,
        extra: Duration,
        rng: &mut ChaCha8Rng,
    ) -> Duration {
        let conditions = self.conditions;
        let link = (envelope.from, envelope.to);
        let slow = self.slowness(link, rng);
        let delay = between(rng, conditions.delay) + extra + slow;
        if conditions.reordered > 0.0 && rng.random_bool(conditions.reordered) {
            return delay + between(rng, (Duration::ZERO, conditions.reorder_delay_max));
        }
        if extra > Duration::ZERO {
            return delay;
        }
        in_order(self.last_arrival.entry(link).or_default(), now, delay)
    }
}

/// Extends a message's delay so that it does not overtake the previous message, and updates
/// `last_arrival`.
pub(crate) fn in_order(last_arrival: &mut Duration, now: Duration, delay: Duration) -> Duration {
    *last_arrival = (*last_arrival).max(now + delay);
    *last_arrival - now
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network")
            .field("conditions", &self.conditions)
            .field("cut", &self.cut)
            .field("filters", &self.filters.len())
            .finish_non_exhaustive()
    }
}

/// Draws a random duration within the inclusive bounds.
pub(crate) fn between(rng: &mut ChaCha8Rng, (least, most): (Duration, Duration)) -> Duration {
    let (least, most) = (least.as_nanos() as u64, most.as_nanos() as u64);
    Duration::from_nanos(rng.random_range(least..=most.max(least)))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use strata_proto::eraftpb::Message;

    use super::*;

    fn message(kind: MessageType) -> RaftMessage {
        let mut inner = Message::default();
        inner.set_msg_type(kind);
        RaftMessage {
            message: Some(inner),
            ..RaftMessage::default()
        }
    }

    #[test]
    fn cut_link_drops_messages_in_one_direction_until_healed() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut network = Network::new(NetworkConditions::reliable());
        let message = message(MessageType::MsgHeartbeat);
        let there = Envelope {
            from: 1,
            to: 2,
            message: &message,
        };
        let back = Envelope {
            from: 2,
            to: 1,
            message: &message,
        };
        network.cut(1, 2);
        assert!(
            network
                .deliveries(Duration::ZERO, &there, &mut rng)
                .is_empty()
        );
        assert_eq!(network.deliveries(Duration::ZERO, &back, &mut rng).len(), 1);
        network.partition(&[&[1], &[2, 3]]);
        assert!(
            network
                .deliveries(Duration::ZERO, &back, &mut rng)
                .is_empty()
        );
        assert!(!network.is_cut(2, 3));
        network.heal();
        assert_eq!(
            network.deliveries(Duration::ZERO, &there, &mut rng).len(),
            1
        );
        assert_eq!(network.counts(), (4, 2));
    }

    #[test]
    fn reliable_link_delivers_messages_in_order() {
        let mut rng = ChaCha8Rng::seed_from_u64(2);
        let mut network = Network::new(NetworkConditions::reliable());
        let message = message(MessageType::MsgAppend);
        let envelope = Envelope {
            from: 1,
            to: 2,
            message: &message,
        };
        let mut last = Duration::ZERO;
        for step in 0..1_000 {
            let now = Duration::from_micros(step);
            let at = now + network.deliveries(now, &envelope, &mut rng)[0];
            assert!(at >= last, "overtaken at step {step}");
            last = at;
        }
    }

    #[test]
    fn filter_can_drop_or_duplicate_messages_by_type() {
        let mut rng = ChaCha8Rng::seed_from_u64(3);
        let mut network = Network::new(NetworkConditions::reliable());
        let (append, vote) = (
            message(MessageType::MsgAppend),
            message(MessageType::MsgRequestVote),
        );
        let drop_appends = network.add_filter(|envelope| match envelope.kind() {
            Some(MessageType::MsgAppend) => FilterAction::Drop,
            _ => FilterAction::Duplicate,
        });
        let at = |message| Envelope {
            from: 1,
            to: 2,
            message,
        };
        assert!(
            network
                .deliveries(Duration::ZERO, &at(&append), &mut rng)
                .is_empty()
        );
        assert_eq!(
            network
                .deliveries(Duration::ZERO, &at(&vote), &mut rng)
                .len(),
            2
        );
        network.remove_filter(drop_appends);
        assert_eq!(
            network
                .deliveries(Duration::ZERO, &at(&append), &mut rng)
                .len(),
            1
        );
    }
}
