//! Snapshots in the Raft core. Ported from TinyKV 2C.

use strata_proto::eraftpb::{ConfState, Message, MessageType, Snapshot, SnapshotMetadata};
use strata_raft::{Index, PeerId, ProgressState, Role, Storage as _, Term};

use crate::network::Network;
use crate::support::disk::Disk;
use crate::support::node::{Node, append_response, config, message};

/// Returns a snapshot of a group of `voters`.
pub fn snapshot(index: Index, term: Term, voters: &[PeerId]) -> Snapshot {
    Snapshot {
        data: "state".into(),
        metadata: Some(SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: voters.to_vec(),
                ..ConfState::default()
            }),
            index,
            term,
        }),
    }
}

/// Returns a message that sends `snapshot` from `from` to `to`.
pub fn snapshot_message(from: PeerId, to: PeerId, term: Term, snapshot: Snapshot) -> Message {
    Message {
        snapshot: Some(Box::new(snapshot)),
        ..message(MessageType::MsgSnapshot, from, to, term)
    }
}

#[test]
fn follower_restores_its_log_and_membership_from_a_snapshot() {
    let mut node = Node::of(1, &[1, 2]);
    let wanted = snapshot(11, 11, &[1, 2, 3]);
    node.step(snapshot_message(2, 1, 11, wanted.clone()));
    assert_eq!(node.installed, std::slice::from_ref(&wanted));
    assert_eq!((node.last_index(), node.commit()), (11, 11));
    assert_eq!(node.disk.term(11), Ok(11));
    assert_eq!(node.voters(), [1, 2, 3]);
    let responses = node.sent_of(MessageType::MsgAppendResponse);
    assert_eq!(
        responses
            .iter()
            .map(|m| (m.to, m.index, m.reject))
            .collect::<Vec<_>>(),
        [(2, 11, false)]
    );
    // Receiving the same snapshot again changes nothing.
    node.step(snapshot_message(2, 1, 11, wanted));
    assert_eq!(node.installed.len(), 1);
    assert_eq!((node.last_index(), node.commit()), (11, 11));
}

#[test]
fn pending_snapshot_prevents_campaigns_until_installed() {
    let mut node = Node::of(1, &[1, 2, 3]);
    let now = node.now;
    node.raw
        .step(
            now,
            snapshot_message(2, 1, 11, snapshot(11, 11, &[1, 2, 3])),
        )
        .unwrap();
    for tick in 1..100 {
        node.raw.tick(now + crate::support::node::TICK * tick);
    }
    assert_eq!(
        node.role(),
        Role::Follower,
        "campaigned before installing the snapshot"
    );
}

#[test]
pub(super) fn restore_ignores_a_snapshot_that_the_log_covers() {
    let mut node = Node::at(1, &[1, 2], 1, 0, &[1, 1, 1], 1);
    // A snapshot at the commit index is ignored, because the follower already has its entries.
    node.step(snapshot_message(2, 1, 1, snapshot(1, 1, &[1, 2])));
    assert_eq!(
        (node.installed.len(), node.commit(), node.last_index()),
        (0, 1, 3)
    );
    let responses = node.sent_of(MessageType::MsgAppendResponse);
    assert_eq!(responses.iter().map(|m| m.index).collect::<Vec<_>>(), [1]);
    // If the log already contains the snapshot's last entry, the snapshot only advances the commit
    // index.
    node.step(snapshot_message(2, 1, 1, snapshot(2, 1, &[1, 2])));
    assert_eq!(
        (node.installed.len(), node.commit(), node.last_index()),
        (0, 2, 3)
    );
}

#[test]
fn leader_provides_snapshot_when_entries_are_compacted() {
    let mut node = Node::new(config(1), Disk::with_snapshot(snapshot(11, 11, &[1, 2])));
    node.lead();
    // The follower's log is empty, and the entries that it needs are compacted.
    node.step(Message {
        index: node.progress(2).next - 1,
        reject: true,
        ..message(MessageType::MsgAppendResponse, 2, 1, node.term())
    });
    let sent = node.sent();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].msg_type(), MessageType::MsgSnapshot);
    let metadata = sent[0]
        .snapshot
        .as_ref()
        .and_then(|s| s.metadata.clone())
        .unwrap();
    assert_eq!((metadata.index, metadata.term), (11, 11));
    let progress = node.progress(2);
    assert_eq!(
        (progress.state, progress.pending_snapshot),
        (ProgressState::Snapshot, 11)
    );
}

