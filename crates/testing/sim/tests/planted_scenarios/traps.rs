//! Tables of planted faults, each with a scenario that reports a violation for some of its seeds.

use strata_client::txn::{Time, Write};
use strata_planted_faults::{Fault, plant};
use strata_sim::swarm::Plan;

use crate::common::merge_steps::Checked;
use crate::common::merge_traps as traps;
use crate::common::{self, SECOND, feed, ms};

/// A hand-written scenario, which takes a seed.
type Trap = fn(u64) -> Checked;
/// Maximum number of seeds with which a scenario runs.
const TRAP_SEEDS: u64 = 20;

/// The planted faults that affect merges, each with the scenario that must detect it.
pub const MERGE_FAULTS: &[(Fault, Trap)] = &[
    (Fault::SealedByMajority, traps::replica_is_cut_off),
    (Fault::FrozenCheckedTooEarly, traps::read_is_delayed),
    (Fault::ConfirmedBeforeFlush, |seed| {
        traps::power_is_cut_after_confirming(seed).map(drop)
    }),
    (Fault::ConfirmedWithoutTarget, traps::target_is_not_ready),
    (
        Fault::ThawedAfterSeal,
        traps::leader_changes_during_the_seal,
    ),
    (
        Fault::ReleasedTooEarly,
        traps::leader_changes_during_the_seal,
    ),
    (Fault::SourceRemovedBeforeInstall, |seed| {
        traps::store_misses_absorb(seed, None, traps::CatchUp::Both).map(drop)
    }),
    (
        Fault::SnapshotWithoutExpectation,
        traps::store_misses_expect,
    ),
    (Fault::SealWritesRecord, traps::seal_is_applied_late),
    (Fault::TargetVersionIgnored, traps::merge_is_repeated),
    (
        Fault::SourceRemovedWhileExpected,
        traps::leftovers_have_a_leader,
    ),
    (
        Fault::MergedByAnyOverlap,
        traps::source_lags_behind_its_split,
    ),
    (
        Fault::OnlyLeaderlessPeersAsk,
        traps::leftovers_have_a_leader,
    ),
    (Fault::SessionsSurviveMerge, traps::operation_is_retried),
    (Fault::TargetClockKept, traps::clocks_differ),
    (Fault::ClockRunsWhileFrozen, traps::clocks_differ),
    (Fault::WrittenWhileFrozen, traps::leader_is_cut_off),
    (
        Fault::SourceVersionIgnored,
        traps::source_has_the_higher_version,
    ),
    (
        Fault::ProtectedBoundaryIgnored,
        traps::boundary_is_protected,
    ),
];

pub const CONDITION_FAULTS: &[(Fault, Trap)] = &[
    (Fault::CheckWithoutLock, |seed| {
        lacks(Plan::draw_with_conditions(seed), "write skew")
    }),
    (Fault::VersionNotCompared, |seed| {
        lacks(Plan::draw_with_conditions(seed), "lost update")
    }),
    (Fault::TokenNotCompared, |seed| {
        lacks(Plan::draw_with_conditions(seed), "stale token")
    }),
    (Fault::ExpiredKeyRead, |seed| {
        lacks(Plan::draw_with_expiry(seed), "expiry and counters")
    }),
    (Fault::CommitAfterExpiry, |seed| {
        lacks(Plan::draw_with_expiry(seed), "revived key")
    }),
    (
        Fault::ExpiryForgottenAtElection,
        key_expires_after_an_election,
    ),
];

/// In a random run, any later write makes the new leader look for expired keys, which hides this fault.
fn key_expires_after_an_election(seed: u64) -> Result<(), String> {
    let mut cluster = feed::calm(seed, 0, |txn, feed| {
        (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
    });
    let (client, key) = (cluster.feed_client().0, feed::OWN.as_bytes());
    let (writer, put) = (
        client.clone(),
        [Write::Put(key.into(), "1".into(), Some(5 * SECOND))],
    );
    cluster.run_client(async move { writer.write(&[], &put).await.unwrap() });
    let region_id = cluster
        .region_of(&strata_keys::memcomparable::encode(key))
        .id;
    cluster.crash_store(
        cluster.leader_of(region_id).unwrap(),
        strata_sim::Crash::Kill,
    );
    cluster.run_for(15 * SECOND);
    let list = async move { client.versions(key, Time::Ago(ms(0)), 1).await.unwrap() };
    match cluster.run_client(list).items[0].expired {
        0 => Err("no deletion".into()),
        _ => Ok(()),
    }
}

/// Runs a plan, and fails if it shows this anomaly.
fn lacks(plan: Plan, anomaly: &str) -> Result<(), String> {
    let result = plan.run_unchecked().finish();
    let violations = result.err().unwrap_or_default();
    let mut texts = violations.iter().map(ToString::to_string);
    texts
        .find(|text| text.contains(anomaly))
        .map_or(Ok(()), Err)
}

#[test]
fn planted_faults_in_conditional_writes_are_detected() {
    assert_detected(TRAP_SEEDS, CONDITION_FAULTS);
}

#[test]
fn planted_faults_in_the_change_feed_are_detected() {
    assert_detected(TRAP_SEEDS, feed::FAULTS);
}

#[test]
fn planted_faults_in_the_gateway_are_detected() {
    assert_detected(TRAP_SEEDS, feed::GATEWAY_FAULTS);
}

#[test]
fn planted_faults_in_region_merges_are_detected() {
    assert_detected(TRAP_SEEDS, MERGE_FAULTS);
}

#[test]
fn planted_fault_max_ts_beyond_the_grants_is_detected() {
    assert_detected(
        common::default_seeds::NEIGHBOR,
        &[(Fault::MaxTsNotConfined, |seed| {
            let run = Plan::draw_with_neighbor(seed).run();
            run.map(drop).map_err(|failure| failure.to_string())
        })],
    );
}

/// Some scenarios have random clients, so two seeds must fail with the fault and pass without it.
fn assert_detected(seeds: u64, faults: &[(Fault, Trap)]) {
    for (fault, scenario) in faults {
        let planting = plant(Some(*fault));
        let failures = (0..seeds).filter_map(|seed| Some((seed, scenario(seed).err()?)));
        let found = Vec::from_iter(failures.take(2));
        drop(planting);
        assert_eq!(found.len(), 2, "{fault:?} is detected only by {found:?}");
        for (seed, violation) in found {
            println!("{fault:?} {seed}: {violation:.150}");
            assert_eq!(scenario(seed), Ok(()), "seed {seed} without {fault:?}");
        }
    }
}
