//! Regression tests for bugs reported in other Raft implementations, and for similar cases.

use strata_proto::eraftpb::{ConfState, Message, MessageType, Snapshot};
use strata_raft::{
    Config, ProgressState, RawNode, Role, SnapshotStatus, Storage as _, StorageError,
};

use crate::network::Network;
use crate::snapshot::{snapshot, snapshot_message};
use crate::support::disk::Disk;
use crate::support::node::{Node, START, append, append_response, change, config, message};

/// The membership must be restored from the snapshot. In another implementation, the member list
/// was empty after a restart.
#[test]
fn conf_state_is_restored_from_a_snapshot() {
    let mut node = Node::of(4, &[]);
    let mut received = snapshot(7, 3, &[1, 2, 4]);
    let wanted = ConfState {
        voters: vec![1, 2, 4],
        learners: vec![5],
        ..ConfState::default()
    };
    received.metadata.as_mut().unwrap().conf_state = Some(wanted.clone());
    node.step(snapshot_message(1, 4, 3, received));
    assert_eq!(node.status().conf_state, wanted);
    node.restart();
    assert_eq!(node.status().conf_state, wanted);
    // The node uses the restored membership: it campaigns and wins with two votes out of three.
    node.campaign();
    assert_eq!(node.role(), Role::Candidate);
    node.sent();
    node.step(crate::support::node::vote_response(
        2,
        4,
        node.term(),
        false,
    ));
    assert_eq!(node.role(), Role::Leader);
    assert_eq!(
        node.sent_of(MessageType::MsgAppend)
            .iter()
            .map(|m| m.to)
            .collect::<Vec<_>>(),
        [1, 2, 5]
    );
}

/// On a slow link, a leader's appends can arrive after it has been elected again.
#[test]
fn rejection_of_an_earlier_term_causes_no_snapshot() {
    for kind in [MessageType::MsgAppend, MessageType::MsgHeartbeat] {
        let mut leader = Node::at(1, &[1, 2, 3], 3, 1, &[1, 2, 3, 3], 2);
        leader.settle();
        leader.compact_at_applied();
        leader.lead();
        let mut follower = Node::at(2, &[1, 2, 3], leader.term(), 1, &[1, 2, 3], 2);
        follower.step(Message {
            index: 4,
            log_term: 3,
            ..message(kind, 1, 2, 3)
        });
        let rejection = follower.sent().pop().unwrap();
        assert_eq!((rejection.reject, rejection.term), (true, leader.term()));
        leader.step(rejection);
        let progress = leader.progress(2);
        assert_eq!((progress.state, progress.next), (ProgressState::Probe, 5));
    }
}

/// A re-elected leader does not reuse the follower progress that it tracked in an earlier term.
#[test]
fn new_leader_resets_next_index() {
    let mut net = Network::of(3);
    net.campaign(1);
    for _ in 0..5 {
        net.propose(1, "some data");
    }
    assert_eq!(net.nodes[&1].progress(2).matched, 6);
    // Node 3 leads for a term. Then node 1 is elected again, while node 2 is isolated.
    net.campaign(3);
    net.propose(3, "some data");
    net.isolate(2);
    net.start_campaign(1);
    net.ignore(MessageType::MsgAppend);
    net.settle();
    let leader = &net.nodes[&1];
    assert_eq!((leader.role(), leader.last_index()), (Role::Leader, 9));
    for id in [2, 3] {
        let progress = leader.progress(id);
        assert_eq!(progress.state, ProgressState::Probe, "progress of {id}");
        assert_eq!(
            (progress.matched, progress.next),
            (0, 9),
            "progress of {id}"
        );
        assert_eq!(
            progress.inflights.len(),
            0,
            "appends of the old term to {id}"
        );
    }
}

