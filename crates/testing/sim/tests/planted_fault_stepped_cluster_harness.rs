//! Faults that are planted in the simulator itself. The standard checkers must detect each of them.

mod common;

use common::feed;
use common::merge_steps::Checked;
use common::merge_traps as traps;
use common::peers::{change_peers, replace_for, settle};
use common::{SECOND, leader_at, move_leader, ms, random_keys, short_logs, started, started_with};
use strata_client::txn::{Time, Write};
use strata_control::Call;
use strata_planted_faults::{Fault, plant};
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddUser, ChangeAccessRequest, Role};
use strata_raftstore::{PeerChange, PeerChangeKind, StoreOptions};
use strata_sim::swarm::Plan;
use strata_sim::{
    ClientOperation, Cluster, ClusterOptions, Crash, FaultKind, Mix, Planted, RATE_ONE, Scenario,
    Violation,
};
use strata_storage::Engine as _;

/// Returns the first seed that produces a violation matching `expected`.
fn found(
    run: impl Fn(u64) -> Cluster,
    expected: impl Fn(&Violation) -> bool,
) -> Result<u64, Vec<String>> {
    let mut others = Vec::new();
    for seed in 0..60 {
        let mut cluster = run(seed);
        match cluster.finish() {
            Ok(_) => {}
            Err(violations) => match violations.iter().find(|violation| expected(violation)) {
                Some(violation) => {
                    println!("found at seed {seed}: {violation}");
                    return Ok(seed);
                }
                None => others.extend(violations.iter().map(|v| v.to_string())),
            },
        }
    }
    Err(others)
}

/// Writes are acknowledged before they are synced, because the disks ignore syncs.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_writes() {
    let run = |seed| {
        let mut cluster = started(3, seed);
        cluster.planted.lying_disks = true;
        for number in 0..20 {
            cluster.put(&format!("k{number}"), "acknowledged");
        }
        for store in 1..=3 {
            cluster.crash_store(store, Crash::Power);
        }
        cluster
    };
    let expected = |violation: &Violation| {
        matches!(
            violation,
            Violation::AcknowledgedWriteLost { .. } | Violation::History(_)
        )
    };
    found(run, expected).expect("lost writes were not found");
}

/// One follower skips the commands of one entry.
#[test]
fn planted_fault_stepped_cluster_harness_finds_skipped_command() {
    let run = |seed| {
        let scenario = Scenario {
            stores: 3,
            mix: Mix {
                append: 2,
                get: 1,
                ..Mix::none()
            },
            rounds: 1,
            round: SECOND,
            ..Scenario::new(seed)
        };
        let mut cluster = scenario.run_rounds();
        cluster.planted = Planted {
            skip_apply: Some((2, 5)),
            ..Planted::default()
        };
        for number in 0..10 {
            cluster.must(ClientOperation::Append(
                "k".into(),
                format!("{number};").into(),
            ));
        }
        assert_eq!(cluster.planted, Planted::default(), "nothing was skipped");
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::ReplicasDiffer { .. });
    found(run, expected).expect("a replica that differs was not found");
}

/// A leader serves reads under its lease while its clock is far slower than the allowed drift.
#[test]
fn planted_fault_stepped_cluster_harness_finds_excess_clock_drift() {
    let run = |seed| {
        let mut cluster = common::started_with_leases(3, seed);
        move_leader(&mut cluster, "k", 1);
        cluster.put("k", "old");
        // Wait for a round of heartbeats, which starts the lease.
        cluster.run_for(ms(500));
        let now = cluster.now();
        cluster.store_mut(1).clock.set_rate(now, RATE_ONE / 20);
        // The leader, whose clock is slow, is cut off. The other stores elect a new leader, which
        // accepts a write.
        cluster.run_for(ms(60));
        cluster.network.isolate(1, &[1, 2, 3]);
        cluster.run_for(2 * SECOND);
        cluster.put("k", "new");
        cluster.must(ClientOperation::Get("k".into()));
        let _ = read_at_1(&mut cluster);
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::History(_));
    found(run, expected).expect("a stale read was not found");
}

/// Reads through a client that assumes store 1 is the leader, so that the history records the
/// response.
fn read_at_1(cluster: &mut Cluster) -> bool {
    cluster
        .execute_at(1, ClientOperation::Get("k".into()), SECOND)
        .is_some()
}

