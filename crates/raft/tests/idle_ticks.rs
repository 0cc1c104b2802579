//! Tests that idle ticks can be skipped in bulk.
//!
//! Two replicas have the same seed and the same inputs. One receives every tick, and the other
//! skips the ticks that it reports as idle. Both replicas must always behave identically.

use std::collections::VecDeque;
use std::time::Duration;

use strata_proto::eraftpb::{Message, MessageType};
use strata_raft::{Config, MemStorage, RawNode, Role};

const TICK: Duration = Duration::from_millis(50);

struct Node {
    raft: RawNode<MemStorage>,
    storage: MemStorage,
    now: Duration,
}

impl Node {
    fn new(voters: &[u64], pre_vote: bool, seed: u64) -> Node {
        let storage = MemStorage::new_with_conf_state(voters.to_vec(), Vec::new());
        let config = Config {
            id: 1,
            pre_vote,
            seed,
            quiet_after_start: false,
            ..Config::default()
        };
        let raft = RawNode::new(&config, storage.clone(), Duration::ZERO).unwrap();
        let now = Duration::ZERO;
        Node { raft, storage, now }
    }

    /// Processes and syncs all Readys, and returns their messages.
    fn sent(&mut self) -> Vec<Message> {
        let mut sent = Vec::new();
        while self.raft.has_ready() {
            let mut ready = self.raft.ready(self.now);
            self.storage.append(&ready.entries);
            if let Some(hard_state) = ready.hard_state {
                self.storage.set_hard_state(hard_state);
            }
            sent.append(&mut ready.messages);
            sent.append(&mut ready.persisted_messages);
            let number = ready.number;
            self.raft.advance_append_async(ready);
            self.raft.on_persist_ready(number);
        }
        sent
    }

    fn tick(&mut self) -> Vec<Message> {
        self.now += TICK;
        self.raft.tick(self.now);
        self.sent()
    }

    fn step(&mut self, message: Message) -> Vec<Message> {
        // Both replicas refuse stale and invalid messages, so errors are ignored.
        let _ = self.raft.step(self.now, message);
        self.sent()
    }
}

/// Returns the other peers' responses to the messages in `sent`. The peers grant every vote
/// request, and acknowledge every append and heartbeat.
fn responses(sent: &[Message]) -> Vec<Message> {
    let response = |message: &Message| {
        let msg_type = match message.msg_type() {
            MessageType::MsgRequestPreVote => MessageType::MsgRequestPreVoteResponse,
            MessageType::MsgRequestVote => MessageType::MsgRequestVoteResponse,
            MessageType::MsgHeartbeat => MessageType::MsgHeartbeatResponse,
            MessageType::MsgAppend => MessageType::MsgAppendResponse,
            _ => return None,
        };
        let entries = message.entries.len() as u64;
        Some(Message {
            msg_type: msg_type.into(),
            from: message.to,
            to: message.from,
            term: message.term,
            index: message.index + entries,
            ..Message::default()
        })
    };
    sent.iter().filter_map(response).collect()
}

/// Ticks both replicas, and delivers messages to them between ticks. Returns the number of skipped
/// ticks and the final role.
fn run(
    voters: &[u64],
    pre_vote: bool,
    seed: u64,
    gets_heartbeat: impl Fn(u64) -> bool,
) -> (usize, Role) {
    let mut every = Node::new(voters, pre_vote, seed);
    let mut skipping = Node::new(voters, pre_vote, seed);
    let (mut waiting, mut skipped) = (0, 0);
    for round in 0..400 {
        // Skip ticks as a driver would. The result of `idle_ticks` stays valid until the next
        // message arrives.
        let expected = every.tick();
        if waiting < skipping.raft.idle_ticks() {
            waiting += 1;
            skipping.now += TICK;
            assert_eq!(expected, [], "seed {seed}, tick {round} was not idle");
        } else {
            skipping.raft.skip_ticks(waiting);
            skipped += std::mem::take(&mut waiting);
            assert_eq!(skipping.tick(), expected, "seed {seed}, tick {round}");
        }
        let mut messages = VecDeque::from(responses(&expected));
        if gets_heartbeat(round) {
            messages = VecDeque::from([Message {
                msg_type: MessageType::MsgHeartbeat.into(),
                from: 2,
                to: 1,
                term: 1 + round,
                ..Message::default()
            }]);
        }
        while let Some(message) = messages.pop_front() {
            skipping.raft.skip_ticks(waiting);
            skipped += std::mem::take(&mut waiting);
            let sent = every.step(message.clone());
            assert_eq!(
                skipping.step(message),
                sent,
                "seed {seed}, after tick {round}"
            );
            messages.extend(responses(&sent));
        }
        let roles = (
            skipping.raft.status().soft_state.role,
            every.raft.status().soft_state.role,
        );
        assert_eq!(roles.0, roles.1, "seed {seed}, after tick {round}");
    }
    (skipped, every.raft.status().soft_state.role)
}

#[test]
fn leader_skips_ticks_between_heartbeats() {
    for seed in 0..20 {
        for pre_vote in [false, true] {
            let (skipped, role) = run(&[1, 2, 3], pre_vote, seed, |_| false);
            assert_eq!(role, Role::Leader);
            assert!(skipped > 150, "seed {seed}: {skipped} of 400 ticks");
        }
    }
}

#[test]
fn follower_skips_ticks_until_its_election_timeout() {
    for seed in 0..20 {
        // The leader periodically goes silent for longer than an election timeout.
        let (skipped, _) = run(&[1, 2, 3], true, seed, |round| {
            round % 60 < 30 && round % 2 == 0
        });
        assert!(skipped > 150, "seed {seed}: {skipped} of 400 ticks");
    }
}

#[test]
#[should_panic(expected = "ticks were skipped, but only")]
fn skipping_a_tick_that_is_not_idle_panics() {
    let mut node = Node::new(&[1, 2, 3], false, 1);
    let idle = node.raft.idle_ticks();
    node.raft.skip_ticks(idle + 1);
}
