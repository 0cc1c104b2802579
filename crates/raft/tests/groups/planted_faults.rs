//! Tests that the harness can fail: each planted fault causes the corresponding violation.
//!
//! Each test injects a fault and runs a schedule with one seed after another, until a checker
//! reports a violation. `safety_properties` shows that the same schedules pass without a fault.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::final_checks::check_acknowledged;
use crate::harness::faults::Fault;
use crate::harness::group::Group;
use crate::harness::options::Options;
use crate::random_schedule::{isolate_slow_leader, run_schedule};
use crate::rules::Rule;
use crate::schedule::Schedule;

/// Maximum number of seeds to try. The test fails if none of them reveals the fault.
const SEEDS: u64 = 100;

/// Runs `schedule` with `fault` and successive seeds until a rule is violated. Asserts that the
/// violated rule is one of `rules`.
fn expect(fault: Fault, schedule: Schedule, rules: &[Rule]) {
    let broken = (0..SEEDS).find_map(|seed| {
        let schedule = Schedule {
            fault: Some(fault),
            ..schedule
        };
        run_schedule(&schedule, seed)
            .err()
            .map(|violation| (seed, violation))
    });
    match broken {
        Some((seed, violation)) => {
            println!(
                "{fault:?}, seed {seed}: {:?}: {}",
                violation.rule, violation.detail
            );
            assert!(
                rules.contains(&violation.rule),
                "{fault:?} is {rules:?}, not {violation:?}"
            );
        }
        None => panic!("{fault:?} was not found with {SEEDS} seeds"),
    }
}

/// The checkers detect a forgotten vote, a response that is sent before its write is synced, and a
/// faulty service.
#[test]
fn planted_faults_fail_the_raft_group_harness() {
    let crashes = Schedule::CRASHES;
    expect(Fault::ForgetVote, crashes, &[Rule::Restart]);
    expect(Fault::PromiseBeforeSync, crashes, &[Rule::PromiseSynced]);
    expect(Fault::ApplyTwice, crashes, &[Rule::ApplyOrder]);
    expect(Fault::SkipEntry, crashes, &[Rule::ApplyOrder]);
    expect(Fault::ApplyOther, crashes, &[Rule::StateMachineSafety]);
}

/// A disk that loses synced writes causes committed entries to go missing.
#[test]
fn planted_fault_lost_synced_entries_are_detected() {
    let lost = [
        Rule::Restart,
        Rule::CommitQuorum,
        Rule::LeaderCompleteness,
        Rule::PromiseSynced,
    ];
    expect(Fault::LoseSyncedEntries, Schedule::CRASHES, &lost);
}

/// The checkers detect a network that drops all messages. They also detect messages whose entries,
/// commit index or last log position were altered in transit.
#[test]
fn planted_fault_altered_messages_are_detected() {
    expect(
        Fault::ChangeEntries,
        Schedule::NETWORK,
        &[Rule::LogMatching],
    );
    expect(
        Fault::CommitUncommitted,
        Schedule::NETWORK,
        &[Rule::CommitQuorum],
    );
    expect(
        Fault::ClaimLongLog,
        Schedule::NETWORK,
        &[Rule::LeaderCompleteness],
    );
    expect(Fault::SilentNetwork, Schedule::NETWORK, &[Rule::Liveness]);
}

/// The checkers detect snapshots that arrive empty, and logs that are never compacted.
#[test]
fn planted_fault_empty_snapshots_and_unbounded_logs_are_detected() {
    expect(
        Fault::EmptySnapshot,
        Schedule::SNAPSHOTS,
        &[Rule::ReplicasEqual],
    );
    expect(Fault::NeverCompact, Schedule::SNAPSHOTS, &[Rule::LogLimit]);
}

/// The checkers detect a leader that serves reads without confirming its leadership. They also
/// detect a lease that excessive clock drift has made unsafe.
#[test]
fn planted_fault_stale_reads_are_detected() {
    expect(
        Fault::ReadWithoutQuorum,
        Schedule::READS,
        &[Rule::StaleRead],
    );
    // The clocks drift far more than leases allow for.
    let found = (0..20).find_map(|seed| isolate_slow_leader(700_000, 1_300_000, seed).err());
    let found = found.map(|violation| violation.rule);
    assert!(
        matches!(found, Some(Rule::OneLease | Rule::StaleRead)),
        "{found:?}"
    );
}

/// The checkers detect a service that acknowledges a command as soon as it is proposed. Here the
/// leader is disconnected, so the acknowledged command is lost.
#[test]
fn planted_fault_acknowledgement_before_commit_is_detected() {
    let mut group = Group::new(Options::new(3, 1));
    group.run(Duration::from_secs(3));
    let (leader, _) = *group
        .leaders()
        .last()
        .expect("a leader after three quiet seconds");
    let (index, kept) = group
        .propose(leader, 0)
        .expect("the leader accepts commands");
    let mut acknowledged = BTreeMap::from([(index, kept)]);
    group.run(Duration::from_secs(1));
    assert!(check_acknowledged(&group, &[1, 2, 3], &acknowledged).is_ok());

    group.network.disconnected.insert(leader);
    let (index, lost) = group
        .propose(leader, 0)
        .expect("an isolated leader accepts commands");
    acknowledged.insert(index, lost);
    group.run(Duration::from_secs(3));
    group.network.disconnected.clear();
    group.run(Duration::from_secs(3));
    let found = check_acknowledged(&group, &[1, 2, 3], &acknowledged);
    assert_eq!(
        found.map_err(|violation| violation.rule),
        Err(Rule::Acknowledged)
    );
}
