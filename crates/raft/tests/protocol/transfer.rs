//! Leader transfer. Ported from TinyKV 3A.

use strata_proto::eraftpb::{ConfChangeType, Message, MessageType};
use strata_raft::{Config, Error, PeerId, ProgressState, Role};

use crate::network::Network;
use crate::support::node::{
    ELECTION_TICKS, ELECTION_TIMEOUT, Node, TICK, change, config, disk_at, message, vote_response,
};

fn led_by_one() -> Network {
    let mut net = Network::of(3);
    net.campaign(1);
    net
}

fn transferee(net: &Network, id: PeerId) -> Option<PeerId> {
    net.nodes[&id].status().transferee
}

#[test]
fn leader_transfer_to_an_up_to_date_node_completes_immediately() {
    for mut net in [Network::of(3), Network::with_production_config(3)] {
        net.campaign(1);
        net.assert_leader(1);
        // The transfer completes without waiting for a timeout.
        net.transfer(1, 2);
        net.assert_leader(2);
        net.propose(2, "some data");
        net.transfer(2, 1);
        net.assert_leader(1);
    }
}

#[test]
fn leader_transfer_request_from_a_follower_is_forwarded_to_the_leader() {
    // The request is made on a follower, which forwards it to the leader.
    let mut net = led_by_one();
    net.transfer(2, 2);
    net.assert_leader(2);
    net.propose(2, "some data");
    net.transfer(1, 1);
    net.assert_leader(1);
}

#[test]
fn leader_transfer_to_an_up_to_date_node_can_be_requested_from_a_follower() {
    for mut net in [Network::of(3), Network::with_production_config(3)] {
        net.campaign(1);
        // Node 3 forwards the request, and the leader must not mistake node 3 for the transferee.
        net.transfer(3, 2);
        net.assert_leader(2);
        net.propose(2, "some data");
        net.transfer(3, 1);
        net.assert_leader(1);
    }
}

#[test]
fn leader_transfer_succeeds_with_check_quorum_enabled() {
    // The followers have just received a message from the leader, so they would normally refuse to
    // vote. They make an exception for the target of a leader transfer.
    let mut net = Network::with_production_config(3);
    net.campaign(1);
    net.ticks(3);
    net.transfer(1, 2);
    net.assert_leader(2);
}

#[test]
fn leader_transfer_to_a_slow_follower_waits_for_it_to_catch_up() {
    let mut net = led_by_one();
    net.isolate(3);
    net.propose(1, "some data");
    net.heal();
    assert_eq!(net.nodes[&1].progress(3).matched, 1);
    // Node 3 is brought up to date first.
    net.transfer(1, 3);
    net.beat(1);
    net.assert_leader(3);
    net.assert_same_logs();
}

#[test]
fn leader_transfer_completes_after_the_target_installs_a_snapshot() {
    let mut net = led_by_one();
    net.isolate(3);
    net.propose(1, "some data");
    net.node(1).compact_at_applied();
    net.heal();
    assert_eq!(net.nodes[&1].progress(3).matched, 1);
    net.transfer(1, 3);
    net.beat(1);
    net.assert_leader(3);
    assert_eq!(net.nodes[&3].installed.len(), 1);
}

#[test]
fn leader_transfer_to_self_has_no_effect() {
    let mut net = led_by_one();
    net.transfer(1, 1);
    net.assert_leader(1);
    assert_eq!(transferee(&net, 1), None);
}

#[test]
fn leader_transfer_to_a_non_existing_node_is_ignored() {
    let mut net = led_by_one();
    net.transfer(1, 4);
    net.assert_leader(1);
    assert_eq!(transferee(&net, 1), None);
}

#[test]
fn leader_transfer_to_learner_is_ignored() {
    let mut net = Network::of(1);
    net.campaign(1);
    net.node(1)
        .propose_change(change(ConfChangeType::AddLearnerNode, 2))
        .unwrap();
    net.transfer(1, 2);
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, None));
}

#[test]
fn leader_transfer_ends_when_another_node_is_elected() {
    let mut net = led_by_one();
    net.isolate(3);
    net.transfer(1, 3);
    assert_eq!(transferee(&net, 1), Some(3));
    // Another node's election ends the term, which cancels the transfer.
    net.campaign(2);
    assert_eq!((net.role(1), net.role(2)), (Role::Follower, Role::Leader));
    assert_eq!(transferee(&net, 1), None);
}

#[test]
fn leader_transfer_ends_when_a_higher_term_vote_is_received() {
    let mut net = led_by_one();
    net.isolate(3);
    net.transfer(1, 3);
    assert_eq!(transferee(&net, 1), Some(3));
    net.start_campaign(2);
    let requests = net.node(2).sent();
    let request = requests.into_iter().find(|sent| sent.to == 1).unwrap();
    assert_eq!(request.msg_type(), MessageType::MsgRequestVote);
    // The vote request alone ends the transfer, before the election has a winner.
    net.node(1).step(request);
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Follower, None));
    assert_eq!((net.nodes[&1].term(), net.nodes[&1].vote()), (2, 2));
    net.settle();
    assert_eq!(
        (net.role(2), net.nodes[&1].leader()),
        (Role::Leader, Some(2))
    );
}

#[test]
fn leader_transfer_to_a_removed_node_is_cancelled() {
    let mut net = led_by_one();
    net.ignore(MessageType::MsgTimeoutNow);
    net.transfer(1, 3);
    assert_eq!(transferee(&net, 1), Some(3));
    net.node(1)
        .raw
        .apply_conf_change(&change(ConfChangeType::RemoveNode, 3))
        .unwrap();
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, None));
}

