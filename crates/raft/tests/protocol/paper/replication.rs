//! Sections 5.3 and 5.4.2: log replication and commitment.

use std::collections::BTreeSet;

use strata_proto::eraftpb::{Entry, Message, MessageType};
use strata_raft::{Index, PeerId, Role, Term};

use crate::network::Network;
use crate::support::node::{Node, append, append_response, entries_of, vote_response};

/// Returns the leader of `voters` in term 1, with its first entry committed.
fn settled_leader(voters: &[PeerId]) -> Node {
    let mut node = Node::of(1, voters);
    node.lead();
    node.acknowledge_all();
    assert_eq!(node.commit(), 1);
    node
}

fn data(entry: &Entry) -> (Index, Term, &[u8]) {
    (entry.index, entry.term, &entry.data)
}

/// Section 5.3: the leader appends a command to its log and sends it to all followers in parallel.
#[test]
fn leader_starts_replication_of_a_proposal_to_all_followers() {
    let mut node = settled_leader(&[1, 2, 3]);
    let index = node.propose("some data").unwrap();
    assert_eq!((index, node.last_index(), node.commit()), (2, 2, 1));
    let sent = node.sent();
    assert_eq!(
        sent.iter().map(|m| m.to).collect::<BTreeSet<_>>(),
        BTreeSet::from([2, 3])
    );
    for m in &sent {
        assert_eq!(m.msg_type(), MessageType::MsgAppend);
        assert_eq!((m.term, m.index, m.log_term, m.commit), (1, 1, 1, 1));
        assert_eq!(
            m.entries.iter().map(data).collect::<Vec<_>>(),
            [(2, 1, &b"some data"[..])]
        );
    }
    assert_eq!(node.log(), [(1, 1), (2, 1)]);
}

/// Section 5.3: a safely replicated entry is applied, and followers learn that it is committed.
#[test]
fn leader_commits_a_replicated_entry() {
    let mut node = settled_leader(&[1, 2, 3]);
    node.propose("some data").unwrap();
    for m in node.sent() {
        node.step(append_response(m.to, 1, 1, 2));
    }
    assert_eq!(node.commit(), 2);
    assert_eq!(
        node.applied.last().map(data),
        Some((2, 1, &b"some data"[..]))
    );
    let notified: BTreeSet<_> = node
        .sent()
        .iter()
        .map(|m| (m.to, m.msg_type(), m.commit))
        .collect();
    let append = MessageType::MsgAppend;
    assert_eq!(notified, BTreeSet::from([(2, append, 2), (3, append, 2)]));
}

/// Section 5.3: an entry is committed once a majority has it.
#[test]
fn leader_commits_once_a_majority_acknowledges() {
    let cases: [(u64, &[PeerId], bool); 9] = [
        (1, &[], true),
        (3, &[], false),
        (3, &[2], true),
        (3, &[2, 3], true),
        (5, &[], false),
        (5, &[2], false),
        (5, &[2, 3], true),
        (5, &[2, 3, 4], true),
        (5, &[2, 3, 4, 5], true),
    ];
    for (size, acceptors, committed) in cases {
        let voters: Vec<PeerId> = (1..=size).collect();
        let mut node = settled_leader(&voters);
        node.propose("some data").unwrap();
        for &from in acceptors {
            node.step(append_response(from, 1, 1, 2));
        }
        assert_eq!(
            node.commit() > 1,
            committed,
            "{size} voters, accepted by {acceptors:?}"
        );
    }
}

/// Section 5.3: committing an entry also commits all preceding entries, including those of earlier
/// leaders.
#[test]
fn leader_commits_all_preceding_entries_when_it_commits_a_new_entry() {
    let cases: [&[Term]; 4] = [&[], &[2], &[1, 2], &[1]];
    for terms in cases {
        let mut net = Network::with(vec![
            Some(Node::at(1, &[1, 2, 3], 2, 0, terms, 0)),
            Some(Node::of(2, &[1, 2, 3])),
            Some(Node::of(3, &[1, 2, 3])),
        ]);
        net.campaign(1);
        net.propose(1, "some data");
        let last = terms.len() as u64;
        let mut wanted: Vec<(Index, Term)> = (1..).zip(terms.iter().copied()).collect();
        wanted.extend([(last + 1, 3), (last + 2, 3)]);
        let applied = &net.nodes[&1].applied;
        assert_eq!(
            applied
                .iter()
                .map(|e| (e.index, e.term))
                .collect::<Vec<_>>(),
            wanted
        );
        assert_eq!(applied.last().map(|e| &e.data[..]), Some(&b"some data"[..]));
    }
}

