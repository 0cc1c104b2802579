//! Safety while servers crash and disconnect repeatedly, including Figure 8 of the Raft paper.
//! Ported from MIT 6.824, lab 2C.

use std::time::Duration;

use strata_raft::{Index, PeerId};

use crate::harness::scenario::{Baseline, RAFT_ELECTION_TIMEOUT, Scenario};
use crate::harness::service::CommandId;

/// Figure 8 of the paper, repeated a thousand times: a leader crashes right after it accepts a
/// command, usually before the command commits.
#[test]
fn commits_survive_the_leader_crashes_of_figure_8() {
    let mut scenario = Scenario::begin("(2C): Figure 8", 5, Baseline::seconds(29.5));
    scenario.one(1, true);
    for _ in 0..1_000 {
        let leader = start_anywhere(&mut scenario);
        figure_8_pause(&mut scenario);
        if let Some(leader) = leader {
            scenario.crash(leader);
        }
        let up = (1..=5).filter(|id| scenario.group.is_up(*id)).count();
        let revived = scenario.any();
        if up < 3 && !scenario.group.is_up(revived) {
            scenario.restart_and_connect(revived);
        }
    }
    scenario.heal();
    scenario.one(5, true);
    scenario.end();
}

/// Proposes a command on every server, and returns the last connected server that accepted it.
fn start_anywhere(scenario: &mut Scenario) -> Option<PeerId> {
    let mut leader = None;
    for id in 1..=5 {
        if scenario.start(id).is_some() && scenario.is_connected(id) {
            leader = Some(id);
        }
    }
    leader
}

/// Sleeps for a random time, usually at most 12 ms. One call in ten sleeps for up to half an
/// election timeout.
fn figure_8_pause(scenario: &mut Scenario) {
    let longest = if scenario.random(10) == 0 { 500 } else { 13 };
    let pause = scenario.random(longest);
    scenario.sleep_ms(pause);
}

/// Like the Figure 8 test above, but leaders are disconnected instead of crashed, and the network
/// drops, delays and reorders messages.
#[test]
fn commits_survive_figure_8_on_an_unreliable_network() {
    let mut scenario = Scenario::begin("(2C): Figure 8 (unreliable)", 5, Baseline::seconds(44.5));
    scenario.group.network.unreliable = true;
    scenario.one(1, true);
    for round in 0..1_000 {
        if round == 200 {
            scenario.group.network.long_reordering = true;
        }
        let leader = start_anywhere(&mut scenario);
        figure_8_pause(&mut scenario);
        if let (Some(leader), true) = (leader, scenario.random(2) == 0) {
            scenario.disconnect(leader);
        }
        let up = (1..=5).filter(|id| scenario.is_connected(*id)).count();
        let back = scenario.any();
        if up < 3 {
            scenario.connect(back);
        }
    }
    scenario.heal();
    scenario.one(5, true);
    scenario.end();
}

/// Three clients write while servers crash, restart and disconnect.
#[test]
fn acknowledged_commands_survive_churn() {
    run_churn("(2C): churn", false);
}

/// Servers crash, restart and disconnect, and the network also drops and delays messages.
#[test]
fn acknowledged_commands_survive_churn_on_an_unreliable_network() {
    run_churn("(2C): unreliable churn", true);
}

/// A client that proposes its command on all servers, waits briefly for the command to commit, and
/// then moves on to its next command.
struct ChurnClient {
    number: u64,
    waits_for: Option<(Index, CommandId)>,
    delays: std::slice::Iter<'static, u64>,
    next_at: Duration,
}

/// Delays between a client's polls, in milliseconds. After the last delay, the client abandons the
/// command.
const POLL_DELAYS_MS: [u64; 5] = [10, 20, 50, 100, 200];

impl ChurnClient {
    fn new(number: u64) -> Self {
        Self {
            number,
            waits_for: None,
            delays: [].iter(),
            next_at: Duration::ZERO,
        }
    }

    /// Takes the client's next step, if it is due. Returns the command if the client saw it commit.
    fn poll(&mut self, scenario: &mut Scenario) -> Option<(Index, CommandId)> {
        let now = scenario.group.now;
        if now < self.next_at {
            return None;
        }
        let Some((index, command)) = self.waits_for else {
            let taken: Vec<_> = (1..=5).filter_map(|id| scenario.start(id)).collect();
            self.waits_for = taken.last().map(|(index, command, _)| (*index, *command));
            self.delays = POLL_DELAYS_MS.iter();
            let idle = 79 + self.number * 17;
            let pause = if self.waits_for.is_some() { 0 } else { idle };
            self.next_at = now + Duration::from_millis(pause);
            return None;
        };
        let (count, found) = scenario.n_committed(index);
        if count > 0 {
            self.waits_for = None;
            return (found == Some(command)).then_some((index, command));
        }
        match self.delays.next() {
            Some(pause) => self.next_at = now + Duration::from_millis(*pause),
            None => self.waits_for = None,
        }
        None
    }
}

fn sleep_with_clients(scenario: &mut Scenario, clients: &mut [ChurnClient], span: Duration) {
    let end = scenario.group.now + span;
    while scenario.group.now < end {
        for client in clients.iter_mut() {
            if let Some((index, command)) = client.poll(scenario) {
                scenario.acknowledge(index, command);
            }
        }
        scenario.sleep_ms(1);
    }
}

fn run_churn(title: &'static str, unreliable: bool) {
    let mut scenario = Scenario::begin(title, 5, Baseline::seconds(16.3));
    scenario.group.network.unreliable = unreliable;
    let mut clients: Vec<_> = (0..3).map(ChurnClient::new).collect();
    for _ in 0..20 {
        if scenario.random(1_000) < 200 {
            let id = scenario.any();
            scenario.disconnect(id);
        }
        if scenario.random(1_000) < 500 {
            let id = scenario.any();
            if !scenario.group.is_up(id) {
                scenario.group.start(id);
            }
            scenario.connect(id);
        }
        if scenario.random(1_000) < 200 {
            let id = scenario.any();
            scenario.crash(id);
        }
        sleep_with_clients(&mut scenario, &mut clients, RAFT_ELECTION_TIMEOUT * 7 / 10);
    }
    sleep_with_clients(&mut scenario, &mut clients, RAFT_ELECTION_TIMEOUT);
    scenario.group.network.unreliable = false;
    scenario.heal();
    sleep_with_clients(&mut scenario, &mut clients, RAFT_ELECTION_TIMEOUT);
    scenario.one(5, true);
    scenario.end();
}
