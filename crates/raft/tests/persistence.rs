//! Tests which messages and commits must wait for the local disk's sync.
//!
//! The disk in these tests is slow: Readys are written and readable immediately, but synced only
//! when the test says so.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, HardState, Message,
    MessageType,
};
use strata_raft::{Config, Index, MemStorage, PeerId, RawNode, Ready, Role, Storage, Term};

const NOW: Duration = Duration::from_secs(1);

fn node(voters: &[PeerId], learners: &[PeerId]) -> (RawNode<MemStorage>, MemStorage) {
    let storage = MemStorage::new_with_conf_state(voters.to_vec(), learners.to_vec());
    let config = Config {
        id: 1,
        pre_vote: false,
        quiet_after_start: false,
        sync_changes: true,
        ..Config::default()
    };
    (
        RawNode::new(&config, storage.clone(), NOW).unwrap(),
        storage,
    )
}

/// Takes a Ready and writes it without syncing.
fn write(node: &mut RawNode<MemStorage>, storage: &MemStorage) -> Ready {
    let ready = node.ready(NOW);
    if let Some(snapshot) = ready.snapshot.clone() {
        storage.apply_snapshot(snapshot).unwrap();
    }
    storage.append(&ready.entries);
    if let Some(hard_state) = ready.hard_state {
        storage.set_hard_state(hard_state);
    }
    node.advance_append_async(ready.clone());
    ready
}

fn from(from: PeerId, msg_type: MessageType, term: Term) -> Message {
    Message {
        msg_type: msg_type as i32,
        from,
        to: 1,
        term,
        ..Message::default()
    }
}

fn accepted(peer: PeerId, term: Term, index: Index) -> Message {
    Message {
        index,
        ..from(peer, MessageType::MsgAppendResponse, term)
    }
}

fn append(term: Term, prev: Index, log_term: Term, terms: &[Term], commit: Index) -> Message {
    let entry = |(at, &term): (usize, &Term)| Entry {
        term,
        index: prev + 1 + at as u64,
        ..Entry::default()
    };
    Message {
        index: prev,
        log_term,
        commit,
        entries: terms.iter().enumerate().map(entry).collect(),
        ..from(2, MessageType::MsgAppend, term)
    }
}

fn types(messages: &[Message]) -> Vec<MessageType> {
    messages.iter().map(Message::msg_type).collect()
}

/// Returns a leader of term 1 whose first entry is not synced.
fn leader() -> (RawNode<MemStorage>, MemStorage) {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    node.campaign(NOW).unwrap();
    let ready = write(&mut node, &storage);
    node.on_persist_ready(ready.number);
    let vote = from(2, MessageType::MsgRequestVoteResponse, 1);
    node.step(NOW, vote).unwrap();
    assert_eq!(node.status().soft_state.role, Role::Leader);
    (node, storage)
}

#[test]
fn vote_requests_wait_for_the_candidates_sync() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    node.campaign(NOW).unwrap();
    let ready = write(&mut node, &storage);
    assert!(ready.must_sync && ready.messages.is_empty());
    let asked = [MessageType::MsgRequestVote; 2];
    assert_eq!(types(&ready.persisted_messages), asked);
}

#[test]
fn vote_is_synced_before_it_is_sent() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    let ask = from(2, MessageType::MsgRequestVote, 4);
    node.step(NOW, ask).unwrap();
    let ready = write(&mut node, &storage);
    let saved = HardState {
        term: 4,
        vote: 2,
        commit: 0,
    };
    assert_eq!(ready.hard_state, Some(saved));
    assert!(ready.must_sync && ready.messages.is_empty());
    let response = [MessageType::MsgRequestVoteResponse];
    assert_eq!(types(&ready.persisted_messages), response);
}

#[test]
fn leader_counts_towards_the_quorum_only_after_its_own_sync() {
    let (mut node, storage) = leader();
    let ready = write(&mut node, &storage);
    assert_eq!(types(&ready.messages), [MessageType::MsgAppend; 2]);
    assert!(ready.persisted_messages.is_empty());
    node.step(NOW, accepted(2, 1, 1)).unwrap();
    assert_eq!(node.status().hard_state.commit, 0, "one synced copy");
    node.on_persist_ready(ready.number);
    assert_eq!(node.status().hard_state.commit, 1, "two synced copies");
}

