//! Agreement on commands, and its cost in RPCs and bytes. Ported from MIT 6.824, labs 2B and 2C.

use crate::harness::lab::{Baseline, Lab, RAFT_ELECTION_TIMEOUT};
use strata_raft::{Index, PeerId};

/// Successive commands are committed at consecutive indexes.
#[test]
fn basic_agreement_commits_commands_at_consecutive_indexes() {
    let mut lab = Lab::begin("(2B): basic agreement", 3, Baseline::seconds(1.2));
    let first = lab.one(3, true);
    for step in 1..3 {
        let (count, _) = lab.n_committed(first + step);
        assert_eq!(count, 0, "some have committed before Start()");
        assert_eq!(lab.one(3, false), first + step);
    }
    lab.end();
}

/// A command is sent to each peer once, whatever its size.
#[test]
fn rpc_byte_count_shows_each_command_is_sent_once() {
    let mut lab = Lab::begin("(2B): RPC byte count", 3, Baseline::limited(2.9, 46, 11));
    let first = lab.one(3, true);
    let before = lab.group.counters.bytes;
    for step in 1..=10 {
        assert_eq!(lab.one_sized(3, false, 5_000), first + step);
    }
    let sent = lab.group.counters.bytes - before;
    let expected = 3 * 10 * 5_000;
    assert!(sent <= expected + 50_000, "{sent} bytes for {expected}");
    // Both followers need a copy, so fewer bytes would mean that the counter is broken.
    assert!(sent >= 2 * 10 * 5_000, "{sent} bytes were counted");
    lab.end();
}

/// A disconnected follower catches up after it reconnects.
#[test]
fn agreement_is_reached_after_a_follower_reconnects() {
    let title = "(2B): agreement after follower reconnects";
    let mut lab = Lab::begin(title, 3, Baseline::seconds(4.9));
    lab.one(3, true);
    let leader = lab.check_one_leader();
    let disconnected = lab.after(leader, 1);
    lab.disconnect(disconnected);
    lab.one(2, false);
    lab.one(2, false);
    lab.sleep(RAFT_ELECTION_TIMEOUT);
    lab.one(2, false);
    lab.one(2, false);

    lab.connect(disconnected);
    lab.one(3, true);
    lab.sleep(RAFT_ELECTION_TIMEOUT);
    lab.one(3, true);
    lab.end();
}

/// Two servers out of five cannot commit anything.
#[test]
fn no_agreement_if_too_many_followers_disconnect() {
    let title = "(2B): no agreement if too many followers disconnect";
    let mut lab = Lab::begin(title, 5, Baseline::seconds(3.9));
    let first = lab.one(5, true);
    let leader = lab.check_one_leader();
    let disconnected: Vec<PeerId> = (1..=3).map(|step| lab.after(leader, step)).collect();
    disconnected.iter().for_each(|id| lab.disconnect(*id));
    let (index, lost, _) = lab.start(leader).expect("the leader accepts commands");
    assert_eq!(index, first + 1);
    lab.sleep(2 * RAFT_ELECTION_TIMEOUT);
    assert_eq!(lab.n_committed(index).0, 0, "committed without a majority");

    disconnected.iter().for_each(|id| lab.connect(*id));
    let leader = lab.check_one_leader();
    let (index, ..) = lab.start(leader).expect("the new leader accepts commands");
    // The upper bound is one higher than in MIT 6.824, because a new leader here appends an empty
    // entry.
    assert!(
        (first + 1..=first + 3).contains(&index),
        "unexpected index {index}"
    );
    lab.one(5, true);
    let applied_at = lab.group.history.index_of(lost);
    assert!(
        applied_at.is_none_or(|applied_at| applied_at == first + 1),
        "{lost} at {applied_at:?}"
    );
    lab.end();
}

/// Concurrent commands are all committed, at consecutive indexes.
#[test]
fn commands_from_concurrent_starts_are_all_committed() {
    let mut lab = Lab::begin(
        "(2B): concurrent Start()s",
        3,
        Baseline::limited(1.4, 25, 6),
    );
    for attempt in 0..5 {
        if attempt > 0 {
            lab.sleep_ms(3_000);
        }
        let leader = lab.check_one_leader();
        let Some((first, _, term)) = lab.start(leader) else {
            continue;
        };
        let started: Vec<_> = (0..5).filter_map(|_| lab.start(leader)).collect();
        if started.len() < 5 || started.iter().any(|(_, _, at)| *at != term) {
            continue;
        }
        let indexes: Vec<Index> = started.iter().map(|(index, ..)| *index).collect();
        assert_eq!(indexes, (first + 1..first + 6).collect::<Vec<_>>());
        let agreed = started
            .iter()
            .all(|(index, command, _)| lab.wait(*index, 3, Some(term)) == Some(*command));
        if agreed {
            return lab.end();
        }
    }
    panic!("the term changed too often");
}

/// Batches of five commands are committed over a network that drops and delays messages.
#[test]
fn agreement_is_reached_on_an_unreliable_network() {
    let mut lab = Lab::begin("(2C): unreliable agreement", 5, Baseline::seconds(3.5));
    lab.group.network.unreliable = true;
    for _ in 1..50 {
        (0..4).for_each(|_| lab.one_in_background());
        lab.one(1, true);
    }
    lab.group.network.unreliable = false;
    lab.wait_for_background();
    lab.one(5, true);
    assert!(lab.group.history.commands() >= 246);
    lab.end();
}

