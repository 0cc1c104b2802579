//! Leader election. Ported from MIT 6.824, lab 2A.

use crate::harness::scenario::{Baseline, RAFT_ELECTION_TIMEOUT, Scenario};

/// A leader is elected, and stays the leader as long as nothing fails.
#[test]
fn initial_election_produces_one_stable_leader() {
    let mut scenario = Scenario::begin("(2A): initial election", 3, Baseline::seconds(3.5));
    let leader = scenario.check_one_leader();
    scenario.sleep_ms(50);
    let term = scenario.check_terms();
    assert!(term >= 1, "a leader without a term");
    scenario.sleep(2 * RAFT_ELECTION_TIMEOUT);
    assert_eq!(
        scenario.check_terms(),
        term,
        "the term changed without a failure"
    );
    assert_eq!(
        scenario.check_one_leader(),
        leader,
        "the leader changed without a failure"
    );
    scenario.end();
}

/// A disconnected leader is replaced. No leader is elected while a quorum is missing, and elections
/// succeed again once the quorum is restored.
#[test]
fn election_after_network_failure_replaces_the_leader() {
    let mut scenario = Scenario::begin(
        "(2A): election after network failure",
        3,
        Baseline::seconds(5.6),
    );
    let first = scenario.check_one_leader();
    scenario.disconnect(first);
    let second = scenario.check_one_leader();
    assert_ne!(first, second);

    // The old leader's return does not disrupt the new leader.
    scenario.connect(first);
    assert_eq!(scenario.check_one_leader(), second);

    let third = scenario.after(second, 1);
    scenario.disconnect(second);
    scenario.disconnect(third);
    scenario.sleep(2 * RAFT_ELECTION_TIMEOUT);
    scenario.check_no_leader();

    scenario.connect(third);
    scenario.check_one_leader();
    scenario.connect(second);
    scenario.check_one_leader();
    scenario.end();
}

/// In each of ten rounds, up to three random servers out of seven are disconnected. The remaining
/// servers always elect a leader.
#[test]
fn multiple_elections_each_produce_one_leader() {
    let mut scenario = Scenario::begin("(2A): multiple elections", 7, Baseline::seconds(7.4));
    scenario.check_one_leader();
    for _ in 0..10 {
        let disconnected = [scenario.any(), scenario.any(), scenario.any()];
        disconnected.iter().for_each(|id| scenario.disconnect(*id));
        scenario.check_one_leader();
        disconnected.iter().for_each(|id| scenario.connect(*id));
    }
    scenario.check_one_leader();
    scenario.end();
}
