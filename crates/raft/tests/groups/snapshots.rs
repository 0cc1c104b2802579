//! Snapshots and log compaction. Ported from MIT 6.824, lab 2D. Every server takes a snapshot and
//! compacts its log once per ten entries.
//!
//! Each scenario limits its RPCs per committed command. The limit is the lower value from two
//! published runs of the original test.

use crate::harness::options::SNAPSHOT_INTERVAL;
use crate::harness::scenario::{Baseline, Scenario};

/// What happens to the server that falls behind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Stays,
    Disconnects,
    Crashes,
}

/// Runs thirty rounds. In each round, one server fails, and `victim_does` specifies how. In every
/// third round, that server is the leader. The remaining servers commit about one snapshot interval
/// of commands. The failed server then returns and must catch up.
fn run_snapshot_rounds(
    title: &'static str,
    victim_does: Victim,
    reliable: bool,
    baseline: Baseline,
) {
    let mut scenario = Scenario::begin_with_snapshots(title, 3, baseline);
    scenario.group.network.unreliable = !reliable;
    scenario.one(3, true);
    let mut leader = scenario.check_one_leader();
    for round in 0..30 {
        let next = scenario.after(leader, 1);
        let (sender, victim) = if round % 3 == 1 {
            (next, leader)
        } else {
            (leader, next)
        };
        match victim_does {
            Victim::Stays => {}
            Victim::Disconnects => scenario.disconnect(victim),
            Victim::Crashes => scenario.crash(victim),
        }
        if victim_does != Victim::Stays {
            scenario.one(2, true);
        }
        let burst = SNAPSHOT_INTERVAL / 2 + scenario.random(SNAPSHOT_INTERVAL);
        (0..burst).for_each(|_| _ = scenario.start(sender));
        let alive = if victim_does == Victim::Stays { 3 } else { 2 };
        scenario.one(alive, true);
        scenario.check_limits();
        if victim_does == Victim::Crashes {
            scenario.group.start(victim);
        }
        if victim_does != Victim::Stays {
            scenario.connect(victim);
            scenario.one(3, true);
            leader = scenario.check_one_leader();
        }
    }
    scenario.end();
}

/// The logs are compacted, but no server falls behind.
#[test]
fn basic_snapshots_keep_the_log_small() {
    let baseline = Baseline::limited(11.6, 176, 192);
    run_snapshot_rounds("(2D): snapshots basic", Victim::Stays, true, baseline);
}

/// A disconnected server receives a snapshot if the entries that it needs are compacted.
#[test]
fn follower_installs_snapshots_after_a_disconnect() {
    let baseline = Baseline::limited(64.2, 878, 336);
    run_snapshot_rounds(
        "(2D): install snapshots (disconnect)",
        Victim::Disconnects,
        true,
        baseline,
    );
}

/// Disconnected servers catch up by snapshot over a network that drops and delays messages.
#[test]
fn disconnected_server_installs_snapshots_on_an_unreliable_network() {
    let title = "(2D): install snapshots (disconnect+unreliable)";
    run_snapshot_rounds(
        title,
        Victim::Disconnects,
        false,
        Baseline::limited(81.1, 1_059, 341),
    );
}

/// A crashed server restarts from its own snapshot and log, and catches up.
#[test]
fn follower_installs_snapshots_after_a_crash() {
    let baseline = Baseline::limited(53.5, 601, 339);
    run_snapshot_rounds(
        "(2D): install snapshots (crash)",
        Victim::Crashes,
        true,
        baseline,
    );
}

/// Crashed servers catch up by snapshot over a network that drops and delays messages.
#[test]
fn crashed_server_installs_snapshots_on_an_unreliable_network() {
    let title = "(2D): install snapshots (unreliable+crash)";
    run_snapshot_rounds(
        title,
        Victim::Crashes,
        false,
        Baseline::limited(63.5, 687, 336),
    );
}

/// All servers crash at once, restart, and resume where they stopped. This is repeated five times.
#[test]
fn snapshots_survive_a_crash_and_restart_of_all_servers() {
    let title = "(2D): crash and restart all servers";
    // Two runs of the original MIT 6.824 test were published. One took 255 calls for 59 commands,
    // and the other took 268 calls for 58 commands. Use the first as the limit, because it is
    // stricter.
    let mut scenario = Scenario::begin_with_snapshots(title, 3, Baseline::limited(19.5, 255, 59));
    scenario.one(3, true);
    for _ in 0..5 {
        let count = SNAPSHOT_INTERVAL / 2 + scenario.random(SNAPSHOT_INTERVAL);
        (0..count).for_each(|_| _ = scenario.one(3, true));
        let before = scenario.one(3, true);
        (1..=3).for_each(|id| scenario.crash(id));
        for id in 1..=3 {
            scenario.group.start(id);
            scenario.connect(id);
        }
        let after = scenario.one(3, true);
        assert!(after > before, "index {after} after {before}");
    }
    scenario.end();
}
