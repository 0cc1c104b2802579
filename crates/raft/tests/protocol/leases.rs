//! A lease must end before any follower that has renewed it votes again.

use strata_proto::eraftpb::{Message, MessageType};
use strata_raft::Config;

use crate::support::disk::Disk;
use crate::support::node::{ELECTION_TICKS, ELECTION_TIMEOUT, Node, TICK, config, message};

fn with_leases() -> Config {
    Config {
        check_quorum: true,
        quiet_after_start: true,
        ..config(1)
    }
}

/// Returns a follower that has just renewed the lease of node 2.
fn follower() -> Node {
    let mut node = Node::new(with_leases(), Disk::with_voters(&[1, 2, 3]));
    node.pass(ELECTION_TIMEOUT);
    node.step(message(MessageType::MsgHeartbeat, 2, 1, 1));
    assert_eq!(node.sent_of(MessageType::MsgHeartbeatResponse).len(), 1);
    node
}

fn assert_votes_only_after_the_election_timeout(mut node: Node) {
    let request = message(MessageType::MsgRequestVote, 3, 1, 5);
    node.pass(ELECTION_TIMEOUT - TICK);
    node.step(request.clone());
    assert_eq!(node.vote(), 0);
    node.pass(TICK);
    node.step(request);
    assert_eq!(node.vote(), 3);
}

#[test]
pub(super) fn restarted_follower_withholds_its_vote() {
    let mut node = follower();
    node.restart();
    assert_votes_only_after_the_election_timeout(node);
}

#[test]
pub(super) fn burst_of_ticks_does_not_release_a_vote() {
    let mut node = follower();
    for _ in 0..ELECTION_TICKS {
        node.raw.tick(node.now);
    }
    assert_votes_only_after_the_election_timeout(node);
}

#[test]
pub(super) fn lease_starts_when_the_heartbeat_is_sent() {
    let mut node = Node::new(with_leases(), Disk::with_voters(&[1, 2, 3]));
    node.lead();
    node.acknowledge_all();
    let sent_at = node.now;
    let round = node.raw.send_heartbeats(sent_at);
    node.settle();
    node.pass(TICK);
    let response = message(MessageType::MsgHeartbeatResponse, 2, 1, node.term());
    node.step(Message {
        index: round,
        ..response
    });
    assert_eq!(
        node.raw.lease_until(),
        Some(sent_at + with_leases().lease())
    );
}
