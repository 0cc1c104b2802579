//! Agreement on commands, and its cost in RPCs and bytes. Ported from MIT 6.824, labs 2B and 2C.

use crate::harness::scenario::{Baseline, RAFT_ELECTION_TIMEOUT, Scenario};
use strata_raft::{Index, PeerId};

/// Successive commands are committed at consecutive indexes.
#[test]
fn basic_agreement_commits_commands_at_consecutive_indexes() {
    let mut scenario = Scenario::begin("(2B): basic agreement", 3, Baseline::seconds(1.2));
    let first = scenario.one(3, true);
    for step in 1..3 {
        let (count, _) = scenario.n_committed(first + step);
        assert_eq!(count, 0, "some have committed before Start()");
        assert_eq!(scenario.one(3, false), first + step);
    }
    scenario.end();
}

/// A command is sent to each peer once, whatever its size.
#[test]
fn rpc_byte_count_shows_each_command_is_sent_once() {
    let mut scenario = Scenario::begin("(2B): RPC byte count", 3, Baseline::limited(2.9, 46, 11));
    let first = scenario.one(3, true);
    let before = scenario.group.counters.bytes;
    for step in 1..=10 {
        assert_eq!(scenario.one_sized(3, false, 5_000), first + step);
    }
    let sent = scenario.group.counters.bytes - before;
    let expected = 3 * 10 * 5_000;
    assert!(sent <= expected + 50_000, "{sent} bytes for {expected}");
    // Each command is sent to both followers. If fewer bytes than that were counted, the byte
    // counter is broken.
    assert!(sent >= 2 * 10 * 5_000, "{sent} bytes were counted");
    scenario.end();
}

/// A disconnected follower catches up after it reconnects.
#[test]
fn agreement_is_reached_after_a_follower_reconnects() {
    let title = "(2B): agreement after follower reconnects";
    let mut scenario = Scenario::begin(title, 3, Baseline::seconds(4.9));
    scenario.one(3, true);
    let leader = scenario.check_one_leader();
    let disconnected = scenario.after(leader, 1);
    scenario.disconnect(disconnected);
    scenario.one(2, false);
    scenario.one(2, false);
    scenario.sleep(RAFT_ELECTION_TIMEOUT);
    scenario.one(2, false);
    scenario.one(2, false);

    scenario.connect(disconnected);
    scenario.one(3, true);
    scenario.sleep(RAFT_ELECTION_TIMEOUT);
    scenario.one(3, true);
    scenario.end();
}

/// Two servers out of five cannot commit anything.
#[test]
fn no_agreement_if_too_many_followers_disconnect() {
    let title = "(2B): no agreement if too many followers disconnect";
    let mut scenario = Scenario::begin(title, 5, Baseline::seconds(3.9));
    let first = scenario.one(5, true);
    let leader = scenario.check_one_leader();
    let disconnected: Vec<PeerId> = (1..=3).map(|step| scenario.after(leader, step)).collect();
    disconnected.iter().for_each(|id| scenario.disconnect(*id));
    let (index, lost, _) = scenario.start(leader).expect("the leader accepts commands");
    assert_eq!(index, first + 1);
    scenario.sleep(2 * RAFT_ELECTION_TIMEOUT);
    assert_eq!(
        scenario.n_committed(index).0,
        0,
        "committed without a majority"
    );

    disconnected.iter().for_each(|id| scenario.connect(*id));
    let leader = scenario.check_one_leader();
    let (index, ..) = scenario
        .start(leader)
        .expect("the new leader accepts commands");
    // The upper bound is one higher than in MIT 6.824, because in this implementation a new leader
    // appends an empty entry.
    assert!(
        (first + 1..=first + 3).contains(&index),
        "unexpected index {index}"
    );
    scenario.one(5, true);
    let applied_at = scenario.group.history.index_of(lost);
    assert!(
        applied_at.is_none_or(|applied_at| applied_at == first + 1),
        "{lost} at {applied_at:?}"
    );
    scenario.end();
}

/// Commands that are proposed concurrently (with `start`) are all committed, at consecutive
/// indexes.
#[test]
fn commands_from_concurrent_starts_are_all_committed() {
    let mut scenario = Scenario::begin(
        "(2B): concurrent Start()s",
        3,
        Baseline::limited(1.4, 25, 6),
    );
    for attempt in 0..5 {
        if attempt > 0 {
            scenario.sleep_ms(3_000);
        }
        let leader = scenario.check_one_leader();
        let Some((first, _, term)) = scenario.start(leader) else {
            continue;
        };
        let started: Vec<_> = (0..5).filter_map(|_| scenario.start(leader)).collect();
        if started.len() < 5 || started.iter().any(|(_, _, at)| *at != term) {
            continue;
        }
        let indexes: Vec<Index> = started.iter().map(|(index, ..)| *index).collect();
        assert_eq!(indexes, (first + 1..first + 6).collect::<Vec<_>>());
        let agreed = started
            .iter()
            .all(|(index, command, _)| scenario.wait(*index, 3, Some(term)) == Some(*command));
        if agreed {
            return scenario.end();
        }
    }
    panic!("the term changed too often");
}