/// Runs a clerk workload with short logs and power cuts. Because the logs are short, lagging stores
/// need snapshots. After each power cut, the restarted stores must read their logs.
fn run_short_logs(seed: u64, planted: Planted) -> Cluster {
    let scenario = Scenario {
        stores: 3,
        clerks: true,
        mix: random_keys(),
        faults: vec![FaultKind::PowerCut],
        rounds: 2,
        store: short_logs(5),
        ..Scenario::new(seed)
    };
    scenario.run_rounds_with(|cluster| {
        cluster.planted = planted;
        cluster.run_for(4 * SECOND);
    })
}

/// Runs a scenario in which peers are removed and re-added through snapshots, and stores lose
/// power. Disk reads are slow, so replica reads stay pending for a long time.
fn run_membership_changes(seed: u64, planted: Planted) -> Cluster {
    let scenario = Scenario {
        mix: Mix {
            get: 3,
            put: 1,
            ..Mix::none()
        },
        replica_reads: 0.8,
        faults: vec![FaultKind::PowerCut],
        rounds: 2,
        store: StoreOptions {
            peer_stale_time: SECOND,
            ..short_logs(5)
        },
        ..Scenario::new(seed)
    };
    let mut new_ids = 1_000_000;
    let mut cluster = scenario.run_rounds_with(|cluster| {
        cluster.planted = planted;
        cluster.options.membership_changes = true;
        for store in cluster.store_ids() {
            cluster.store_mut(store).disk.read = (ms(0), ms(300));
        }
        replace_for(cluster, 24, &mut new_ids);
    });
    settle(&mut cluster, &mut new_ids);
    cluster
}

/// A snapshot is installed without its sessions, so that a write may be executed twice.
#[test]
fn planted_fault_stepped_cluster_harness_finds_lost_sessions() {
    let planted = Planted {
        no_sessions_installed: true,
        ..Planted::default()
    };
    let expected = |violation: &Violation| {
        matches!(
            violation,
            Violation::ReplicasDiffer { .. } | Violation::History(_)
        )
    };
    found(|seed| run_short_logs(seed, planted), expected).expect("lost sessions were not found");
}

/// Log entries are deleted before the truncated index is durable.
#[test]
fn planted_fault_stepped_cluster_harness_finds_early_log_deletion() {
    let planted = Planted {
        early_log_deletion: true,
        ..Planted::default()
    };
    let expected = |violation: &Violation| matches!(violation, Violation::StoreStopped { .. });
    found(|seed| run_short_logs(seed, planted), expected).expect("a torn log was not found");
}

/// A read is served from a range that was cleared after the read arrived.
#[test]
fn planted_fault_stepped_cluster_harness_finds_read_of_cleared_data() {
    let planted = Planted {
        reads_of_discarded_data: true,
        ..Planted::default()
    };
    let expected = |violation: &Violation| matches!(violation, Violation::History(_));
    found(|seed| run_membership_changes(seed, planted), expected)
        .expect("a read of cleared data was not found");
}

/// A membership change is acknowledged and acted on before its commit index is synced.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_conf_change() {
    let _planting = plant(Some(Fault::ConfChangeNotSynced));
    let expected =
        |violation: &Violation| matches!(violation, Violation::MembershipTakenBack { .. });
    found(
        |seed| run_membership_changes(seed, Planted::default()),
        expected,
    )
    .expect("an unsynced change of peers was not found");
}

/// A snapshot install clears the log before its `Applying` state is synced, and the store loses
/// power soon afterwards.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_install() {
    let run = |seed| {
        let mut cluster = started_with(ClusterOptions {
            store: short_logs(10),
            ..ClusterOptions::new(3, seed)
        });
        cluster.planted.unsynced_state = Some(PeerState::Applying);
        let leader = leader_at(&mut cluster, "k");
        let away = leader % 3 + 1;
        cluster.network.isolate(away, &[1, 2, 3]);
        for number in 0..30 {
            cluster.put("k", &number.to_string());
        }
        cluster.run_for(2 * SECOND);
        cluster.network.heal();
        let region = cluster.region_of(b"k").id;
        let begun = cluster.run_until(10 * SECOND, |cluster| {
            let kv = &cluster.store(away).engines.kv;
            let state = strata_storage::read_region_state(kv, region).unwrap();
            state.is_some_and(|state| state.state() == PeerState::Applying)
        });
        assert!(begun, "seed {seed}: store {away} needs no snapshot");
        cluster.run_for(std::time::Duration::from_micros(seed * 500));
        cluster.crash_store(away, Crash::Power);
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::StoreStopped { .. });
    found(run, expected).expect("an unsynced start of an install was not found");
}