#[test]
fn entry_is_applied_only_after_the_local_sync() {
    let (mut node, storage) = leader();
    let ready = write(&mut node, &storage);
    node.step(NOW, accepted(2, 1, 1)).unwrap();
    node.step(NOW, accepted(3, 1, 1)).unwrap();
    assert_eq!(node.status().hard_state.commit, 1, "two others have it");
    let next = write(&mut node, &storage);
    assert!(next.committed_entries.is_empty());
    node.on_persist_ready(ready.number);
    let last = write(&mut node, &storage);
    assert_eq!(last.committed_entries.len(), 1);
}

/// Returns the highest commit index in the appends among `messages`.
fn announced_commit(messages: &[Message]) -> Index {
    let appends = messages
        .iter()
        .filter(|message| message.msg_type() == MessageType::MsgAppend);
    appends.map(|append| append.commit).max().unwrap_or(0)
}

/// A membership change is applied only after its commit index is synced. If a crash loses the
/// applied change, the replica must know from its own disk that the change is committed. It cannot
/// rely on other peers for that, because the change may have removed them.
#[test]
fn membership_change_waits_for_its_commit_index_to_be_synced() {
    let (mut node, storage) = leader();
    let first = write(&mut node, &storage);
    node.on_persist_ready(first.number);
    node.step(NOW, accepted(2, 1, 1)).unwrap();
    let ready = write(&mut node, &storage);
    assert_eq!(ready.committed_entries.len(), 1);
    assert!(
        !ready.must_sync,
        "no change, so its commit index may be lost"
    );
    node.advance_apply_to(1);

    let remove = ConfChangeV2 {
        changes: vec![ConfChangeSingle {
            change_type: ConfChangeType::RemoveNode.into(),
            node_id: 3,
        }],
        ..ConfChangeV2::default()
    };
    let change = node.propose_conf_change(Bytes::new(), remove).unwrap();
    let following = node
        .propose(Bytes::new(), Bytes::from_static(b"x"))
        .unwrap();
    let written = write(&mut node, &storage);
    node.on_persist_ready(written.number);
    node.step(NOW, accepted(2, 1, following)).unwrap();
    assert_eq!(node.status().hard_state.commit, following);
    let waits = write(&mut node, &storage);
    assert!(waits.committed_entries.is_empty());
    let saved = waits.hard_state.expect("the commit index is written");
    assert!(waits.must_sync && saved.commit == following);
    // The leader sends another entry before the sync. That append must not reveal that the change
    // is committed.
    let last = node
        .propose(Bytes::new(), Bytes::from_static(b"y"))
        .unwrap();
    let more = write(&mut node, &storage);
    assert!(more.committed_entries.is_empty());
    assert!(!more.messages.is_empty() && announced_commit(&more.messages) < change);
    assert!(announced_commit(&waits.messages) < change);

    node.on_persist_ready(waits.number);
    let ready = write(&mut node, &storage);
    let to_apply: Vec<Index> = ready
        .committed_entries
        .iter()
        .map(|one| one.index)
        .collect();
    assert_eq!(to_apply, [change, following]);
    assert!(last > following && announced_commit(&ready.messages) == following);
}

/// The commit index that is loaded at startup may exist only in the page cache. The node must sync
/// that index before it applies a membership change.
#[test]
fn membership_change_loaded_at_startup_waits_for_a_sync() {
    let (_, storage) = node(&[1, 2, 3], &[]);
    let change = Entry {
        entry_type: EntryType::EntryConfChangeV2.into(),
        term: 1,
        index: 2,
        ..Entry::default()
    };
    let first = Entry {
        term: 1,
        index: 1,
        ..Entry::default()
    };
    storage.append(&[first, change]);
    storage.set_hard_state(HardState {
        term: 1,
        vote: 0,
        commit: 2,
    });
    let config = Config {
        id: 1,
        sync_changes: true,
        ..Config::default()
    };
    let mut node = RawNode::new(&config, storage.clone(), NOW).unwrap();
    let ready = write(&mut node, &storage);
    assert!(ready.committed_entries.len() == 1 && ready.must_sync);
    assert!(!node.has_ready(), "it waits for the disk");
    node.on_persist_ready(ready.number);
    let ready = write(&mut node, &storage);
    assert_eq!(ready.committed_entries[0].index, 2);
}

