//! Leader election. Ported from TinyKV 2A.

use strata_raft::{Config, PeerId, ProgressState, Role, Term};

use crate::network::Network;
use crate::support::disk::Disk;
use crate::support::node::{
    ELECTION_TIMEOUT, Node, append, append_response, config, vote_response,
};

/// Returns a node with entries of these terms. Its current term is that of the last entry.
fn with_log(id: PeerId, voters: &[PeerId], terms: &[Term]) -> Option<Node> {
    Some(Node::at(
        id,
        voters,
        terms.last().copied().unwrap_or(0),
        0,
        terms,
        0,
    ))
}

#[test]
fn leader_tracks_its_own_progress() {
    let mut node = Node::of(1, &[1, 2]);
    node.lead();
    node.step(append_response(2, 1, 1, 1));
    for count in 0..5 {
        let own = node.progress(1);
        assert_eq!(own.matched, count + 1, "own match before proposal {count}");
        assert_eq!(
            own.next,
            own.matched + 1,
            "own next before proposal {count}"
        );
        node.propose("foo").unwrap();
    }
    let other = node.progress(2);
    assert_eq!(
        (other.state, other.matched, other.next),
        (ProgressState::Replicate, 1, 7)
    );
}

#[test]
fn leader_election_needs_a_majority_of_votes() {
    // In each case, `true` stands for a working node, and `false` for a node that never responds.
    let cases: [(&[bool], Role); 5] = [
        (&[true, true, true], Role::Leader),
        (&[true, true, false], Role::Leader),
        (&[true, false, false], Role::Candidate),
        (&[true, false, false, true], Role::Candidate),
        (&[true, false, false, true, true], Role::Leader),
    ];
    for (responsive, wanted) in cases {
        let voters: Vec<PeerId> = (1..=responsive.len() as u64).collect();
        let nodes = voters.iter().zip(responsive);
        let nodes = nodes.map(|(&id, &responsive)| responsive.then(|| Node::of(id, &voters)));
        let mut net = Network::with(nodes.collect());
        net.campaign(1);
        assert_eq!(net.role(1), wanted, "{responsive:?}");
        assert_eq!(net.nodes[&1].term(), 1, "{responsive:?}");
    }
    // Three of the five nodes have longer logs than the candidate, so they reject it. It becomes a
    // follower in the term in which it campaigned.
    let voters = [1, 2, 3, 4, 5];
    let mut net = Network::with(vec![
        Some(Node::of(1, &voters)),
        with_log(2, &voters, &[1]),
        with_log(3, &voters, &[1]),
        with_log(4, &voters, &[1, 1]),
        Some(Node::of(5, &voters)),
    ]);
    net.campaign(1);
    assert_eq!((net.role(1), net.nodes[&1].term()), (Role::Follower, 1));
}

#[test]
fn failed_pre_vote_does_not_raise_the_term() {
    let cases: [(&[bool], Role, Term); 4] = [
        (&[true, true, false], Role::Leader, 1),
        (&[true, false, false], Role::PreCandidate, 0),
        (&[true, false, false, true], Role::PreCandidate, 0),
        (&[true, false, false, true, true], Role::Leader, 1),
    ];
    for (responsive, role, term) in cases {
        let voters: Vec<PeerId> = (1..=responsive.len() as u64).collect();
        let nodes = voters.iter().zip(responsive).map(|(&id, &responsive)| {
            let config = Config {
                pre_vote: true,
                ..config(id)
            };
            responsive.then(|| Node::new(config, Disk::with_voters(&voters)))
        });
        let mut net = Network::with(nodes.collect());
        net.campaign(1);
        assert_eq!(
            (net.role(1), net.nodes[&1].term()),
            (role, term),
            "{responsive:?}"
        );
    }
}

fn cycle(mut net: Network) {
    for leader in 1..=3 {
        net.campaign(leader);
        net.assert_leader(leader);
        assert_eq!(net.nodes[&leader].term(), leader);
    }
}

#[test]
fn leadership_cycles_through_all_nodes() {
    cycle(Network::of(3));
}

#[test]
fn leadership_cycles_through_all_nodes_with_pre_vote_and_quorum_check() {
    cycle(Network::with_production_config(3));
}

/// Tests that a new leader overwrites conflicting entries, even if they have a higher term than the
/// entries that replace them.
///
/// Node 1 won term 1 and replicated an entry only to node 2. Node 3 won term 2 with the votes of
/// nodes 4 and 5, and wrote an entry that it never replicated. Node 1, 2 or 3 could now win term 3.
fn overwrite_newer_logs(pre_vote: bool) {
    let voters = [1, 2, 3, 4, 5];
    let mut net = Network::with(vec![
        Some(Node::at(1, &voters, 1, 0, &[1], 0)),
        Some(Node::at(2, &voters, 1, 0, &[1], 0)),
        Some(Node::at(3, &voters, 2, 0, &[2], 0)),
        Some(Node::at(4, &voters, 2, 3, &[], 0)),
        Some(Node::at(5, &voters, 2, 3, &[], 0)),
    ]);
    if pre_vote {
        for id in voters {
            let node = net.node(id);
            *node = Node::new(
                Config {
                    pre_vote,
                    ..config(id)
                },
                node.disk.clone(),
            );
        }
    }
    // Node 1 campaigns for term 2. It loses, because nodes 3, 4 and 5 are already in that term and
    // reject it.
    net.campaign(1);
    assert_eq!((net.role(1), net.nodes[&1].term()), (Role::Follower, 2));
    net.campaign(1);
    assert_eq!((net.role(1), net.nodes[&1].term()), (Role::Leader, 3));
    for id in voters {
        assert_eq!(net.nodes[&id].log(), [(1, 1), (2, 3)], "log of {id}");
    }
}