/// A peer's log is deleted before its tombstone is synced, and the store loses power soon after.
#[test]
fn planted_fault_stepped_cluster_harness_finds_unsynced_tombstone() {
    let run = |seed| {
        let mut cluster = started_with(ClusterOptions {
            membership_changes: true,
            ..ClusterOptions::new(3, seed)
        });
        cluster.planted.unsynced_state = Some(PeerState::Tombstone);
        cluster.put("k", "v");
        let leader = leader_at(&mut cluster, "k");
        let region = cluster.region_of(b"k").clone();
        let mut followers = region.peers.iter().filter(|peer| peer.store_id != leader);
        let peer = *followers.next().expect("three peers");
        let kind = PeerChangeKind::Remove;
        let changes = vec![PeerChange { kind, peer }];
        assert!(change_peers(&mut cluster, leader, region.id, changes));
        let gone = cluster.run_until(10 * SECOND, |cluster| {
            let raft = &cluster.store(peer.store_id).engines.raft;
            let state = strata_storage::read_raft_state(raft, region.id);
            state.unwrap().is_none()
        });
        assert!(gone, "seed {seed}: the log stays");
        cluster.crash_store(peer.store_id, Crash::Power);
        cluster
    };
    let expected = |violation: &Violation| matches!(violation, Violation::StoreStopped { .. });
    found(run, expected).expect("an unsynced tombstone was not found");
}

/// The same scenarios are clean without a planted fault.
#[test]
fn scenarios_have_no_violations_without_planted_faults() {
    let mut cluster = started(3, 5);
    move_leader(&mut cluster, "k", 1);
    cluster.put("k", "old");
    cluster.run_for(ms(60));
    cluster.network.isolate(1, &[1, 2, 3]);
    cluster.run_for(2 * SECOND);
    cluster.put("k", "new");
    let _ = read_at_1(&mut cluster);
    for store in 1..=3 {
        cluster.crash_store(store, Crash::Power);
    }
    cluster.strike(FaultKind::Weather);
    let leader = {
        cluster.heal();
        leader_at(&mut cluster, "k")
    };
    assert!((1..=3).contains(&leader));
    cluster.finish_clean();
    for seed in 0..5 {
        run_short_logs(seed, Planted::default()).finish_clean();
        run_membership_changes(seed, Planted::default()).finish_clean();
    }
}

/// The planted fault makes the scheduler ignore the disk space of stores. Swarm runs never write
/// enough data to fill a disk, so this test uses hand-written scenarios to detect the fault.
#[test]
fn planted_fault_that_makes_the_scheduler_ignore_disk_space_is_detected() {
    let _planting = plant(Some(Fault::DiskSpaceIgnored));
    assert!(common::space::small_store_joins(0).is_err());
    assert!(common::space::one_of_four_disks_fills(0, common::space::RESERVE / 4).is_err());
}

/// Plants `fault` and runs a scenario. Returns whether any seed fails.
fn breaks(fault: Fault, scenario: fn(u64) -> bool) -> bool {
    let _planting = plant(Some(fault));
    !(0..10).all(scenario)
}

#[test]
fn planted_fault_that_lets_a_sleeping_leader_keep_its_lease_is_detected() {
    let scenario = common::sleep::isolated_leader_serves_no_stale_read;
    assert!(breaks(Fault::QuietLeaderKeepsLease, scenario));
}

type ReadScenario = fn(u64) -> bool;

const READ_FAULTS: &[(Fault, ReadScenario)] = &[
    (
        Fault::RoundIgnoresTerm,
        common::read_rounds::deposed_leader_is_declined,
    ),
    (
        Fault::ReadJoinsEarlierRound,
        common::read_rounds::late_response_confirms_no_later_read,
    ),
    (
        Fault::ServesBeforeOwnTerm,
        common::read_rounds::new_leader_waits_for_its_first_entry,
    ),
];

#[test]
fn planted_faults_in_the_confirmation_of_reads_are_detected() {
    for &(fault, scenario) in READ_FAULTS {
        assert!((0..4).all(scenario), "without {fault:?}");
        assert!(breaks(fault, scenario), "{fault:?}");
    }
}

#[test]
fn planted_fault_that_lets_a_leaderless_peer_sleep_is_detected() {
    let scenario = common::sleep::regions_elect_after_a_power_cut;
    assert!(breaks(Fault::LeaderlessPeerSleeps, scenario));
}

