//! Recovery of committed commands after crashes. Ported from MIT 6.824, lab 2C.
//!
//! Crashes are harsher than in 6.824: only a random prefix of the unsynced writes survives.

use strata_raft::PeerId;

use crate::harness::lab::{Baseline, Lab, RAFT_ELECTION_TIMEOUT};

/// Restarts all servers, then a leader, then a follower.
#[test]
fn basic_persistence_keeps_commits_across_restarts() {
    let mut lab = Lab::begin("(2C): basic persistence", 3, Baseline::seconds(4.9));
    lab.one(3, true);
    (1..=3).for_each(|id| lab.restart_and_connect(id));
    lab.one(3, true);

    let leader = lab.check_one_leader();
    lab.disconnect(leader);
    lab.restart_and_connect(leader);
    lab.one(3, true);

    let leader = lab.check_one_leader();
    lab.disconnect(leader);
    let index = lab.one(2, true);
    lab.restart_and_connect(leader);
    // Let the old leader catch up before the next server is disconnected.
    lab.wait(index, 3, None);

    let leader = lab.check_one_leader();
    let follower = lab.after(leader, 1);
    lab.disconnect(follower);
    lab.one(2, true);
    lab.restart_and_connect(follower);
    lab.one(3, true);
    lab.end();
}

/// Majorities that overlap in one server take turns, with restarts in between.
#[test]
fn persistence_keeps_commits_when_more_servers_restart() {
    let mut lab = Lab::begin("(2C): more persistence", 5, Baseline::seconds(19.3));
    for _ in 0..5 {
        lab.one(5, true);
        let leader = lab.check_one_leader();
        let ring: Vec<PeerId> = (0..5).map(|step| lab.after(leader, step)).collect();
        lab.disconnect(ring[1]);
        lab.disconnect(ring[2]);
        lab.one(3, true);

        [0, 3, 4].iter().for_each(|at| lab.disconnect(ring[*at]));
        lab.restart_and_connect(ring[1]);
        lab.restart_and_connect(ring[2]);
        lab.sleep(RAFT_ELECTION_TIMEOUT);
        lab.restart_and_connect(ring[3]);
        lab.one(3, true);

        lab.connect(ring[4]);
        lab.connect(ring[0]);
    }
    lab.one(5, true);
    lab.end();
}

/// Both servers that committed a command crash. One restarts and must still have the command.
#[test]
fn commit_survives_when_partitioned_leader_and_one_follower_crash() {
    let title = "(2C): partitioned leader and one follower crash, leader restarts";
    let mut lab = Lab::begin(title, 3, Baseline::seconds(2.3));
    lab.one(3, true);
    let leader = lab.check_one_leader();
    let (second, third) = (lab.after(leader, 1), lab.after(leader, 2));
    lab.disconnect(third);
    lab.one(2, true);

    lab.crash(leader);
    lab.crash(second);
    lab.connect(third);
    lab.restart_and_connect(leader);
    lab.one(2, true);

    lab.restart_and_connect(second);
    lab.one(3, true);
    lab.end();
}