#[test]
fn follower_gets_no_appends_while_its_snapshot_is_in_flight() {
    let mut node = Node::new(config(1), Disk::with_snapshot(snapshot(11, 11, &[1, 2])));
    node.lead();
    let rejection = Message {
        index: node.progress(2).next - 1,
        reject: true,
        ..message(MessageType::MsgAppendResponse, 2, 1, node.term())
    };
    node.step(rejection.clone());
    assert_eq!(node.sent().len(), 1);
    // While the snapshot is in flight, neither proposals nor stale responses trigger more messages.
    node.propose("somedata").unwrap();
    let _ = node.try_step(rejection);
    assert!(node.sent().iter().all(
        |m| m.msg_type() != MessageType::MsgSnapshot && m.msg_type() != MessageType::MsgAppend
    ));
}

#[test]
fn follower_restores_its_state_from_a_snapshot_msg() {
    let mut node = Node::of(2, &[1, 2]);
    node.step(snapshot_message(1, 2, 2, snapshot(11, 1, &[1, 2])));
    assert_eq!(
        (node.leader(), node.term(), node.role()),
        (Some(1), 2, Role::Follower)
    );
    assert_eq!(
        (node.last_index(), node.commit(), node.status().applied),
        (11, 11, 11)
    );
    assert_eq!(node.voters(), [1, 2]);
}

#[test]
fn restore_from_snapshot_with_overlapping_peers_replaces_the_voters() {
    // The node's membership is {1, 2, 3}, and the snapshot's is {2, 3, 4}.
    let mut node = Node::of(3, &[1, 2, 3]);
    node.step(snapshot_message(2, 3, 2, snapshot(11, 1, &[2, 3, 4])));
    assert_eq!(node.voters(), [2, 3, 4]);
    node.sent();
    // The node uses the new membership: it asks only members for votes, and ignores votes from
    // non-members.
    node.campaign();
    let asked: Vec<PeerId> = node.sent().iter().map(|m| m.to).collect();
    assert_eq!(asked, [2, 4]);
    let _ = node.try_step(crate::support::node::vote_response(
        1,
        3,
        node.term(),
        false,
    ));
    assert_eq!(node.role(), Role::Candidate);
    node.step(crate::support::node::vote_response(
        4,
        3,
        node.term(),
        false,
    ));
    assert_eq!(node.role(), Role::Leader);
}

#[test]
fn slow_node_is_restored_from_a_snapshot() {
    let mut net = Network::of(3);
    net.campaign(1);
    net.isolate(3);
    for _ in 0..=100 {
        net.propose(1, "some data");
    }
    net.node(1).compact_at_applied();
    net.heal();
    // A heartbeat response tells the leader that node 3 is back.
    net.beat(1);
    net.propose(1, "some data");
    net.propose(1, "some data");
    assert_eq!(net.nodes[&3].installed.len(), 1);
    assert_eq!(net.commit(3), net.commit(1));
    assert_eq!(net.nodes[&1].progress(3).state, ProgressState::Replicate);
    assert_eq!(net.nodes[&3].last_index(), net.nodes[&1].last_index());
}

#[test]
fn replication_continues_after_a_restored_snapshot() {
    let mut node = Node::of(2, &[1, 2]);
    node.step(snapshot_message(1, 2, 2, snapshot(11, 1, &[1, 2])));
    node.sent();
    node.step(crate::support::node::append(
        1,
        2,
        2,
        (11, 1),
        &[(12, 2)],
        12,
    ));
    assert_eq!((node.log(), node.commit()), (vec![(12, 2)], 12));
    // A leader whose log starts with a snapshot can also replicate. It commits entry 12 once the
    // follower has that entry.
    let mut leader = Node::new(config(1), Disk::with_snapshot(snapshot(11, 1, &[1, 2])));
    leader.lead();
    leader.step(append_response(2, 1, leader.term(), 12));
    assert_eq!(leader.commit(), 12);
}

/// A recently added node may receive a snapshot that was taken before the node was added. The node
/// cannot campaign until it applies the later entry that adds it.
#[test]
fn node_cannot_campaign_if_it_is_not_in_the_snapshot_membership() {
    let mut node = Node::of(4, &[]);
    node.step(snapshot_message(1, 4, 2, snapshot(11, 1, &[1, 2, 3])));
    assert_eq!((node.installed.len(), node.voters()), (1, vec![1, 2, 3]));
    node.pass(crate::support::node::ELECTION_TIMEOUT);
    let now = node.now;
    assert_eq!(
        node.raw.campaign(now),
        Err(strata_raft::Error::NotPromotable)
    );
}