#[test]
fn planted_fault_that_keeps_a_leader_asleep_on_a_vote_request_is_detected() {
    let scenario = common::sleep::follower_finds_its_leader_after_a_short_cut;
    assert!(breaks(Fault::VoteRequestDoesNotWake, scenario));
}

#[test]
fn planted_fault_that_ignores_a_leader_restart_is_detected() {
    let scenario = common::sleep::regions_elect_after_a_quick_restart;
    assert!(breaks(Fault::BootNumberIgnored, scenario));
    assert!(!breaks(Fault::VoteRequestDoesNotWake, scenario));
}

#[test]
fn planted_fault_that_ignores_a_one_way_link_failure_is_detected() {
    let scenario = common::sleep::region_elects_after_a_one_way_cut;
    assert!(breaks(Fault::EchoIgnored, scenario));
    assert!(!breaks(Fault::VoteRequestDoesNotWake, scenario));
}

/// Starts three stores with a scheduler, and waits for the highest cluster level.
fn upgraded(seed: u64) -> Cluster {
    let mut cluster = started_with(ClusterOptions::new(3, seed).with_scheduling());
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.why_not_upgraded().is_none()));
    cluster
}

#[test]
fn planted_fault_that_enables_access_control_without_every_store_is_detected() {
    let is_enforced_by_all_or_none = |seed| {
        let mut cluster = upgraded(seed);
        let request = |cluster: &mut Cluster, change| {
            cluster.call_scheduler(Call::ChangeAccess(ChangeAccessRequest {
                caller: "store-1".to_owned(),
                caller_names: None,
                change: Some(change),
            }));
            cluster.run_until(10 * SECOND, Cluster::requests_have_ended)
        };
        for id in 1..=3 {
            let user = AddUser {
                name: format!("store-{id}"),
                role: Role::Node.into(),
            };
            assert!(request(&mut cluster, Change::AddUser(user)));
        }
        // The isolated store would keep accepting every caller.
        cluster.network.isolate(3, &[1, 2, 3]);
        request(&mut cluster, Change::Enable(true));
        let enforces = |id| cluster.control_of(id).unwrap().cluster().access().enabled;
        enforces(1) == enforces(3)
    };
    assert!((0..3).all(is_enforced_by_all_or_none));
    assert!(breaks(
        Fault::AccessEnabledUnconfirmed,
        is_enforced_by_all_or_none
    ));
}

#[test]
fn planted_fault_that_rebuilds_a_store_from_unverified_replicas_is_detected() {
    let keeps_its_data = |seed| {
        let mut cluster = upgraded(seed);
        cluster.corrupt_keys(2, b"unread", b"unreae");
        cluster.store(3).engines.kv.damage().record("a flipped bit");
        cluster.rebuild_when_damaged(3);
        !cluster.run_until(30 * SECOND, |cluster| cluster.store(3).is_wiped())
    };
    assert!((0..3).all(keeps_its_data));
    assert!(breaks(Fault::RebuiltWithoutVerification, keeps_its_data));
}

/// A hand-written scenario, which takes a seed.
type Trap = fn(u64) -> Checked;
/// Maximum number of seeds with which a scenario runs.
const TRAP_SEEDS: u64 = 20;

/// The planted faults that affect merges, each with the scenario that must detect it.
const MERGE_FAULTS: &[(Fault, Trap)] = &[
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

const CONDITION_FAULTS: &[(Fault, Trap)] = &[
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

#[test]
fn every_fault_that_needs_a_dedicated_scenario_has_a_test() {
    let tested = MERGE_FAULTS.iter().map(|(fault, _)| *fault);
    let others = [
        Fault::QuietLeaderKeepsLease,
        Fault::LeaderlessPeerSleeps,
        Fault::VoteRequestDoesNotWake,
        Fault::BootNumberIgnored,
        Fault::EchoIgnored,
        Fault::DiskSpaceIgnored,
        Fault::AccessEnabledUnconfirmed,
        Fault::MaxTsNotConfined,
        Fault::RebuiltWithoutVerification,
    ];
    assert_eq!(
        Vec::from_iter(
            feed::FAULTS
                .iter()
                .chain(feed::GATEWAY_FAULTS)
                .chain(CONDITION_FAULTS)
                .map(|(fault, _)| *fault)
                .chain(others)
                .chain(tested)
                .chain(READ_FAULTS.iter().map(|(fault, _)| *fault))
        ),
        Fault::DIRECTED
    );
}
