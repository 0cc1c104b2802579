//! Log replication. Ported from TinyKV 2A.

use strata_proto::eraftpb::{Message, MessageType};
use strata_raft::{Error, Index, PeerId, ProgressState, Role, Term};

use crate::network::Network;
use crate::support::node::{Node, append, append_response, message};

#[test]
fn log_replication_delivers_proposals_to_all_nodes() {
    // In the first case, only the first leader receives a proposal. In the second case, another
    // leader is then elected and also receives a proposal.
    for (then, commit) in [(None, 2), (Some((2, "somedata2")), 4)] {
        let mut net = Network::of(3);
        net.campaign(1);
        net.propose(1, "somedata");
        let mut proposed = vec!["somedata"];
        if let Some((leader, data)) = then {
            net.campaign(leader);
            net.propose(leader, data);
            proposed.push(data);
        }
        for (id, node) in &net.nodes {
            assert_eq!(node.commit(), commit, "commit of {id}");
            assert_eq!(node.applied_data(), proposed, "applied by {id}");
        }
    }
}

#[test]
fn single_node_commits_its_own_proposals() {
    let mut net = Network::of(1);
    net.campaign(1);
    net.propose(1, "some data");
    net.propose(1, "some data");
    assert_eq!(net.commit(1), 3);
}

/// Returns five nodes led by node 1, with two entries that only nodes 1 and 2 have.
fn two_entries_on_a_minority() -> Network {
    let mut net = Network::of(5);
    net.campaign(1);
    for far in [3, 4, 5] {
        net.cut(1, far);
    }
    net.propose(1, "some data");
    net.propose(1, "some data");
    assert_eq!(net.commit(1), 1);
    net.heal();
    net
}

#[test]
fn old_entries_cannot_commit_without_a_new_term_entry() {
    let mut net = two_entries_on_a_minority();
    // Node 2 is elected, but the appends with its first entry are dropped.
    net.ignore(MessageType::MsgAppend);
    net.campaign(2);
    assert_eq!(net.role(2), Role::Leader);
    assert_eq!(
        net.commit(2),
        1,
        "an entry of an old term was committed by counting"
    );
    net.heal();
    net.beat(2);
    net.propose(2, "some data");
    assert_eq!(net.commit(2), 5);
}

#[test]
fn empty_entry_of_a_new_term_commits_old_entries_without_a_proposal() {
    let mut net = two_entries_on_a_minority();
    net.campaign(2);
    // The new leader's empty entry commits all earlier entries, without any proposal.
    assert_eq!(net.commit(2), 4);
    net.beat(2);
    net.assert_same_logs();
}

#[test]
fn lagging_follower_catches_up_and_commits_with_the_next_heartbeat() {
    let mut net = Network::of(5);
    net.campaign(1);
    net.isolate(5);
    net.propose(1, "some data");
    net.propose(1, "some data");
    assert_eq!((net.commit(1), net.commit(5)), (3, 1));
    // A heartbeat alone must not move the commit index beyond what the follower holds.
    net.heal();
    net.ignore(MessageType::MsgAppend);
    net.beat(1);
    assert_eq!(net.commit(5), 1);
    // The heartbeat response shows the leader that the follower is lagging.
    net.heal();
    net.beat(1);
    assert_eq!(net.commit(5), 3);
    net.assert_same_logs();
}

#[test]
fn heartbeat_updates_the_commit_index() {
    for (failures, successes) in [(1, 1), (5, 3), (5, 10)] {
        let mut net = Network::of(5);
        net.campaign(1);
        // Nothing commits while only two nodes are connected.
        for far in [3, 4, 5] {
            net.isolate(far);
        }
        for _ in 0..failures {
            net.propose(1, "some data");
        }
        assert_eq!(net.commit(1), 1, "{failures} proposals on a minority");
        net.heal();
        net.beat(1);
        // The proposals commit on four nodes, and node 5 receives none of them.
        net.isolate(5);
        for _ in 0..successes {
            net.propose(1, "some data");
        }
        let commit = 1 + failures + successes;
        assert_eq!(net.commit(1), commit);
        assert!(net.commit(5) < commit, "node 5 was cut off");
        net.heal();
        net.beat(1);
        for id in 1..=5 {
            assert_eq!(net.commit(id), commit, "commit of {id} after a heartbeat");
        }
    }
}

#[test]
fn heartbeat_advances_but_never_lowers_the_commit_index() {
    for (leader_commit, wanted) in [(3, 3), (1, 2)] {
        let mut node = Node::at(1, &[1, 2], 2, 0, &[1, 2, 2], 2);
        node.step(Message {
            commit: leader_commit,
            ..message(MessageType::MsgHeartbeat, 2, 1, 2)
        });
        assert_eq!(node.commit(), wanted);
        let sent = node.sent();
        assert_eq!(sent.len(), 1);
        assert_eq!(sent[0].msg_type(), MessageType::MsgHeartbeatResponse);
    }
}