/// Returns a leader whose log is compacted up to index 5, so that follower 2 needs a snapshot.
fn leader_with_compacted_log() -> Node {
    let mut node = Node::at(1, &[1, 2, 3], 1, 0, &[1, 1, 1, 1, 1], 5);
    node.settle();
    node.compact_at_applied();
    node.lead();
    node.step(append_response(3, 1, 2, 6));
    node.sent();
    node
}

fn rejection(node: &Node) -> Message {
    Message {
        index: node.progress(2).next - 1,
        reject: true,
        ..message(MessageType::MsgAppendResponse, 2, 1, node.term())
    }
}

#[test]
fn temporarily_unavailable_snapshot_is_requested_again() {
    let mut node = leader_with_compacted_log();
    node.disk.set_snapshot_unavailable(true);
    node.step(rejection(&node));
    assert!(node.disk.snapshot_requests() > 0);
    assert!(node.sent_of(MessageType::MsgSnapshot).is_empty());
    assert_eq!(node.role(), Role::Leader);
    // The other follower still receives appends.
    node.propose("some data").unwrap();
    assert!(
        node.sent_of(MessageType::MsgAppend)
            .iter()
            .any(|m| m.to == 3)
    );
    // The next heartbeat response triggers a retry. The failed attempt must not leave replication
    // to the follower paused forever.
    node.disk.set_snapshot_unavailable(false);
    node.tick();
    node.step(message(
        MessageType::MsgHeartbeatResponse,
        2,
        1,
        node.term(),
    ));
    let sent = node.sent_of(MessageType::MsgSnapshot);
    assert_eq!(sent.iter().map(|m| m.to).collect::<Vec<_>>(), [2]);
    assert_eq!(node.progress(2).state, ProgressState::Snapshot);
}

#[test]
fn leader_sends_a_snapshot_if_a_probe_needs_compacted_entries() {
    // The follower rejects the probe at the truncation point. Any earlier entry is compacted, so
    // the leader must send a snapshot whatever the follower's hint is.
    for hint in [0, 1, 4, 5] {
        let mut node = leader_with_compacted_log();
        node.step(Message {
            reject_hint: hint,
            log_term: 1,
            ..rejection(&node)
        });
        let kinds: Vec<_> = node.sent().iter().map(|m| m.msg_type()).collect();
        assert_eq!(kinds, [MessageType::MsgSnapshot], "hint {hint}");
    }
    // The term at the truncation point is still known. If a follower's log ends exactly at that
    // point, the follower needs no snapshot.
    let mut node = Node::at(1, &[1, 2, 3], 1, 0, &[1, 1, 1, 1, 1, 1], 5);
    node.settle();
    node.compact_at_applied();
    assert_eq!(node.disk.term(4), Err(StorageError::Compacted));
    node.lead();
    node.sent();
    node.step(Message {
        reject_hint: 5,
        log_term: 1,
        ..rejection(&node)
    });
    let sent = node.sent();
    let shown: Vec<_> = sent
        .iter()
        .map(|m| (m.msg_type(), m.index, m.log_term))
        .collect();
    assert_eq!(shown, [(MessageType::MsgAppend, 5, 1)]);
}

#[test]
fn response_to_an_append_below_the_truncation_point_acknowledges_the_commit_index() {
    let mut node = Node::of(2, &[1, 2]);
    node.step(snapshot_message(1, 2, 2, snapshot(11, 1, &[1, 2])));
    node.sent();
    for index in 0..=10 {
        node.step(append(
            1,
            2,
            2,
            (index, u64::from(index > 0)),
            &[(index + 1, 1)],
            11,
        ));
        let sent = node.sent();
        assert_eq!(sent.len(), 1, "append after {index}");
        assert_eq!(
            (sent[0].index, sent[0].reject),
            (11, false),
            "append after {index}"
        );
    }
    assert_eq!((node.last_index(), node.commit()), (11, 11));
    assert_eq!(node.disk.term(10), Err(StorageError::Compacted));
    assert_eq!(node.disk.term(12), Err(StorageError::Unavailable));
}

