//! Membership changes. Ported from TinyKV 3A.

use bytes::Bytes;
use strata_proto::eraftpb::{
    ConfChangeTransition, ConfChangeType, ConfChangeV2, Message, MessageType,
};
use strata_raft::{ConfChangeError, Config, Error, ProgressState, Role};

use crate::network::Network;
use crate::support::disk::Disk;
use crate::support::node::{Node, append_response, change, changes, config};

use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};

#[test]
fn add_node_makes_the_peer_a_voter() {
    let mut node = Node::of(1, &[1]);
    node.lead();
    let conf_state = node.raw.apply_conf_change(&change(AddNode, 2)).unwrap();
    assert_eq!(conf_state.voters, [1, 2]);
    assert_eq!(node.voters(), [1, 2]);
    assert_eq!(node.progress(2).matched, 0);
}

#[test]
fn adding_an_existing_node_keeps_its_progress() {
    let mut node = Node::of(1, &[1, 2]);
    node.lead();
    node.step(append_response(2, 1, 1, 1));
    node.raw.apply_conf_change(&change(AddNode, 2)).unwrap();
    assert_eq!(node.voters(), [1, 2]);
    assert_eq!(
        node.progress(2).matched,
        1,
        "a peer added again lost its progress"
    );
}

#[test]
fn promoted_learner_keeps_its_progress() {
    let mut node = Node::of(1, &[1]);
    node.lead();
    node.raw
        .apply_conf_change(&change(AddLearnerNode, 2))
        .unwrap();
    assert_eq!((node.voters(), node.learners()), (vec![1], vec![2]));
    // A learner receives the log but does not count towards a quorum.
    assert_eq!(node.propose("alone"), Ok(2));
    assert_eq!(node.commit(), 2);
    node.step(append_response(2, 1, 1, 2));
    node.raw.apply_conf_change(&change(AddNode, 2)).unwrap();
    assert_eq!((node.voters(), node.learners()), (vec![1, 2], vec![]));
    assert_eq!(
        node.progress(2).matched,
        2,
        "promotion forgot what the learner holds"
    );
}

#[test]
fn learner_never_campaigns() {
    let disk = Disk::with_voters(&[1, 2]);
    let mut conf_state = disk.content().conf_state;
    conf_state.learners = vec![3];
    disk.set_conf_state(conf_state);
    let mut node = Node::new(config(3), disk);
    node.ticks(100);
    assert_eq!((node.role(), node.term()), (Role::Follower, 0));
    assert_eq!(node.raw.campaign(node.now), Err(Error::NotPromotable));
}

#[test]
fn remove_node_removes_any_voter_except_the_last() {
    let mut node = Node::of(1, &[1, 2]);
    node.lead();
    node.raw.apply_conf_change(&change(RemoveNode, 2)).unwrap();
    assert_eq!(node.voters(), [1]);
    // The last voter cannot be removed, because the group could never commit again.
    let refused = node.raw.apply_conf_change(&change(RemoveNode, 1));
    assert_eq!(refused, Err(Error::ConfChange(ConfChangeError::NoVoters)));
    assert_eq!(node.voters(), [1]);
}

#[test]
fn leader_can_remove_itself() {
    let mut net = Network::of(3);
    net.campaign(1);
    net.node(1).propose_change(change(RemoveNode, 1)).unwrap();
    net.settle();
    for id in 2..=3 {
        assert_eq!(net.nodes[&id].voters(), [2, 3], "membership on {id}");
    }
    // The other nodes continue without the old leader.
    net.campaign(2);
    net.propose(2, "after");
    assert_eq!(net.nodes[&3].applied_data(), ["after"]);
    assert_ne!(net.role(1), Role::Leader);
}

#[test]
fn pending_entry_commits_after_a_removed_node_leaves_the_quorum() {
    let mut node = Node::of(1, &[1, 2]);
    node.lead();
    let at = node.propose_change(change(RemoveNode, 2)).unwrap();
    assert!(node.applied.is_empty());
    node.propose("hello").unwrap();
    // Node 2 acknowledges the entry that removes it, so that entry commits. From then on, node 1
    // alone is a quorum, so the "hello" command commits too.
    node.step(append_response(2, 1, 1, at));
    let applied: Vec<_> = node.applied.iter().map(|e| e.index).collect();
    assert_eq!(applied, [1, 2, 3]);
    assert_eq!(node.applied_data(), ["hello"]);
    assert_eq!(node.voters(), [1]);
}

#[test]
fn second_change_is_refused_until_the_first_is_applied() {
    let mut node = Node::of(1, &[1, 2, 3]);
    node.lead();
    node.acknowledge_all();
    let index = node.propose_change(change(AddNode, 4)).unwrap();
    let second = node.propose_change(change(AddNode, 5));
    assert_eq!(second, Err(Error::ConfChangePending { index }));
    node.acknowledge_all();
    assert_eq!(node.voters(), [1, 2, 3, 4]);
    node.propose_change(change(AddNode, 5)).unwrap();
}