#[test]
fn old_messages_from_a_deposed_leader_are_dropped() {
    let mut net = Network::of(3);
    for leader in [1, 2, 1] {
        net.campaign(leader);
    }
    // Node 1 leads term 3. A delayed append from node 2's term arrives and is dropped.
    net.deliver(vec![append(2, 1, 2, (2, 2), &[(3, 2)], 0)]);
    net.propose(1, "somedata");
    for (id, node) in &net.nodes {
        assert_eq!(node.log(), [(1, 1), (2, 2), (3, 3), (4, 3)], "log of {id}");
        assert_eq!(node.commit(), 4, "commit of {id}");
    }
}

#[test]
fn responses_from_a_lower_term_are_dropped() {
    let mut node = Node::at(1, &[1, 2, 3], 4, 0, &[4], 0);
    node.lead();
    let _ = node.try_step(append_response(2, 1, 4, 2));
    assert_eq!((node.progress(2).matched, node.commit()), (0, 0));
}

#[test]
fn proposal_commits_only_with_a_majority() {
    let cases: [(&[bool], bool); 5] = [
        (&[true, true, true], true),
        (&[true, true, false], true),
        (&[true, false, false], false),
        (&[true, false, false, true], false),
        (&[true, false, false, true, true], true),
    ];
    for (responsive, success) in cases {
        let voters: Vec<PeerId> = (1..=responsive.len() as u64).collect();
        let nodes = voters.iter().zip(responsive);
        let nodes = nodes.map(|(&id, &responsive)| responsive.then(|| Node::of(id, &voters)));
        let mut net = Network::with(nodes.collect());
        net.campaign(1);
        let proposed = net.node(1).propose("somedata");
        net.settle();
        let (log, commit) = if success {
            (vec![(1, 1), (2, 1)], 2)
        } else {
            (vec![], 0)
        };
        match proposed {
            Ok(index) => assert_eq!((index, success), (2, true), "{responsive:?}"),
            Err(error) => {
                assert_eq!((error, success), (Error::NotLeader { leader: None }, false));
            }
        }
        for (id, node) in &net.nodes {
            assert_eq!(
                (node.log(), node.commit()),
                (log.clone(), commit),
                "{responsive:?} node {id}"
            );
        }
        assert_eq!(net.nodes[&1].term(), 1);
    }
}

#[test]
fn proposal_to_follower_is_refused_and_names_the_leader() {
    let mut net = Network::of(3);
    net.campaign(1);
    let refused = net.node(2).propose("somedata");
    assert_eq!(refused, Err(Error::NotLeader { leader: Some(1) }));
    net.settle();
    assert_eq!(
        net.nodes[&1].last_index(),
        1,
        "followers never forward proposals"
    );
}

#[test]
fn handle_msg_append_updates_log_and_commit_index() {
    // Each case describes an append (previous entry, entries, commit index) and its outcome on the
    // follower (last index, commit index, whether it is rejected). The follower's log, as
    // index@term, is 1@1 2@2.
    type Case = (
        (Index, Term),
        &'static [(Index, Term)],
        Index,
        (Index, Index, bool),
    );
    let cases: [Case; 11] = [
        // The previous entry does not match, or is missing.
        ((2, 3), &[], 3, (2, 0, true)),
        ((3, 3), &[], 3, (2, 0, true)),
        // Conflicting entries are replaced, and all other entries are kept.
        ((1, 1), &[], 1, (2, 1, false)),
        ((0, 0), &[(1, 2)], 1, (1, 1, false)),
        ((2, 2), &[(3, 2), (4, 2)], 3, (4, 3, false)),
        ((2, 2), &[(3, 2)], 4, (3, 3, false)),
        ((1, 1), &[(2, 2)], 4, (2, 2, false)),
        // The commit index is capped at the last entry that the append covers.
        ((1, 1), &[], 3, (2, 1, false)),
        ((1, 1), &[(2, 2)], 3, (2, 2, false)),
        ((2, 2), &[], 3, (2, 2, false)),
        ((2, 2), &[], 4, (2, 2, false)),
    ];
    for (before, entries, leader_commit, (last, commit, refused)) in cases {
        let mut node = Node::at(1, &[1, 2], 2, 0, &[1, 2], 0);
        // The message's term must be at least the term of the previous entry. Otherwise the
        // follower would refuse the message as malformed.
        node.step(append(
            2,
            1,
            before.1.max(2),
            before,
            entries,
            leader_commit,
        ));
        let shown = format!("after {before:?} {entries:?} commit {leader_commit}");
        assert_eq!(
            (node.last_index(), node.commit()),
            (last, commit),
            "{shown}"
        );
        let sent = node.sent_of(MessageType::MsgAppendResponse);
        assert_eq!(sent.len(), 1, "{shown}");
        assert_eq!(sent[0].reject, refused, "{shown}");
    }
}

