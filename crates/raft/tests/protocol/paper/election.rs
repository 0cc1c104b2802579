//! Sections 5.1, 5.2 and 5.4.1: terms, elections, votes.

use std::collections::BTreeSet;

use strata_proto::eraftpb::{Message, MessageType};
use strata_raft::{Config, Index, PeerId, Role, Term};

use crate::support::disk::Disk;
use crate::support::node::{ELECTION_TICKS, Node, append, config, message, vote_response};

/// Section 5.1: a node that sees a higher term adopts it and becomes a follower.
fn updates_term_from_message(role: Role) {
    let mut node = Node::of(1, &[1, 2, 3]);
    match role {
        Role::Leader => node.lead(),
        Role::Candidate => node.campaign(),
        Role::Follower | Role::PreCandidate => {}
    }
    assert_eq!(node.role(), role);
    node.step(append(2, 1, 2, (0, 0), &[], 0));
    assert_eq!((node.term(), node.role()), (2, Role::Follower));
}

#[test]
fn follower_updates_its_term_from_a_message() {
    updates_term_from_message(Role::Follower);
}

#[test]
fn candidate_updates_its_term_from_a_message() {
    updates_term_from_message(Role::Candidate);
}

#[test]
fn leader_updates_its_term_from_a_message() {
    updates_term_from_message(Role::Leader);
}

/// Section 5.1: a message with a stale term has no effect.
#[test]
fn message_of_old_term_is_rejected() {
    let mut node = Node::at(1, &[1, 2, 3], 2, 0, &[], 0);
    let _ = node.try_step(append(2, 1, 1, (0, 0), &[(1, 1)], 1));
    assert_eq!(
        (node.log(), node.commit(), node.leader()),
        (vec![], 0, None)
    );
}

/// Section 5.2: a node starts as a follower.
#[test]
fn node_starts_as_a_follower() {
    let node = Node::of(1, &[1, 2, 3]);
    assert_eq!(
        (node.role(), node.term(), node.leader()),
        (Role::Follower, 0, None)
    );
}

/// Section 5.2: heartbeats go to all followers, at the heartbeat interval, without entries.
#[test]
fn leader_bcast_beat_reaches_all_followers() {
    let interval = 3;
    let config = Config {
        heartbeat_ticks: interval,
        ..config(1)
    };
    let mut node = Node::new(config, Disk::with_voters(&[1, 2, 3]));
    node.lead();
    for _ in 0..10 {
        node.propose("some data").unwrap();
    }
    node.sent();
    node.ticks(interval - 1);
    assert!(node.sent().is_empty(), "a heartbeat before its time");
    node.tick();
    let mut sent: Vec<_> = node
        .sent()
        .iter()
        .map(|m| (m.msg_type(), m.to, m.term, m.entries.len()))
        .collect();
    sent.sort_unstable();
    let beat = MessageType::MsgHeartbeat;
    assert_eq!(sent, [(beat, 2, 1, 0), (beat, 3, 1, 0)]);
}

/// Section 5.2: without a leader, a node increments its term, votes for itself and requests votes.
fn starts_election(role: Role) {
    let mut node = Node::at(1, &[1, 2, 3], 1, 0, &[], 0);
    if role == Role::Candidate {
        node.campaign();
    }
    assert_eq!(node.role(), role);
    let before = node.term();
    node.sent();
    for _ in 0..2 * ELECTION_TICKS {
        node.tick();
        if node.term() > before {
            break;
        }
    }
    assert_eq!(
        (node.role(), node.term(), node.vote()),
        (Role::Candidate, before + 1, 1)
    );
    let mut sent: Vec<_> = node
        .sent()
        .iter()
        .map(|m| (m.msg_type(), m.to, m.term))
        .collect();
    sent.sort_unstable();
    let vote = MessageType::MsgRequestVote;
    assert_eq!(sent, [(vote, 2, before + 1), (vote, 3, before + 1)]);
}

#[test]
fn follower_starts_an_election_after_its_timeout() {
    starts_election(Role::Follower);
}

#[test]
fn candidate_starts_a_new_election_after_its_timeout() {
    starts_election(Role::Candidate);
}

