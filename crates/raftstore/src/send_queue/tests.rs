//! Tests of the order in which messages leave the queue.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_proto::eraftpb::Entry;
use strata_proto::stratapb::DataCommand;

use super::*;

const MIB: usize = 1 << 20;

fn queue() -> SendQueue {
    SendQueue::new(QueueLimits {
        messages: 100,
        bytes: 4 * MIB,
        frame_bytes: MIB,
        message_bytes: 8 * MIB,
    })
}

fn message(kind: MessageType, region_id: u64, index: u64, bytes: usize) -> RaftMessage {
    RaftMessage {
        region_id,
        message: Some(Message {
            msg_type: kind.into(),
            index,
            context: vec![0; bytes].into(),
            ..Message::default()
        }),
        ..RaftMessage::default()
    }
}

fn append(region_id: u64, index: u64, bytes: usize) -> RaftMessage {
    message(MessageType::MsgAppend, region_id, index, bytes)
}

#[derive(Default)]
struct Receiver {
    /// The region and index of each complete message.
    received: Vec<(u64, u64)>,
    partial: Option<Box<RaftMessage>>,
    partial_bytes: usize,
}

impl Receiver {
    fn read(&mut self, queue: &mut SendQueue) -> usize {
        let frame = queue.take();
        let bytes = frame.bytes();
        let mut messages = Vec::from_iter(frame.messages.into_iter().map(|(message, _)| message));
        if let Some(fragment) = frame.fragment {
            assert_ne!(fragment.message.is_some(), self.partial.is_some());
            self.partial = self.partial.take().or(fragment.message);
            self.partial_bytes += fragment.bytes;
            if let Some(message) = self.partial.take_if(|_| fragment.is_last) {
                assert_eq!(
                    std::mem::take(&mut self.partial_bytes),
                    message.encoded_len()
                );
                messages.push(*message);
            }
        }
        self.received.extend(
            messages
                .into_iter()
                .map(|one| (one.region_id, one.message.unwrap().index)),
        );
        bytes
    }

    fn drain(mut self, queue: &mut SendQueue) -> Vec<(u64, u64)> {
        while self.read(queue) > 0 {}
        assert_eq!((queue.bytes(), queue.backlogs.len()), (0, 0));
        self.received
    }
}

#[test]
fn small_messages_pass_large_appends_and_regions_take_turns() {
    let (mut queue, mut receiver) = (queue(), Receiver::default());
    for (region_id, index) in [(1, 1), (1, 2), (2, 1)] {
        assert!(queue.push(append(region_id, index, MIB)));
    }
    assert_eq!(receiver.read(&mut queue), QUANTUM_MIN);
    queue.push(append(1, 3, 0));
    queue.push(message(MessageType::MsgHeartbeat, 1, 0, 0));
    queue.push(append(3, 1, 100));
    assert_eq!(
        receiver.drain(&mut queue),
        [(1, 0), (3, 1), (1, 1), (2, 1), (1, 2), (1, 3)]
    );
}

#[test]
fn appends_that_delay_a_small_write_get_most_turns() {
    // Once the borrowed turns are used up, region 2 gets two turns of three.
    let urgent = "222222212222222122122122211";
    let fair = "121212121212222222222222222";
    for (commit, writes, regions) in [(0, 1, urgent), (21, 1, fair), (0, 0, fair)] {
        let mut queue = queue();
        for (region_id, count) in [(1, 6), (2, 20)] {
            assert!((0..count).all(|index| queue.push(append(region_id, index, MIB / 8))));
        }
        let mut small = append(2, 20, 0);
        let inner = small.message.as_mut().unwrap();
        let command = EntryCommand {
            commands: vec![DataCommand::default(); writes],
            ..EntryCommand::default()
        };
        inner.entries.push(Entry {
            index: 21,
            data: command.encode_to_vec().into(),
            ..Entry::default()
        });
        inner.commit = commit;
        assert!(queue.push(small));
        let received = Receiver::default().drain(&mut queue);
        let order = received.iter().map(|(region_id, _)| region_id.to_string());
        assert_eq!(String::from_iter(order), regions, "{commit}, {writes}");
    }
}

#[test]
fn full_queue_drops_only_bulk_data_and_its_successors() {
    let mut queue = queue();
    assert!(
        !queue.push(append(1, 1, 8 * MIB)),
        "the receiver would reject it"
    );
    assert!(queue.push(append(1, 1, 5 * MIB)), "the first always fits");
    assert!(!queue.push(append(1, 2, MIB)));
    assert!(queue.push(message(MessageType::MsgHeartbeat, 1, 0, 0)));
    assert!(queue.push(append(2, 1, 100)));
    let mut receiver = Receiver::default();
    receiver.read(&mut queue);
    assert!(!queue.push(append(1, 3, MIB)), "it fits, but follows a gap");
    assert_eq!(receiver.drain(&mut queue), [(1, 0), (2, 1), (1, 1)]);
    assert!(queue.push(append(1, 2, MIB)));
    let heartbeats = (0..200).filter(|_| queue.push(message(MessageType::MsgHeartbeat, 1, 0, 0)));
    assert_eq!(heartbeats.count(), 100);
    assert_eq!(queue.clear(), 101);
}

#[test]
fn quantum_follows_the_throughput() {
    let mut queue = queue();
    queue.push(append(1, 1, 5 * MIB));
    Receiver::default().drain(&mut queue);
    for (kib, follows_bulk) in [(512, true), (32, false)] {
        queue.pulse(Pulse::default(), false);
        assert_eq!(
            (
                queue.quantum() >> 10,
                queue.take().pulse.unwrap().follows_bulk
            ),
            (kib, follows_bulk)
        );
    }
}

#[test]
fn accepted_appends_arrive_in_their_regions_order() {
    for seed in 0..50 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (mut queue, mut receiver, mut sent) = (queue(), Receiver::default(), Vec::new());
        for index in 0..500 {
            let (region_id, bytes) = (rng.random_range(1..5), 1 << rng.random_range(0..21));
            match rng.random_range(0..20) {
                0 => queue.pulse(Pulse::default(), false),
                1..12 => _ = receiver.read(&mut queue),
                _ => sent.extend(
                    queue
                        .push(append(region_id, index, bytes))
                        .then_some((region_id, index)),
                ),
            }
        }
        let mut received = receiver.drain(&mut queue);
        received.sort_by_key(|(region_id, _)| *region_id);
        sent.sort_unstable();
        assert_eq!(received, sent, "seed {seed}");
    }
}