/// Section 5.3: a follower applies committed entries in order.
#[test]
fn follower_applies_each_committed_entry_in_order() {
    let cases: [(&[&'static str], Index); 4] = [
        (&["some data"], 1),
        (&["some data", "some data2"], 2),
        (&["some data2", "some data"], 2),
        (&["some data", "some data2"], 1),
    ];
    for (commands, commit) in cases {
        let mut node = Node::of(1, &[1, 2, 3]);
        let entries = commands.iter().zip(1..).map(|(data, index)| Entry {
            term: 1,
            index,
            data: (*data).into(),
            ..Entry::default()
        });
        let entries = entries.collect();
        node.step(Message {
            entries,
            ..append(2, 1, 1, (0, 0), &[], commit)
        });
        assert_eq!(node.commit(), commit);
        assert_eq!(
            node.applied_data(),
            commands[..commit as usize],
            "commit {commit}"
        );
    }
}

/// Section 5.3: if a follower lacks the entry that precedes an append, it rejects the append and
/// returns a hint.
#[test]
fn follower_checks_msg_append_against_its_log() {
    // Each case is the (index, term) of the entry that precedes an append, and the expected
    // response as (index, reject, hint, hint term). The follower's log, as index@term, is 1@1 2@2.
    let cases = [
        ((0, 0), (1, false, 0, 0)),
        ((1, 1), (1, false, 0, 0)),
        ((2, 2), (2, false, 0, 0)),
        ((2, 1), (2, true, 1, 1)),
        ((3, 3), (3, true, 2, 2)),
    ];
    for (before, (index, refused, hint, hint_term)) in cases {
        let mut node = Node::at(1, &[1, 2, 3], 2, 0, &[1, 2], 1);
        node.step(append(2, 1, before.1.max(2), before, &[], 0));
        let sent = node.sent();
        assert_eq!(sent.len(), 1, "after {before:?}");
        let response = &sent[0];
        assert_eq!(response.msg_type(), MessageType::MsgAppendResponse);
        assert_eq!(
            (response.index, response.reject),
            (index, refused),
            "after {before:?}"
        );
        if refused {
            assert_eq!(
                (response.reject_hint, response.log_term),
                (hint, hint_term),
                "{before:?}"
            );
        }
    }
}

/// Section 5.3: a follower deletes a conflicting entry and all later ones, then appends the new
/// entries.
#[test]
fn follower_replaces_conflicting_entries_on_append() {
    type Ids = &'static [(Index, Term)];
    // Each case lists the entry that precedes an append, the entries in the append, the follower's
    // resulting log, and the entries that the follower writes. The follower's initial log, as
    // index@term, is 1@1 2@2.
    let cases: [((Index, Term), Ids, Ids, Ids); 4] = [
        ((2, 2), &[(3, 3)], &[(1, 1), (2, 2), (3, 3)], &[(3, 3)]),
        (
            (1, 1),
            &[(2, 3), (3, 4)],
            &[(1, 1), (2, 3), (3, 4)],
            &[(2, 3), (3, 4)],
        ),
        ((0, 0), &[(1, 1)], &[(1, 1), (2, 2)], &[]),
        ((0, 0), &[(1, 3)], &[(1, 3)], &[(1, 3)]),
    ];
    for (before, sent, log, written) in cases {
        let mut node = Node::at(1, &[1, 2, 3], 4, 0, &[1, 2], 0);
        let now = node.now;
        node.raw
            .step(now, append(2, 1, 4, before, sent, 0))
            .unwrap();
        let ready = node.raw.ready(now);
        assert_eq!(ready.entries, entries_of(written), "after {before:?}");
        node.disk.append(&ready.entries);
        node.raw.advance(ready);
        node.settle();
        assert_eq!(node.log(), log, "after {before:?}");
    }
}

/// Section 5.3, figure 7: the leader makes every follower's log match its own.
#[test]
fn leader_syncs_each_follower_log_with_its_own() {
    let leader_terms: &[Term] = &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6];
    let followers: [&[Term]; 6] = [
        &[1, 1, 1, 4, 4, 5, 5, 6, 6],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        &[1, 1, 1, 4, 4, 4, 4],
        &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ];
    for terms in followers {
        let voters = [1, 2, 3];
        // Node 3 only supplies a vote. The test observes how the leader repairs the log of node 2.
        let mut net = Network::with(vec![
            Some(Node::at(1, &voters, 8, 0, leader_terms, 10)),
            Some(Node::at(2, &voters, 7, 0, terms, 0)),
            None,
        ]);
        net.campaign(1);
        net.deliver(vec![vote_response(3, 1, 9, false)]);
        assert_eq!(net.role(1), Role::Leader);
        net.propose(1, "some data");
        net.assert_same_logs();
        assert_eq!(net.nodes[&2].log().len(), 12);
    }
}

/// Section 5.4.2: a leader never commits an entry of an earlier term by counting its replicas.
#[test]
fn leader_only_commits_log_from_current_term() {
    for (acknowledged, commit) in [(1, 0), (2, 0), (3, 3)] {
        let mut node = Node::at(1, &[1, 2], 2, 0, &[1, 2], 0);
        node.lead();
        assert_eq!(node.term(), 3);
        node.propose("some data").unwrap();
        node.step(append_response(2, 1, 3, acknowledged));
        assert_eq!(node.commit(), commit, "acknowledged up to {acknowledged}");
    }
}