#[test]
fn the_only_voter_sends_nothing_before_its_term_is_synced() {
    let (mut node, storage) = node(&[1], &[2]);
    node.campaign(NOW).unwrap();
    assert_eq!(node.status().soft_state.role, Role::Leader);
    let first = write(&mut node, &storage);
    assert!(first.messages.is_empty(), "the term could be lost");
    let held = [MessageType::MsgAppend];
    assert_eq!(types(&first.persisted_messages), held);
    assert!(first.committed_entries.is_empty());
    node.on_persist_ready(first.number);
    node.step(NOW, accepted(2, 1, 1)).unwrap();
    let data = Bytes::from_static(b"x");
    node.propose(Bytes::new(), data).unwrap();
    let second = write(&mut node, &storage);
    assert_eq!(types(&second.messages), [MessageType::MsgAppend]);
}

#[test]
fn append_responses_wait_until_their_entries_are_synced() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    node.step(NOW, append(1, 0, 0, &[1, 1], 2)).unwrap();
    let first = write(&mut node, &storage);
    let response = [MessageType::MsgAppendResponse];
    assert!(first.messages.is_empty());
    assert_eq!(types(&first.persisted_messages), response);
    assert!(first.committed_entries.is_empty(), "not synced yet");
    // A duplicate append has nothing to write, but its response still waits, because the entries
    // are not synced yet.
    node.step(NOW, append(1, 0, 0, &[1, 1], 2)).unwrap();
    let second = write(&mut node, &storage);
    assert!(!second.must_sync && second.messages.is_empty());
    assert_eq!(types(&second.persisted_messages), response);
    node.on_persist_ready(second.number);
    // Now everything is synced, so the response need not wait.
    node.step(NOW, append(1, 0, 0, &[1, 1], 2)).unwrap();
    let third = write(&mut node, &storage);
    assert_eq!(types(&third.messages), response);
    assert!(third.persisted_messages.is_empty());
    assert_eq!(third.committed_entries.len(), 2);
}

#[test]
fn heartbeat_responses_do_not_wait_for_unsynced_entries() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    let beat = |round| Message {
        index: round,
        ..from(2, MessageType::MsgHeartbeat, 1)
    };
    node.step(NOW, beat(6)).unwrap();
    let first = write(&mut node, &storage);
    node.on_persist_ready(first.number);
    node.step(NOW, append(1, 0, 0, &[1], 0)).unwrap();
    node.step(NOW, beat(7)).unwrap();
    let ready = write(&mut node, &storage);
    assert_eq!(types(&ready.messages), [MessageType::MsgHeartbeatResponse]);
    assert_eq!(ready.messages[0].index, 7, "the round is echoed");
}

/// The term must be on disk before the first heartbeat response is sent, because that response
/// grants the leader a lease. After a crash, the replica must honour the lease by withholding its
/// vote. A restarted replica withholds its vote only if its saved hard state differs from the
/// bootstrap state. Syncing the new term guarantees that the two differ.
#[test]
fn first_heartbeat_response_waits_for_the_term_to_be_synced() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    let beat = Message {
        index: 7,
        ..from(2, MessageType::MsgHeartbeat, 6)
    };
    node.step(NOW, beat).unwrap();
    let ready = write(&mut node, &storage);
    assert!(ready.must_sync && ready.messages.is_empty());
    let response = [MessageType::MsgHeartbeatResponse];
    assert_eq!(types(&ready.persisted_messages), response);
}

/// A membership change takes effect only when it is applied. Suppose that a candidate does not know
/// that the last change is committed. It then still requests votes from the voters that the change
/// removed. The removed voters cannot become leader themselves, but they reject the candidate if
/// their logs are longer. Their responses must therefore carry the commit index, or the candidate
/// could never make progress.
#[test]
fn candidate_learns_the_commit_index_from_vote_responses() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    node.step(NOW, append(1, 0, 0, &[1, 1, 1], 1)).unwrap();
    let ready = write(&mut node, &storage);
    node.on_persist_ready(ready.number);
    let later = NOW + Duration::from_secs(60);
    let rejection = |log_term, commit| Message {
        reject: true,
        log_term,
        commit,
        ..from(3, MessageType::MsgRequestVoteResponse, 2)
    };
    node.campaign(later).unwrap();
    for (log_term, commit) in [(2, 2), (0, 2), (1, 4), (1, u64::MAX)] {
        node.step(later, rejection(log_term, commit)).unwrap();
        assert_eq!(
            node.status().hard_state.commit,
            1,
            "not an entry of its log"
        );
    }
    node.step(later, rejection(1, 2)).unwrap();
    assert_eq!(node.status().hard_state.commit, 2);
    assert_eq!(node.status().soft_state.role, Role::Candidate);

    // The node also includes its commit index in every vote response that it sends, both in grants
    // and in rejections.
    let ready = write(&mut node, &storage);
    node.on_persist_ready(ready.number);
    for (last, reject) in [((3, 9), false), ((1, 0), true)] {
        let ask = Message {
            log_term: last.0,
            index: last.1,
            ..from(2, MessageType::MsgRequestVote, 3 + u64::from(reject))
        };
        node.step(later, ask).unwrap();
        let ready = write(&mut node, &storage);
        let responses = [ready.messages, ready.persisted_messages].concat();
        assert_eq!(types(&responses), [MessageType::MsgRequestVoteResponse]);
        let found = (
            responses[0].reject,
            responses[0].commit,
            responses[0].log_term,
        );
        assert_eq!(found, (reject, 2, 1));
        node.on_persist_ready(ready.number);
    }
}