/// Section 5.2: a candidate wins with a majority of votes, and loses with a majority of rejections.
#[test]
fn leader_election_in_one_round_is_decided_by_a_majority() {
    use Role::{Candidate, Follower, Leader};
    type Votes = &'static [(PeerId, bool)];
    let cases: [(u64, Votes, Role); 13] = [
        (1, &[], Leader),
        (3, &[(2, true), (3, true)], Leader),
        (3, &[(2, true)], Leader),
        (5, &[(2, true), (3, true), (4, true), (5, true)], Leader),
        (5, &[(2, true), (3, true), (4, true)], Leader),
        (5, &[(2, true), (3, true)], Leader),
        (3, &[(2, false), (3, false)], Follower),
        (
            5,
            &[(2, false), (3, false), (4, false), (5, false)],
            Follower,
        ),
        (
            5,
            &[(2, true), (3, false), (4, false), (5, false)],
            Follower,
        ),
        (3, &[], Candidate),
        (5, &[(2, true)], Candidate),
        (5, &[(2, false), (3, false)], Candidate),
        (5, &[], Candidate),
    ];
    for (size, votes, wanted) in cases {
        let voters: Vec<PeerId> = (1..=size).collect();
        let mut node = Node::of(1, &voters);
        node.campaign();
        for &(from, granted) in votes {
            node.step(vote_response(from, 1, 1, !granted));
        }
        assert_eq!(
            (node.role(), node.term()),
            (wanted, 1),
            "{size} voters, {votes:?}"
        );
    }
}

/// Section 5.2: a node votes at most once per term, on a first-come-first-served basis.
#[test]
fn follower_votes_once_per_term() {
    let cases = [
        (0, 1, false),
        (0, 2, false),
        (1, 1, false),
        (2, 2, false),
        (1, 2, true),
        (2, 1, true),
    ];
    for (earlier, asked_by, refused) in cases {
        let mut node = Node::at(3, &[1, 2, 3], 1, earlier, &[], 0);
        node.step(message(MessageType::MsgRequestVote, asked_by, 3, 1));
        let sent = node.sent();
        assert_eq!(sent.len(), 1, "voted for {earlier}, asked by {asked_by}");
        assert_eq!(
            sent[0],
            vote_response(3, asked_by, 1, refused),
            "voted for {earlier}"
        );
    }
}

/// Section 5.2: a candidate becomes a follower when it receives an append from a leader of the same
/// or a higher term.
#[test]
fn append_triggers_candidate_fallback_to_follower() {
    for term in [1, 2] {
        let mut node = Node::of(1, &[1, 2, 3]);
        node.campaign();
        assert_eq!((node.role(), node.term()), (Role::Candidate, 1));
        node.step(append(2, 1, term, (0, 0), &[], 0));
        assert_eq!(
            (node.role(), node.term(), node.leader()),
            (Role::Follower, term, Some(2))
        );
    }
}

/// Ticks `node` until it campaigns in a new term, and returns the number of ticks.
fn ticks_until_campaign(node: &mut Node) -> usize {
    let before = node.term();
    for ticks in 1..=4 * ELECTION_TICKS {
        node.tick();
        if node.term() > before {
            return ticks;
        }
    }
    panic!("no campaign after {} ticks", 4 * ELECTION_TICKS);
}

fn receive_from_leader(node: &mut Node) {
    let term = node.term();
    node.step(append(2, node.id, term, (0, 0), &[], 0));
    assert_eq!(node.role(), Role::Follower);
    node.sent();
}

/// Section 5.2: each election timeout is chosen at random from a fixed range.
fn election_timeout_is_randomized(role: Role) {
    let mut seen = BTreeSet::new();
    let mut node = Node::at(1, &[1, 2, 3], 1, 0, &[], 0);
    if role == Role::Candidate {
        node.campaign();
    }
    for _ in 0..50 * ELECTION_TICKS {
        if role == Role::Follower {
            receive_from_leader(&mut node);
        }
        seen.insert(ticks_until_campaign(&mut node));
        node.sent();
    }
    let range: BTreeSet<usize> = (ELECTION_TICKS..2 * ELECTION_TICKS).collect();
    assert_eq!(seen, range, "timeouts of a {role:?}");
}