/// An isolated leader's proposals are discarded, and its successors' commits survive.
#[test]
fn rejoin_of_partitioned_leader_discards_its_uncommitted_entries() {
    let mut lab = Lab::begin(
        "(2B): rejoin of partitioned leader",
        3,
        Baseline::seconds(6.8),
    );
    lab.one(3, true);
    let first = lab.check_one_leader();
    lab.disconnect(first);
    let lost: Vec<_> = (0..3).filter_map(|_| lab.start(first)).collect();
    assert_eq!(lost.len(), 3, "an isolated leader accepts commands");
    lab.one(2, true);
    let second = lab.check_one_leader();
    lab.disconnect(second);
    lab.connect(first);
    lab.one(2, true);
    lab.connect(second);
    lab.one(3, true);
    for (_, command, _) in lost {
        assert_eq!(
            lab.group.history.index_of(command),
            None,
            "{command} was never agreed on"
        );
    }
    lab.end();
}

/// Two followers with 50 conflicting entries each are repaired in a few RPCs.
#[test]
fn leader_backs_up_quickly_over_conflicting_logs() {
    let title = "(2B): leader backs up quickly over incorrect follower logs";
    let mut lab = Lab::begin(title, 5, Baseline::seconds(25.5));
    lab.one(5, true);

    // The leader and one follower, in a minority, accept commands that are never committed.
    let first = lab.check_one_leader();
    let rest: Vec<PeerId> = (2..=4).map(|step| lab.after(first, step)).collect();
    rest.iter().for_each(|id| lab.disconnect(*id));
    start_fifty(&mut lab, first);
    lab.sleep(RAFT_ELECTION_TIMEOUT / 2);
    let pair = [first, lab.after(first, 1)];
    pair.iter().for_each(|id| lab.disconnect(*id));

    // The other three servers commit 50 commands.
    rest.iter().for_each(|id| lab.connect(*id));
    (0..50).for_each(|_| _ = lab.one(3, true));

    // Two of those three, including their leader, accept more commands that are never committed.
    let second = lab.check_one_leader();
    let other = *rest
        .iter()
        .find(|id| **id != second)
        .expect("two followers");
    lab.disconnect(other);
    start_fifty(&mut lab, second);
    lab.sleep(RAFT_ELECTION_TIMEOUT / 2);
    (1..=5).for_each(|id| lab.disconnect(id));

    // Connect the first leader, its follower, and `other`. Only `other` has all committed entries,
    // so it must win the election.
    pair.iter().for_each(|id| lab.connect(*id));
    lab.connect(other);
    back_up(&mut lab, 3);
    (0..49).for_each(|_| _ = lab.one(3, true));
    (1..=5).for_each(|id| lab.connect(id));
    back_up(&mut lab, 5);
    lab.end();
}

/// Commits one command on `expected` servers, two of which have 50 conflicting entries, and checks
/// the RPC count. Backtracking one entry at a time would take 100 calls.
fn back_up(lab: &mut Lab, expected: usize) {
    let before = lab.group.counters.busy_calls;
    lab.one(expected, true);
    let calls = lab.group.counters.busy_calls - before;
    println!("      {calls} calls to back up");
    assert!(
        calls <= 20,
        "{calls} calls to back up over 50 wrong entries"
    );
}

fn start_fifty(lab: &mut Lab, leader: PeerId) {
    for _ in 0..50 {
        lab.start(leader)
            .expect("an isolated leader accepts commands");
    }
}

/// An election, a batch of commands and an idle second each take few RPCs.
#[test]
fn rpc_counts_stay_low() {
    let mut lab = Lab::begin(
        "(2B): RPC counts aren't too high",
        3,
        Baseline::limited(2.5, 59, 12),
    );
    lab.check_one_leader();
    let election = lab.group.counters.calls;
    assert!(
        (1..=30).contains(&election),
        "{election} calls to elect the first leader"
    );
    for attempt in 0..5 {
        if attempt > 0 {
            lab.sleep_ms(3_000);
        }
        let leader = lab.check_one_leader();
        let before = lab.group.counters.calls;
        let started: Vec<_> = (0..12).filter_map(|_| lab.start(leader)).collect();
        let [(first, _, term), ..] = started[..] else {
            continue;
        };
        if started.len() < 12 || started.iter().any(|(_, _, at)| *at != term) {
            continue;
        }
        let indexes: Vec<Index> = started.iter().map(|(index, ..)| *index).collect();
        assert_eq!(indexes, (first..first + 12).collect::<Vec<_>>());
        let agreed = started
            .iter()
            .all(|(index, command, _)| lab.wait(*index, 3, Some(term)) == Some(*command));
        if !agreed {
            continue;
        }
        let agreement = lab.group.counters.calls - before;
        assert!(
            agreement <= (10 + 1 + 3) * 3,
            "{agreement} calls for 12 commands"
        );
        let before = lab.group.counters.calls;
        lab.sleep(RAFT_ELECTION_TIMEOUT);
        let idle = lab.group.counters.calls - before;
        assert!(idle <= 3 * 20, "{idle} calls in one idle second");
        return lab.end();
    }
    panic!("the term changed too often");
}
