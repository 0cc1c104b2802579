//! An in-process network of nodes that delivers messages immediately.
//!
//! `deliver` forwards messages in FIFO order until none are in flight. Links can be cut, and
//! message types can be dropped. All nodes share one clock, which advances only when a test ticks a
//! node or calls `pass`. A test therefore controls whether a lease has expired.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use strata_proto::eraftpb::{Message, MessageType};
use strata_raft::{Index, PeerId, Role};

use crate::support::disk::Disk;
use crate::support::node::{ELECTION_TIMEOUT, Node, START, TICK, config};

/// Nodes 1 to n and the links between them.
pub struct Network {
    pub nodes: BTreeMap<PeerId, Node>,
    pub now: Duration,
    cut: BTreeSet<(PeerId, PeerId)>,
    ignored: Vec<MessageType>,
}

impl Network {
    /// Creates `count` fresh nodes.
    pub fn of(count: u64) -> Network {
        let voters: Vec<PeerId> = (1..=count).collect();
        Network::with(
            voters
                .iter()
                .map(|&id| Some(Node::of(id, &voters)))
                .collect(),
        )
    }

    /// Creates `count` fresh nodes with pre-vote and quorum checks, as in production.
    pub fn with_production_config(count: u64) -> Network {
        let voters: Vec<PeerId> = (1..=count).collect();
        let node = |&id: &PeerId| {
            let config = strata_raft::Config {
                check_quorum: true,
                pre_vote: true,
                ..config(id)
            };
            Some(Node::new(config, Disk::with_voters(&voters)))
        };
        Network::with(voters.iter().map(node).collect())
    }

    /// Connects the given nodes. `None` is a peer that never responds.
    pub fn with(nodes: Vec<Option<Node>>) -> Network {
        let nodes = nodes
            .into_iter()
            .flatten()
            .map(|node| (node.id, node))
            .collect();
        Network {
            nodes,
            now: START,
            cut: BTreeSet::new(),
            ignored: Vec::new(),
        }
    }

    pub fn node(&mut self, id: PeerId) -> &mut Node {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.now = now;
        node
    }

    /// Advances the clock by `elapsed`, without ticking.
    pub fn pass(&mut self, elapsed: Duration) {
        self.now += elapsed;
    }

    /// Drops all further messages between `one` and `other`.
    pub fn cut(&mut self, one: PeerId, other: PeerId) {
        self.cut.extend([(one, other), (other, one)]);
    }

    /// Disconnects node `id` from all others.
    pub fn isolate(&mut self, id: PeerId) {
        let others: Vec<PeerId> = self.nodes.keys().copied().filter(|&o| o != id).collect();
        others.into_iter().for_each(|other| self.cut(id, other));
    }

    /// Drops all further messages of type `kind`.
    pub fn ignore(&mut self, kind: MessageType) {
        self.ignored.push(kind);
    }

    /// Restores all links and message types.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.ignored.clear();
    }

    fn passes(&self, message: &Message) -> bool {
        !self.cut.contains(&(message.from, message.to))
            && !self.ignored.contains(&message.msg_type())
    }

    /// Collects what all nodes have sent.
    fn collect(&mut self) -> Vec<Message> {
        let now = self.now;
        let outboxes = self.nodes.values_mut().map(|node| {
            node.now = now;
            node.sent()
        });
        outboxes.flatten().collect()
    }

    /// Delivers `first`, and then all resulting messages.
    pub fn deliver(&mut self, first: Vec<Message>) {
        let mut queue = VecDeque::from(first);
        queue.extend(self.collect());
        while let Some(message) = queue.pop_front() {
            if !self.passes(&message) {
                continue;
            }
            let now = self.now;
            if let Some(node) = self.nodes.get_mut(&message.to) {
                node.now = now;
                // Errors are ignored, because the sender may be out of date.
                let _ = node.try_step(message);
                queue.extend(node.sent());
            }
        }
    }

    /// Delivers all messages in flight.
    pub fn settle(&mut self) {
        self.deliver(Vec::new());
    }

    /// Makes node `id` campaign after an election timeout, and delivers all messages.
    pub fn campaign(&mut self, id: PeerId) {
        self.start_campaign(id);
        self.settle();
    }

    /// Makes node `id` campaign, without delivering any messages yet.
    pub fn start_campaign(&mut self, id: PeerId) {
        self.pass(ELECTION_TIMEOUT);
        let node = self.node(id);
        node.raw.campaign(node.now).expect("the node may campaign");
        node.settle();
    }

    /// Proposes `data` on node `id`, which must accept it.
    pub fn propose(&mut self, id: PeerId, data: &str) -> Index {
        let index = self
            .node(id)
            .propose(data)
            .expect("the leader accepts the proposal");
        self.settle();
        index
    }

    /// Advances the shared clock by one tick, but ticks only node `id`. If that node is the leader,
    /// it sends heartbeats.
    pub fn beat(&mut self, id: PeerId) {
        self.pass(TICK);
        let node = self.node(id);
        node.raw.tick(node.now);
        self.settle();
    }

    /// Ticks all nodes once.
    pub fn tick(&mut self) {
        self.pass(TICK);
        let now = self.now;
        for node in self.nodes.values_mut() {
            node.now = now;
            node.raw.tick(now);
        }
        self.settle();
    }

    pub fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.tick();
        }
    }

    /// Asks node `id` to transfer leadership to `to`.
    pub fn transfer(&mut self, id: PeerId, to: PeerId) {
        self.node(id).raw.transfer_leader(to);
        self.settle();
    }

    pub fn role(&self, id: PeerId) -> Role {
        self.nodes[&id].role()
    }

    pub fn commit(&self, id: PeerId) -> Index {
        self.nodes[&id].commit()
    }

    /// Asserts that `leader` is the leader, and that all other nodes follow it.
    pub fn assert_leader(&self, leader: PeerId) {
        for (&id, node) in &self.nodes {
            let wanted = if id == leader {
                Role::Leader
            } else {
                Role::Follower
            };
            assert_eq!(
                node.role(),
                wanted,
                "role of node {id} under leader {leader}"
            );
            assert_eq!(node.leader(), Some(leader), "leader known to node {id}");
        }
    }

    /// Asserts that all nodes hold the same log and commit index.
    pub fn assert_same_logs(&self) {
        let first = self.nodes.values().next().expect("there is a node");
        for node in self.nodes.values() {
            assert_eq!(
                node.disk.content().entries,
                first.disk.content().entries,
                "log of {}",
                node.id
            );
            assert_eq!(node.commit(), first.commit(), "commit index of {}", node.id);
        }
    }
}