/// A candidate that learns of a committed membership change must apply it before campaigning.
#[test]
fn candidate_steps_down_when_it_learns_of_a_committed_change() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    let mut grown = append(1, 0, 0, &[1, 1], 1);
    grown.entries[1].set_entry_type(EntryType::EntryConfChangeV2);
    node.step(NOW, grown).unwrap();
    let ready = write(&mut node, &storage);
    node.on_persist_ready(ready.number);
    let later = NOW + Duration::from_secs(60);
    node.campaign(later).unwrap();
    let rejection = Message {
        reject: true,
        log_term: 1,
        commit: 2,
        ..from(3, MessageType::MsgRequestVoteResponse, 2)
    };
    node.step(later, rejection).unwrap();
    assert_eq!(node.status().soft_state.role, Role::Follower);
    assert!(node.campaign(later).is_err(), "the change is not applied");
}

#[test]
fn entries_replaced_during_their_sync_do_not_count_as_persisted() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    node.step(NOW, append(1, 0, 0, &[1, 1, 1], 1)).unwrap();
    let first = write(&mut node, &storage);
    node.step(NOW, append(2, 1, 1, &[2], 2)).unwrap();
    let second = write(&mut node, &storage);
    assert_eq!(storage.last_index(), Ok(2));
    node.on_persist_ready(first.number);
    assert_eq!(node.status().persisted, 1);
    let committed = write(&mut node, &storage).committed_entries;
    assert_eq!(committed.last().map(|entry| entry.index), Some(1));
    node.on_persist_ready(second.number);
    let committed = write(&mut node, &storage).committed_entries;
    let ids: Vec<_> = committed.iter().map(|e| (e.term, e.index)).collect();
    assert_eq!(ids, [(2, 2)]);
}

#[test]
#[should_panic(expected = "ready 2 is synced, ready 1 was advanced")]
fn reporting_an_unwritten_ready_as_synced_panics() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    node.campaign(NOW).unwrap();
    write(&mut node, &storage);
    node.on_persist_ready(2);
}

fn heartbeat(term: Term) -> Message {
    from(2, MessageType::MsgHeartbeat, term)
}

#[test]
fn messages_are_sent_without_a_ready_only_if_there_is_no_other_work() {
    let (mut node, storage) = node(&[1, 2, 3], &[]);
    assert_eq!(node.take_unsynced_messages(), None, "nothing was sent");
    // A new term must be synced before the heartbeat response is sent, because the response grants
    // a lease in that term.
    node.step(NOW, heartbeat(3)).unwrap();
    assert_eq!(node.take_unsynced_messages(), None, "the term is new");
    let ready = write(&mut node, &storage);
    assert!(ready.must_sync && ready.messages.is_empty());
    node.step(NOW, heartbeat(3)).unwrap();
    assert_eq!(
        node.take_unsynced_messages(),
        None,
        "the term is not synced"
    );
    assert!(node.has_ready());
    let held = write(&mut node, &storage);
    assert!(held.messages.is_empty(), "{:?}", held.messages);
    node.on_persist_ready(held.number);

    node.step(NOW, heartbeat(3)).unwrap();
    let lone = node
        .take_unsynced_messages()
        .expect("only a response is pending");
    assert_eq!(types(&lone), [MessageType::MsgHeartbeatResponse]);
    assert!(!node.has_ready() && node.take_unsynced_messages().is_none());

    // An append needs a Ready, because its entry must be written before it is acknowledged.
    node.step(NOW, heartbeat(3)).unwrap();
    node.step(NOW, append(3, 0, 0, &[3], 0)).unwrap();
    assert_eq!(
        node.take_unsynced_messages(),
        None,
        "an entry must be written"
    );
}
