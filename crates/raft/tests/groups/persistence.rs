//! Recovery of committed commands after crashes. Ported from MIT 6.824, lab 2C.
//!
//! Crashes are harsher than in 6.824: only a random prefix of the unsynced writes survives.

use strata_raft::PeerId;

use crate::harness::scenario::{Baseline, RAFT_ELECTION_TIMEOUT, Scenario};

/// Restarts all servers, then a leader, then a follower.
#[test]
fn basic_persistence_keeps_commits_across_restarts() {
    let mut scenario = Scenario::begin("(2C): basic persistence", 3, Baseline::seconds(4.9));
    scenario.one(3, true);
    (1..=3).for_each(|id| scenario.restart_and_connect(id));
    scenario.one(3, true);

    let leader = scenario.check_one_leader();
    scenario.disconnect(leader);
    scenario.restart_and_connect(leader);
    scenario.one(3, true);

    let leader = scenario.check_one_leader();
    scenario.disconnect(leader);
    let index = scenario.one(2, true);
    scenario.restart_and_connect(leader);
    // Let the old leader catch up before the next server is disconnected.
    scenario.wait(index, 3, None);

    let leader = scenario.check_one_leader();
    let follower = scenario.after(leader, 1);
    scenario.disconnect(follower);
    scenario.one(2, true);
    scenario.restart_and_connect(follower);
    scenario.one(3, true);
    scenario.end();
}

/// Commands are committed first by one majority and then by another, which shares only one server
/// with the first. Servers restart in between.
#[test]
fn persistence_keeps_commits_when_two_or_more_servers_restart() {
    let mut scenario = Scenario::begin("(2C): more persistence", 5, Baseline::seconds(19.3));
    for _ in 0..5 {
        scenario.one(5, true);
        let leader = scenario.check_one_leader();
        let ring: Vec<PeerId> = (0..5).map(|step| scenario.after(leader, step)).collect();
        scenario.disconnect(ring[1]);
        scenario.disconnect(ring[2]);
        scenario.one(3, true);

        [0, 3, 4]
            .iter()
            .for_each(|at| scenario.disconnect(ring[*at]));
        scenario.restart_and_connect(ring[1]);
        scenario.restart_and_connect(ring[2]);
        scenario.sleep(RAFT_ELECTION_TIMEOUT);
        scenario.restart_and_connect(ring[3]);
        scenario.one(3, true);

        scenario.connect(ring[4]);
        scenario.connect(ring[0]);
    }
    scenario.one(5, true);
    scenario.end();
}

/// A command is committed on only two servers, and both crash. One of them restarts, and must still
/// have the command.
#[test]
fn commit_survives_when_partitioned_leader_and_one_follower_crash() {
    let title = "(2C): partitioned leader and one follower crash, leader restarts";
    let mut scenario = Scenario::begin(title, 3, Baseline::seconds(2.3));
    scenario.one(3, true);
    let leader = scenario.check_one_leader();
    let (second, third) = (scenario.after(leader, 1), scenario.after(leader, 2));
    scenario.disconnect(third);
    scenario.one(2, true);

    scenario.crash(leader);
    scenario.crash(second);
    scenario.connect(third);
    scenario.restart_and_connect(leader);
    scenario.one(2, true);

    scenario.restart_and_connect(second);
    scenario.one(3, true);
    scenario.end();
}