#[test]
fn restarted_node_has_no_pending_snapshot() {
    let mut node = Node::of(2, &[1, 2]);
    node.step(snapshot_message(1, 2, 2, snapshot(11, 1, &[1, 2])));
    assert_eq!(node.installed.len(), 1);
    node.restart();
    assert!(
        !node.raw.has_ready(),
        "there is nothing to do after a restart"
    );
    node.step(append(1, 2, 2, (11, 1), &[(12, 2)], 12));
    assert_eq!(
        node.installed.len(),
        1,
        "the old snapshot was installed again"
    );
    assert_eq!((node.last_index(), node.commit()), (12, 12));
}

#[test]
fn pending_snapshot_appears_in_only_one_ready() {
    let mut node = Node::of(2, &[1, 2]);
    let now = node.now;
    node.raw
        .step(now, snapshot_message(1, 2, 2, snapshot(11, 1, &[1, 2])))
        .unwrap();
    assert!(node.raw.has_ready());
    let ready = node.raw.ready(now);
    let received = ready
        .snapshot
        .clone()
        .expect("the Ready holds the snapshot");
    let number = ready.number;
    node.disk.install(&received);
    if let Some(hard_state) = ready.hard_state {
        node.disk.set_hard_state(hard_state);
    }
    node.raw.advance_append_async(ready);
    // The snapshot is not synced yet, but later Readys do not repeat it.
    while node.raw.has_ready() {
        let ready = node.raw.ready(now);
        assert_eq!(ready.snapshot, None);
        node.raw.advance_append_async(ready);
    }
    node.raw.on_persist_ready(number);
    node.raw.advance_apply_to(11);
    while node.raw.has_ready() {
        let ready = node.raw.ready(now);
        assert_eq!(
            (ready.snapshot.as_ref(), ready.committed_entries.len()),
            (None, 0)
        );
        node.raw.advance(ready);
    }
    assert_eq!(node.status().applied, 11);
}

/// A newer snapshot discards every entry of the old log.
#[test]
fn old_entries_are_dropped_by_a_newer_snapshot() {
    let mut node = Node::at(2, &[1, 2], 1, 0, &[1, 1, 1], 1);
    node.step(snapshot_message(1, 2, 4, snapshot(2, 3, &[1, 2])));
    // Local entry 2 had term 1, but the snapshot's entry 2 has term 3. The logs have diverged, so
    // entry 3 is dropped too.
    assert_eq!((node.last_index(), node.log()), (2, vec![]));
    assert_eq!(node.disk.term(2), Ok(3));
    assert_eq!(
        node.disk.entries(2, 3, u64::MAX),
        Err(StorageError::Compacted)
    );
}

#[test]
fn empty_snapshot_is_ignored() {
    for empty in [None, Some(Snapshot::default())] {
        let mut node = Node::at(2, &[1, 2], 1, 0, &[1], 0);
        let empty_message = Message {
            snapshot: empty.map(Box::new),
            ..message(MessageType::MsgSnapshot, 1, 2, 2)
        };
        let _ = node.try_step(empty_message);
        assert_eq!((node.installed.len(), node.log()), (0, vec![(1, 1)]));
    }
}

/// Starting a node returns an error, and does not panic, if the applied index or the commit index
/// is beyond the end of the log.
#[test]
fn starting_from_an_inconsistent_state_returns_an_error() {
    let beyond = Node::at(1, &[1], 1, 0, &[1, 1], 2).disk;
    let config_beyond = Config {
        applied: 3,
        ..config(1)
    };
    assert!(RawNode::new(&config_beyond, beyond.clone(), START).is_err());
    let mut hard_state = beyond.content().hard_state;
    hard_state.commit = 9;
    beyond.set_hard_state(hard_state);
    assert!(RawNode::new(&config(1), beyond, START).is_err());
}