#[test]
fn leader_transfer_back_to_the_leader_cancels_the_pending_transfer() {
    let mut net = led_by_one();
    net.isolate(3);
    net.transfer(1, 3);
    assert_eq!(transferee(&net, 1), Some(3));
    // A transfer to the leader itself cancels the pending one.
    net.transfer(1, 1);
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, None));
    net.propose(1, "goes on");
}

#[test]
fn leader_transfer_is_overridden_by_a_second_transfer() {
    let mut net = led_by_one();
    net.isolate(3);
    net.transfer(1, 3);
    assert_eq!(transferee(&net, 1), Some(3));
    net.transfer(1, 2);
    assert_eq!((net.role(1), net.role(2)), (Role::Follower, Role::Leader));
}

#[test]
fn second_leader_transfer_to_another_node_gets_a_new_deadline() {
    let mut net = led_by_one();
    net.ignore(MessageType::MsgTimeoutNow);
    net.transfer(1, 3);
    for _ in 0..ELECTION_TICKS - 1 {
        net.beat(1);
    }
    assert_eq!(transferee(&net, 1), Some(3));
    // The second transfer replaces the first and has its own deadline.
    net.transfer(1, 2);
    net.beat(1);
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, Some(2)));
    // The next heartbeat repeats the lost `MsgTimeoutNow`.
    net.heal();
    net.beat(1);
    net.assert_leader(2);
}

#[test]
fn repeated_transfer_to_the_same_node_keeps_its_deadline() {
    let mut net = led_by_one();
    net.isolate(3);
    net.transfer(1, 3);
    for _ in 0..ELECTION_TICKS - 1 {
        net.beat(1);
    }
    assert_eq!(transferee(&net, 1), Some(3));
    net.transfer(1, 3);
    net.beat(1);
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, None));
}

#[test]
fn leader_transfer_is_cancelled_after_an_election_timeout() {
    let mut net = led_by_one();
    net.isolate(3);
    net.transfer(1, 3);
    assert_eq!(
        net.node(1).propose("refused meanwhile"),
        Err(Error::ProposalDropped)
    );
    for _ in 0..ELECTION_TICKS {
        net.beat(1);
    }
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, None));
    net.propose(1, "goes on");
}

#[test]
fn transfer_to_a_non_member_starts_no_election() {
    // The node is not in its own membership, as if it had been removed.
    let mut node = Node::of(1, &[2, 3, 4]);
    let _ = node.try_step(message(MessageType::MsgTimeoutNow, 2, 1, 1));
    let _ = node.try_step(vote_response(2, 1, 1, false));
    let _ = node.try_step(vote_response(3, 1, 1, false));
    assert_eq!(node.role(), Role::Follower);
}

#[test]
pub(super) fn timeout_now_from_an_old_term_or_non_leader_is_ignored() {
    let mut net = led_by_one();
    net.campaign(2);
    let node = net.node(3);
    for (from, term) in [(1, 1), (1, 2)] {
        let _ = node.try_step(message(MessageType::MsgTimeoutNow, from, 3, term));
        assert_eq!(
            (node.role(), node.term()),
            (Role::Follower, 2),
            "order of {from} in {term}"
        );
    }
    assert!(node.sent().is_empty());
    node.step(message(MessageType::MsgTimeoutNow, 2, 3, 2));
    assert_eq!((node.role(), node.term()), (Role::Candidate, 3));
}

#[test]
fn transferee_skips_pre_vote_and_marks_its_vote_requests() {
    let mut net = Network::with_production_config(3);
    net.campaign(1);
    let target = net.node(2);
    target.step(message(MessageType::MsgTimeoutNow, 1, 2, 1));
    let requests: Vec<Message> = target.sent();
    assert_eq!(requests.len(), 2);
    for request in requests {
        assert_eq!(request.msg_type(), MessageType::MsgRequestVote);
        assert!(
            !request.context.is_empty(),
            "voters cannot tell a transfer from a disruption"
        );
    }
}

#[test]
fn transfer_waits_while_the_target_is_sent_a_snapshot() {
    let mut net = led_by_one();
    net.isolate(3);
    net.propose(1, "some data");
    net.node(1).compact_at_applied();
    net.heal();
    net.ignore(MessageType::MsgSnapshot);
    net.transfer(1, 3);
    net.beat(1);
    assert_eq!(net.nodes[&1].progress(3).state, ProgressState::Snapshot);
    assert_eq!((net.role(1), transferee(&net, 1)), (Role::Leader, Some(3)));
}

/// Right after it starts, a node does not vote even for a transferee. The transfer may have been
/// started by a deposed leader while a newer leader holds a lease. That lease may depend on a
/// heartbeat that this node acknowledged before it restarted.
#[test]
fn newly_started_node_withholds_its_vote_even_from_a_transferee() {
    let disk = disk_at(&[1, 2, 3], 1, 1, &[1], 1);
    let quiet = Config {
        check_quorum: true,
        quiet_after_start: true,
        ..config(3)
    };
    let mut node = Node::new(quiet, disk);
    let request = Message {
        index: 1,
        log_term: 1,
        context: "CampaignTransfer".into(),
        ..message(MessageType::MsgRequestVote, 2, 3, 2)
    };
    node.settle();
    node.pass(ELECTION_TIMEOUT - TICK);
    node.step(request.clone());
    assert!(
        node.sent().is_empty(),
        "voted within an election timeout of its start"
    );
    assert_eq!(node.term(), 1);
    node.pass(TICK);
    node.step(request);
    assert_eq!((node.sent().len(), node.vote()), (1, 2));
}