#[test]
fn follower_election_timeout_is_randomized() {
    election_timeout_is_randomized(Role::Follower);
}

#[test]
fn candidate_election_timeout_is_randomized() {
    election_timeout_is_randomized(Role::Candidate);
}

/// Section 5.2: election timeouts are spread out, so two nodes rarely time out at the same time.
fn timeouts_rarely_conflict(role: Role) {
    let voters = [1, 2, 3, 4, 5];
    let mut nodes: Vec<Node> = voters.iter().map(|&id| Node::of(id, &voters)).collect();
    let rounds = 1000;
    let mut conflicts = 0;
    for _ in 0..rounds {
        for node in &mut nodes {
            match role {
                Role::Candidate => node.campaign(),
                _ => {
                    let leader = if node.id == 1 { 2 } else { 1 };
                    let term = node.term() + 1;
                    node.step(append(leader, node.id, term, (0, 0), &[], 0));
                }
            }
            node.sent();
        }
        let mut campaigning = 0;
        while campaigning == 0 {
            for node in &mut nodes {
                let before = node.term();
                node.tick();
                campaigning += usize::from(node.term() > before);
            }
        }
        conflicts += usize::from(campaigning > 1);
    }
    let share = conflicts as f64 / rounds as f64;
    assert!(
        share <= 0.3,
        "{conflicts} of {rounds} elections had two candidates"
    );
}

#[test]
fn followers_election_timeouts_are_mostly_nonconflicting() {
    timeouts_rarely_conflict(Role::Follower);
}

#[test]
fn candidates_election_timeouts_are_mostly_nonconflicting() {
    timeouts_rarely_conflict(Role::Candidate);
}

/// Section 5.4.1: a vote request carries the index and term of the candidate's last entry.
#[test]
fn vote_request_carries_the_last_log_position() {
    let cases: [(&[(Index, Term)], Term); 2] = [(&[(1, 1)], 2), (&[(1, 1), (2, 2)], 3)];
    for (ids, term) in cases {
        let mut node = Node::of(1, &[1, 2, 3]);
        node.step(append(2, 1, term - 1, (0, 0), ids, 0));
        node.sent();
        ticks_until_campaign(&mut node);
        let sent = node.sent_of(MessageType::MsgRequestVote);
        assert_eq!(sent.iter().map(|m| m.to).collect::<Vec<_>>(), [2, 3]);
        let (index, log_term) = *ids.last().unwrap();
        for m in sent {
            assert_eq!((m.term, m.index, m.log_term), (term, index, log_term));
        }
    }
}

/// Section 5.4.1: a voter rejects a candidate whose log is less up-to-date than its own.
#[test]
fn voter_rejects_a_candidate_with_an_older_log() {
    // Each case lists the terms in the voter's log, the term and index of the candidate's last
    // entry, and whether the voter rejects the candidate.
    let cases: [(&[Term], Term, Index, bool); 9] = [
        // With the same last term, the longer log wins.
        (&[1], 1, 1, false),
        (&[1], 1, 2, false),
        (&[1, 1], 1, 1, true),
        // The candidate's last term is higher.
        (&[1], 2, 1, false),
        (&[1], 2, 2, false),
        (&[1, 1], 2, 1, false),
        // The voter's last term is higher.
        (&[2], 1, 1, true),
        (&[2], 1, 2, true),
        (&[2, 1], 1, 1, true),
    ];
    for (terms, log_term, index, refused) in cases {
        // Sort the terms, because terms never decrease along a valid log. This affects only the
        // case with terms `[2, 1]`, which comes from the original test.
        let mut terms = terms.to_vec();
        terms.sort_unstable();
        let mut node = Node::at(1, &[1, 2], 2, 0, &terms, 0);
        node.step(Message {
            index,
            log_term,
            ..message(MessageType::MsgRequestVote, 2, 1, 3)
        });
        let sent = node.sent();
        assert_eq!(sent.len(), 1, "{terms:?} {log_term} {index}");
        assert_eq!(sent[0].msg_type(), MessageType::MsgRequestVoteResponse);
        assert_eq!(
            sent[0].reject, refused,
            "voter {terms:?}, candidate {index}@{log_term}"
        );
    }
}