#[test]
fn leader_probes_again_after_a_failed_snapshot() {
    let mut node = leader_with_compacted_log();
    node.step(rejection(&node));
    assert_eq!(node.progress(2).state, ProgressState::Snapshot);
    node.sent();
    node.raw.report_snapshot(2, SnapshotStatus::Failure);
    let progress = node.progress(2);
    assert_eq!((progress.state, progress.next), (ProgressState::Probe, 1));
    // The snapshot is sent again, but only after a heartbeat response.
    node.settle();
    node.tick();
    node.step(message(
        MessageType::MsgHeartbeatResponse,
        2,
        1,
        node.term(),
    ));
    assert_eq!(node.sent_of(MessageType::MsgSnapshot).len(), 1);
}

#[test]
fn replication_resumes_after_a_finished_snapshot() {
    let mut node = leader_with_compacted_log();
    node.step(rejection(&node));
    node.sent();
    node.raw.report_snapshot(2, SnapshotStatus::Finish);
    assert_eq!(node.progress(2).next, 6);
    // Only the follower's response, not the driver's report, advances the match index.
    node.step(append_response(2, 1, node.term(), 5));
    assert_eq!(node.progress(2).state, ProgressState::Replicate);
    assert_eq!(node.progress(2).matched, 5);
}

/// A peer that is removed and added again has an empty log, so its old progress is invalid.
#[test]
fn leader_resets_the_progress_of_a_peer_that_is_removed_and_added_again() {
    let mut node = Node::of(1, &[1, 2, 3]);
    node.lead();
    node.acknowledge_all();
    use strata_proto::eraftpb::ConfChangeType::{AddNode, RemoveNode};
    node.raw.apply_conf_change(&change(RemoveNode, 3)).unwrap();
    node.raw.apply_conf_change(&change(AddNode, 3)).unwrap();
    assert_eq!(node.progress(3).matched, 0);
}

/// A fully compacted log still knows its last index and term.
#[test]
fn fully_compacted_log_remembers_its_last_index_and_term() {
    let mut node = Node::at(1, &[1, 2], 3, 0, &[1, 3], 2);
    node.settle();
    node.compact_at_applied();
    node.restart();
    assert_eq!((node.status().first_index, node.last_index()), (3, 2));
    node.campaign();
    let request = node.sent_of(MessageType::MsgRequestVote).remove(0);
    assert_eq!((request.index, request.log_term), (2, 3));
}

/// A leader applies an entry only after syncing it to its own disk, because a crash could otherwise
/// lose an applied entry.
#[test]
fn leader_applies_only_locally_synced_entries() {
    let disk = Disk::with_voters(&[1, 2, 3]);
    let mut node = Node::new(config(1), disk.clone());
    node.lead();
    node.acknowledge_all();
    let now = node.now;
    let mut numbers = Vec::new();
    for data in ["first", "second"] {
        node.raw.propose(Default::default(), data.into()).unwrap();
        let ready = node.raw.ready(now);
        numbers.push(ready.number);
        assert_eq!(
            ready.messages.len(),
            2,
            "appends are sent before the local sync"
        );
        disk.append(&ready.entries);
        node.raw.advance_append_async(ready);
    }
    for from in [2, 3] {
        node.raw.step(now, append_response(from, 1, 1, 3)).unwrap();
    }
    let take_committed = |node: &mut Node| {
        let mut indexes = Vec::new();
        while node.raw.has_ready() {
            let ready = node.raw.ready(now);
            indexes.extend(ready.committed_entries.iter().map(|e| e.index));
            node.raw.advance_append_async(ready);
        }
        indexes
    };
    assert!(
        take_committed(&mut node).is_empty(),
        "nothing is synced here"
    );
    assert_eq!(node.commit(), 3, "the followers alone commit both");
    node.raw.on_persist_ready(numbers[0]);
    assert_eq!(
        take_committed(&mut node),
        [2],
        "only the first is synced here"
    );
    node.raw.on_persist_ready(numbers[1]);
    assert_eq!(take_committed(&mut node), [3]);
}