#[test]
fn new_leader_refuses_changes_until_earlier_ones_are_applied() {
    let mut net = Network::of(3);
    net.campaign(1);
    net.isolate(1);
    let lone = net.node(1);
    lone.propose_change(change(AddNode, 4)).unwrap();
    lone.sent();
    // After restarting, node 1 still has an uncommitted change in its log. It is re-elected, and
    // must refuse a second change until the first is applied.
    net.heal();
    net.node(1).restart();
    net.ignore(MessageType::MsgAppend);
    net.campaign(1);
    assert_eq!(net.role(1), Role::Leader);
    let early = net.node(1).propose_change(change(AddNode, 5));
    assert!(
        matches!(early, Err(Error::ConfChangePending { .. })),
        "{early:?}"
    );
}

/// Nodes 4 and 5 do not exist in this test, so messages to them are lost, as if their stores were
/// down.
#[test]
fn automatic_exit_from_a_joint_membership_needs_both_majorities() {
    let mut node = Node::of(1, &[1, 2, 3]);
    node.lead();
    node.acknowledge_all();
    let change = changes(&[(RemoveNode, 2), (RemoveNode, 3), (AddNode, 4), (AddNode, 5)]);
    node.propose_change(change).unwrap();
    node.step(append_response(2, 1, 1, 2));
    let joint = node.status().conf_state;
    assert_eq!(
        (joint.voters, joint.voters_outgoing),
        (vec![1, 4, 5], vec![1, 2, 3])
    );
    assert!(joint.auto_leave);
    // The leader automatically appends the entry that exits the joint membership. A majority of the
    // old voters is not enough to commit that entry.
    assert_eq!(node.last_index(), 3);
    node.step(append_response(2, 1, 1, 3));
    node.step(append_response(3, 1, 1, 3));
    assert_eq!(node.commit(), 2, "committed without the new majority");
    node.step(append_response(4, 1, 1, 3));
    assert_eq!(node.commit(), 3);
    let left = node.status().conf_state;
    assert_eq!(
        (left.voters, left.voters_outgoing.len()),
        (vec![1, 4, 5], 0)
    );
    assert!(!left.auto_leave);
}

/// In a joint membership, reads and leases need majorities of both the old and the new voters,
/// because either set could elect a leader.
#[test]
fn reads_in_a_joint_membership_need_both_majorities() {
    let confirmed = |voters: &[u64]| {
        // Leases require `check_quorum`.
        let config = Config {
            check_quorum: true,
            ..config(1)
        };
        let mut node = Node::new(config, Disk::with_voters(&[1, 2, 3]));
        node.lead();
        node.acknowledge_all();
        let mut enter = changes(&[(RemoveNode, 2), (RemoveNode, 3), (AddNode, 4), (AddNode, 5)]);
        enter.transition = ConfChangeTransition::Explicit.into();
        node.propose_change(enter).unwrap();
        node.step(append_response(2, 1, 1, 2));
        node.sent();
        node.raw.read_index(Bytes::from_static(b"read")).unwrap();
        let round = node.sent_of(MessageType::MsgHeartbeat)[0].index;
        for voter in voters {
            node.step(Message {
                msg_type: MessageType::MsgHeartbeatResponse.into(),
                from: *voter,
                to: 1,
                term: node.term(),
                index: round,
                ..Message::default()
            });
        }
        (node.reads.len(), node.raw.lease_until().is_some())
    };
    assert_eq!(confirmed(&[4, 5]), (0, false), "the new majority alone");
    assert_eq!(confirmed(&[2, 3]), (0, false), "the old majority alone");
    assert_eq!(confirmed(&[2, 4]), (1, true));
}

#[test]
fn explicit_joint_membership_is_not_left_automatically() {
    let mut node = Node::of(1, &[1]);
    node.lead();
    let mut enter = changes(&[(AddNode, 2), (AddLearnerNode, 3)]);
    enter.transition = ConfChangeTransition::Explicit.into();
    node.propose_change(enter).unwrap();
    assert_eq!(node.status().conf_state.voters_outgoing, [1]);
    assert_eq!(
        node.last_index(),
        2,
        "an explicit change was left without being asked"
    );
    node.propose_change(ConfChangeV2::default()).unwrap();
    node.step(append_response(2, 1, 1, 3));
    let left = node.status().conf_state;
    assert_eq!(
        (left.voters, left.voters_outgoing, left.learners),
        (vec![1, 2], vec![], vec![3])
    );
}

#[test]
fn added_node_is_caught_up_from_the_first_entry() {
    let mut net = Network::of(1);
    net.campaign(1);
    for _ in 0..10 {
        net.propose(1, "some data");
    }
    net.nodes.insert(2, Node::of(2, &[1]));
    net.node(1).propose_change(change(AddNode, 2)).unwrap();
    net.settle();
    net.beat(1);
    assert_eq!(net.nodes[&1].progress(2).state, ProgressState::Replicate);
    net.assert_same_logs();
    assert_eq!(net.nodes[&2].voters(), [1, 2]);
}
