//! Leader election. Ported from MIT 6.824, lab 2A.

use crate::harness::lab::{Baseline, Lab, RAFT_ELECTION_TIMEOUT};

/// A leader is elected, and stays the leader as long as nothing fails.
#[test]
fn initial_election_produces_one_stable_leader() {
    let mut lab = Lab::begin("(2A): initial election", 3, Baseline::seconds(3.5));
    let leader = lab.check_one_leader();
    lab.sleep_ms(50);
    let term = lab.check_terms();
    assert!(term >= 1, "a leader without a term");
    lab.sleep(2 * RAFT_ELECTION_TIMEOUT);
    assert_eq!(
        lab.check_terms(),
        term,
        "the term changed without a failure"
    );
    assert_eq!(
        lab.check_one_leader(),
        leader,
        "the leader changed without a failure"
    );
    lab.end();
}

/// A disconnected leader is replaced. There is no leader without a quorum, and one is elected when
/// the quorum returns.
#[test]
fn election_after_network_failure_replaces_the_leader() {
    let mut lab = Lab::begin(
        "(2A): election after network failure",
        3,
        Baseline::seconds(5.6),
    );
    let first = lab.check_one_leader();
    lab.disconnect(first);
    let second = lab.check_one_leader();
    assert_ne!(first, second);

    // The old leader's return does not disrupt the new leader.
    lab.connect(first);
    assert_eq!(lab.check_one_leader(), second);

    let third = lab.after(second, 1);
    lab.disconnect(second);
    lab.disconnect(third);
    lab.sleep(2 * RAFT_ELECTION_TIMEOUT);
    lab.check_no_leader();

    lab.connect(third);
    lab.check_one_leader();
    lab.connect(second);
    lab.check_one_leader();
    lab.end();
}

/// Three random servers out of seven are disconnected, ten times. The rest always elect a leader.
#[test]
fn multiple_elections_each_produce_one_leader() {
    let mut lab = Lab::begin("(2A): multiple elections", 7, Baseline::seconds(7.4));
    lab.check_one_leader();
    for _ in 0..10 {
        let disconnected = [lab.any(), lab.any(), lab.any()];
        disconnected.iter().for_each(|id| lab.disconnect(*id));
        lab.check_one_leader();
        disconnected.iter().for_each(|id| lab.connect(*id));
    }
    lab.check_one_leader();
    lab.end();
}