#[test]
fn leader_increases_next_index_only_when_replicating() {
    // The log has three old entries, the leader's empty entry and one proposal.
    for (state, next) in [(ProgressState::Replicate, 6), (ProgressState::Probe, 2)] {
        let mut node = Node::at(1, &[1, 2], 1, 0, &[1, 1, 1], 0);
        node.lead();
        match state {
            // The match index is known, so `next` advances without waiting for responses.
            ProgressState::Replicate => node.step(append_response(2, 1, 2, 4)),
            // The match index is unknown. The follower's hint sets `next` to 2, and sending appends
            // does not advance it.
            _ => node.step(Message {
                index: 3,
                reject: true,
                reject_hint: 1,
                log_term: 1,
                ..message(MessageType::MsgAppendResponse, 2, 1, 2)
            }),
        }
        node.sent();
        node.propose("somedata").unwrap();
        let progress = node.progress(2);
        assert_eq!((progress.state, progress.next), (state, next));
    }
}

#[test]
fn proposals_before_one_ready_share_one_append() {
    let mut node = Node::of(1, &[1, 2, 3]);
    node.lead();
    node.acknowledge_all();
    for data in ["a", "b", "c", "d"] {
        node.raw.propose(Default::default(), data.into()).unwrap();
    }
    let sent = node.sent_of(MessageType::MsgAppend);
    let counts: Vec<(PeerId, usize)> = sent.iter().map(|m| (m.to, m.entries.len())).collect();
    assert_eq!(counts, [(2, 4), (3, 4)]);
}

/// Returns a leader whose `max_uncommitted_bytes` is the size of three entries. Each entry fills
/// one append. Follower 3 has all entries. Follower 2 has only the first entry: ten appends (a full
/// window) are in flight to it, and ten more entries have not been sent yet.
fn leader_with_lagging_follower() -> Node {
    let config = strata_raft::Config {
        max_bytes_per_message: 1_500,
        max_uncommitted_bytes: 3_500,
        max_inflight_messages: 10,
        ..crate::support::node::config(1)
    };
    let disk = crate::support::node::disk_at(&[1, 2, 3], 0, 0, &[], 0);
    let mut node = Node::new(config, disk);
    node.lead();
    for follower in [2, 3] {
        node.step(append_response(follower, 1, node.term(), 1));
    }
    for _ in 0..20 {
        let index = node.propose(&"x".repeat(1_000)).unwrap();
        node.step(append_response(3, 1, node.term(), index));
    }
    assert_eq!((node.commit(), node.progress(2).inflights.len()), (21, 10));
    node
}

#[test]
fn max_uncommitted_bytes_limits_the_bytes_in_flight_to_a_lagging_follower() {
    let mut node = leader_with_lagging_follower();
    for (acknowledged, in_flight) in [(11, 3), (13, 3), (16, 3), (19, 2), (21, 0)] {
        node.step(append_response(2, 1, node.term(), acknowledged));
        assert_eq!(node.progress(2).inflights.len(), in_flight);
    }
    // Once the follower has caught up, the leader may fill the whole in-flight window again.
    for _ in 0..10 {
        node.propose("small").unwrap();
    }
    assert_eq!(node.progress(2).inflights.len(), 10);
}

/// The appends in flight may have been lost, or may merely be slow. An empty append tells which.
#[test]
fn heartbeat_response_repeats_no_entries_until_they_are_known_to_be_lost() {
    let mut node = leader_with_lagging_follower();
    let term = node.term();
    let appends_after = |node: &mut Node, response| {
        node.sent();
        node.step(response);
        let sent = node.sent_of(MessageType::MsgAppend);
        Vec::from_iter(
            sent.iter()
                .map(|append| (append.index, append.entries.len())),
        )
    };
    let heartbeat = || message(MessageType::MsgHeartbeatResponse, 2, 1, term);
    // The window is full.
    assert_eq!(appends_after(&mut node, heartbeat()), [(11, 0)]);
    let mut rejection = append_response(2, 1, term, 11);
    (rejection.reject, rejection.reject_hint) = (true, 1);
    assert_eq!(appends_after(&mut node, rejection), [(1, 1)]);
    // The probe is unacknowledged.
    assert_eq!(appends_after(&mut node, heartbeat()), [(1, 0)]);
    assert_eq!(
        appends_after(&mut node, append_response(2, 1, term, 1))[0],
        (1, 1)
    );
}