#[test]
fn leader_election_winner_overwrites_newer_uncommitted_logs() {
    overwrite_newer_logs(false);
}

#[test]
fn leader_election_winner_overwrites_newer_uncommitted_logs_with_pre_vote_enabled() {
    overwrite_newer_logs(true);
}

#[test]
fn dueling_candidates_disrupt_the_leader_without_pre_vote() {
    let mut net = Network::of(3);
    net.cut(1, 3);
    net.start_campaign(1);
    net.settle();
    net.campaign(3);
    // Node 2 votes for node 1 and rejects node 3.
    assert_eq!(net.role(1), Role::Leader);
    assert_eq!(net.role(3), Role::Candidate);
    net.heal();
    // Node 3 disrupts the leader with a higher term, but its log is too short to win.
    net.campaign(3);
    for (id, log, commit) in [(1, vec![(1, 1)], 1), (2, vec![(1, 1)], 1), (3, vec![], 0)] {
        let node = &net.nodes[&id];
        assert_eq!((node.role(), node.term()), (Role::Follower, 2), "node {id}");
        assert_eq!((node.log(), node.commit()), (log, commit), "node {id}");
    }
}

#[test]
fn dueling_pre_candidates_do_not_disrupt_the_leader() {
    let mut net = Network::with(
        (1..=3)
            .map(|id| Config {
                pre_vote: true,
                ..config(id)
            })
            .map(|config| Some(Node::new(config, Disk::with_voters(&[1, 2, 3]))))
            .collect(),
    );
    net.cut(1, 3);
    net.campaign(1);
    net.campaign(3);
    assert_eq!((net.role(1), net.role(3)), (Role::Leader, Role::Follower));
    net.heal();
    // With pre-vote, the campaign does not disrupt the leader.
    net.campaign(3);
    for (id, role) in [(1, Role::Leader), (2, Role::Follower), (3, Role::Follower)] {
        assert_eq!(
            (net.role(id), net.nodes[&id].term()),
            (role, 1),
            "node {id}"
        );
    }
}

#[test]
fn candidate_concedes_to_the_elected_leader() {
    let mut net = Network::of(3);
    net.isolate(1);
    net.campaign(1);
    net.campaign(3);
    assert_eq!(net.role(1), Role::Candidate);
    net.heal();
    net.beat(3);
    net.propose(3, "force follower");
    net.beat(3);
    assert_eq!((net.role(1), net.nodes[&1].term()), (Role::Follower, 1));
    for id in 1..=3 {
        assert_eq!(net.nodes[&id].log(), [(1, 1), (2, 1)], "log of {id}");
        assert_eq!(
            net.nodes[&id].applied_data(),
            ["force follower"],
            "node {id}"
        );
        assert_eq!(net.commit(id), 2, "commit of {id}");
    }
}

#[test]
fn single_node_candidate_becomes_leader() {
    let mut net = Network::of(1);
    net.campaign(1);
    assert_eq!(net.role(1), Role::Leader);
}

#[test]
fn single_node_pre_candidate_becomes_leader() {
    let mut net = Network::with_production_config(1);
    net.campaign(1);
    assert_eq!(net.role(1), Role::Leader);
}

#[test]
fn campaign_while_leader_has_no_effect() {
    for mut net in [
        Network::of(1),
        Network::with_production_config(1),
        Network::of(3),
    ] {
        net.campaign(1);
        assert_eq!(net.role(1), Role::Leader);
        let term = net.nodes[&1].term();
        let now = net.now + ELECTION_TIMEOUT;
        // Whether the call is refused or ignored, the leader keeps its role and term.
        let _ = net.node(1).raw.campaign(now);
        net.settle();
        assert_eq!((net.role(1), net.nodes[&1].term()), (Role::Leader, term));
    }
}

#[test]
fn split_vote_is_resolved_in_the_next_term() {
    let voters = [1, 2, 3];
    let nodes = voters
        .iter()
        .map(|&id| Some(Node::at(id, &voters, 1, 0, &[], 0)));
    let mut net = Network::with(nodes.collect());
    net.campaign(1);
    net.isolate(1);
    // Both followers campaign at the same time. Each votes for itself, and neither wins.
    net.start_campaign(2);
    net.start_campaign(3);
    net.settle();
    assert_eq!(
        [2, 3].map(|id| (net.role(id), net.nodes[&id].term())),
        [(Role::Candidate, 3); 2]
    );
    net.campaign(2);
    assert_eq!((net.role(2), net.nodes[&2].term()), (Role::Leader, 4));
    assert_eq!((net.role(3), net.nodes[&3].term()), (Role::Follower, 4));
}

#[test]
fn stale_vote_responses_do_not_count() {
    let mut node = Node::at(1, &[1, 2, 3], 4, 0, &[], 0);
    node.campaign();
    let _ = node.try_step(vote_response(2, 1, 4, false));
    assert_eq!(
        node.role(),
        Role::Candidate,
        "a vote of term 4 was counted in term 5"
    );
    let _ = node.try_step(vote_response(9, 1, 5, false));
    assert_eq!(
        node.role(),
        Role::Candidate,
        "a vote of a non-member was counted"
    );
    node.step(vote_response(2, 1, 5, false));
    assert_eq!(node.role(), Role::Leader);
    node.step(append(3, 1, 6, (0, 0), &[], 0));
    assert_eq!((node.role(), node.term()), (Role::Follower, 6));
}
