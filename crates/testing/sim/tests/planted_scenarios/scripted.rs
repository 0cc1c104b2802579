//! Planted faults that a short script detects, because a property no longer holds at its end.

use strata_control::Call;
use strata_planted_faults::{Fault, plant};
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddUser, ChangeAccessRequest, Role};
use strata_sim::{Cluster, ClusterOptions};
use strata_storage::Engine as _;

use crate::common::{self, SECOND, started_with};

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

pub const READ_FAULTS: &[(Fault, ReadScenario)] = &[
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