/// Batches of five commands are committed over a network that drops and delays messages.
#[test]
fn agreement_is_reached_on_an_unreliable_network() {
    let mut scenario = Scenario::begin("(2C): unreliable agreement", 5, Baseline::seconds(3.5));
    scenario.group.network.unreliable = true;
    for _ in 1..50 {
        (0..4).for_each(|_| scenario.one_in_background());
        scenario.one(1, true);
    }
    scenario.group.network.unreliable = false;
    scenario.wait_for_background();
    scenario.one(5, true);
    assert!(scenario.group.history.commands() >= 246);
    scenario.end();
}

/// An isolated leader's proposals are discarded, and the entries that later leaders committed
/// survive.
#[test]
fn rejoin_of_partitioned_leader_discards_its_uncommitted_entries() {
    let mut scenario = Scenario::begin(
        "(2B): rejoin of partitioned leader",
        3,
        Baseline::seconds(6.8),
    );
    scenario.one(3, true);
    let first = scenario.check_one_leader();
    scenario.disconnect(first);
    let lost: Vec<_> = (0..3).filter_map(|_| scenario.start(first)).collect();
    assert_eq!(lost.len(), 3, "an isolated leader accepts commands");
    scenario.one(2, true);
    let second = scenario.check_one_leader();
    scenario.disconnect(second);
    scenario.connect(first);
    scenario.one(2, true);
    scenario.connect(second);
    scenario.one(3, true);
    for (_, command, _) in lost {
        assert_eq!(
            scenario.group.history.index_of(command),
            None,
            "{command} was never agreed on"
        );
    }
    scenario.end();
}

/// Two followers with 50 conflicting entries each are repaired in a few RPCs.
#[test]
fn leader_backs_up_quickly_over_conflicting_logs() {
    let title = "(2B): leader backs up quickly over incorrect follower logs";
    let mut scenario = Scenario::begin(title, 5, Baseline::seconds(25.5));
    scenario.one(5, true);

    // The leader and one follower form a minority. They accept commands that are never committed.
    let first = scenario.check_one_leader();
    let rest: Vec<PeerId> = (2..=4).map(|step| scenario.after(first, step)).collect();
    rest.iter().for_each(|id| scenario.disconnect(*id));
    start_fifty(&mut scenario, first);
    scenario.sleep(RAFT_ELECTION_TIMEOUT / 2);
    let pair = [first, scenario.after(first, 1)];
    pair.iter().for_each(|id| scenario.disconnect(*id));

    // The other three servers commit 50 commands.
    rest.iter().for_each(|id| scenario.connect(*id));
    (0..50).for_each(|_| _ = scenario.one(3, true));

    // Disconnect one follower among the three connected servers. The remaining two accept more
    // commands, which are never committed.
    let second = scenario.check_one_leader();
    let other = *rest
        .iter()
        .find(|id| **id != second)
        .expect("two followers");
    scenario.disconnect(other);
    start_fifty(&mut scenario, second);
    scenario.sleep(RAFT_ELECTION_TIMEOUT / 2);
    (1..=5).for_each(|id| scenario.disconnect(id));

    // Connect the first leader, its follower, and the server `other`. Of these three, only `other`
    // has all committed entries, so it must win the election.
    pair.iter().for_each(|id| scenario.connect(*id));
    scenario.connect(other);
    back_up(&mut scenario, 3);
    (0..49).for_each(|_| _ = scenario.one(3, true));
    (1..=5).for_each(|id| scenario.connect(id));
    back_up(&mut scenario, 5);
    scenario.end();
}

/// Commits one command on `expected` servers, and checks the number of RPCs. Two of the servers
/// have 50 conflicting entries each, so backtracking one entry at a time would take 100 calls.
fn back_up(scenario: &mut Scenario, expected: usize) {
    let before = scenario.group.counters.busy_calls;
    scenario.one(expected, true);
    let calls = scenario.group.counters.busy_calls - before;
    println!("      {calls} calls to back up");
    assert!(
        calls <= 20,
        "{calls} calls to back up over 50 wrong entries"
    );
}

fn start_fifty(scenario: &mut Scenario, leader: PeerId) {
    for _ in 0..50 {
        scenario
            .start(leader)
            .expect("an isolated leader accepts commands");
    }
}

/// An election, a batch of commands and an idle second each take few RPCs.
#[test]
fn rpc_counts_stay_low() {
    let mut scenario = Scenario::begin(
        "(2B): RPC counts aren't too high",
        3,
        Baseline::limited(2.5, 59, 12),
    );
    scenario.check_one_leader();
    let election = scenario.group.counters.calls;
    assert!(
        (1..=30).contains(&election),
        "{election} calls to elect the first leader"
    );
    for attempt in 0..5 {
        if attempt > 0 {
            scenario.sleep_ms(3_000);
        }
        let leader = scenario.check_one_leader();
        let before = scenario.group.counters.calls;
        let started: Vec<_> = (0..12).filter_map(|_| scenario.start(leader)).collect();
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
            .all(|(index, command, _)| scenario.wait(*index, 3, Some(term)) == Some(*command));
        if !agreed {
            continue;
        }
        let agreement = scenario.group.counters.calls - before;
        assert!(
            agreement <= (10 + 1 + 3) * 3,
            "{agreement} calls for 12 commands"
        );
        let before = scenario.group.counters.calls;
        scenario.sleep(RAFT_ELECTION_TIMEOUT);
        let idle = scenario.group.counters.calls - before;
        assert!(idle <= 3 * 20, "{idle} calls in one idle second");
        return scenario.end();
    }
    panic!("the term changed too often");
}
