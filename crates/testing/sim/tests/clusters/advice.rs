//! Tests that `strata why` is right about each kind of mishap, and that its remedies heal the cluster.

use strata_diagnosis::findings::RemedyKind::{self, *};
use strata_mutator::by_tier;
use strata_sim::swarm::Plan;
use strata_sim::{Mishap, MishapKind};

/// Repairs these mishaps of a cluster of three nodes, and returns the remedies other than waiting.
fn remedies(first_salt: u64, kinds: &[MishapKind]) -> Vec<RemedyKind> {
    let mishap = |(salt, kind): (u64, &MishapKind)| Mishap { kind: *kind, salt };
    let plan = Plan {
        stores: 3,
        replicas: 3,
        mishaps: (first_salt..).zip(kinds).map(mishap).collect(),
        // In the plan of seed 0, the scheduler does not rebuild a lost store's replicas by itself.
        // The cluster therefore heals only if `strata why` advises replacing the store.
        ..Plan::draw_advice(0)
    };
    let mut remedies = plan
        .repair()
        .unwrap_or_else(|found| panic!("{}", found[0]))
        .remedies;
    remedies.retain(|kind| *kind != Wait);
    remedies
}

/// Declares one test per line, with mishaps and the exact remedies that must repair them. That
/// shows that each mishap takes effect and is noticed, and that the advice has no needless step.
macro_rules! repairs {
    ($($test:ident: $($kind:ident)+ => $($remedy:ident)*;)+) => {
        $(
            #[test]
            fn $test() {
                assert_eq!(remedies(0, &[$(MishapKind::$kind),+]), [$($remedy),*]);
            }
        )+

        #[test]
        fn every_kind_of_mishap_has_a_test() {
            let tested = std::collections::BTreeSet::from([$($(MishapKind::$kind),+),+]);
            assert_eq!(Vec::from_iter(tested), MishapKind::ALL);
        }
    };
}

repairs! {
    node_with_a_wrong_token_is_corrected: WrongToken => Correct;
    bootstrap_waits_for_the_missing_node: NeverStarted => Start;
    store_whose_address_was_taken_is_drained: ReplacedInPlace => Drain;
    store_with_a_replacement_is_drained: ReplacedElsewhere => Drain;
    paused_drain_is_resumed: PausedDrain => Resume Stop;
    drain_without_a_target_gets_another: DrainWithoutTarget => Replace Stop;
    reverted_node_needs_only_time: Reverted =>;
    clone_stops_no_member: Cloned => Manual Manual Manual;
    full_stores_hand_their_data_over: NoRoomForSnapshots => AddNode AddNode Replace Drain Drain Stop Stop Stop;
    node_that_missed_its_removal_is_stopped: LaterRemoval => Stop Stop Stop;
    stopped_node_is_started: Stopped => Start;
    frozen_node_is_started_again: Frozen => Start;
    lost_machine_is_replaced: LostMachine => Replace;
    node_with_a_lost_disk_is_replaced: LostDisk => Replace;
    node_with_another_election_timeout_is_corrected: WrongTimeout => Correct;
    isolated_node_gets_its_network_back: Isolated => RepairNetwork;
    cut_link_is_repaired: CutLink => RepairNetwork;
    slow_links_are_repaired: SlowLinks SlowSyncs => RepairDisk RepairNetwork;
    full_disk_needs_the_space_that_is_named: FullDisk => FreeSpace;
    disk_that_cannot_grow_is_replaced: FullSmallDisk => Replace Stop;
    each_full_disk_is_named: AllDisksFull => FreeSpace FreeSpace FreeSpace;
    slow_reads_are_a_slow_disk: SlowReads => RepairDisk;
    hung_disk_is_repaired: HungDisk => RepairDisk;
    wrong_clock_is_set: WrongClock => SetClock;
    stopped_node_is_started_before_the_lost_one_is_replaced: LostMachine Stopped => Start Replace;
    unmounted_disk_is_mounted_if_the_majority_needs_it: LostDisk Unmounted => RestoreDirectory Replace;
    full_store_moves_although_another_waits_for_its_rebuild: Reverted FullSmallDisk => AddNode Drain Stop;
    node_without_its_disk_and_token_is_replaced: LostDiskAndToken => Replace Correct Stop;
    new_nodes_do_not_outvote_the_one_with_data: LostDiskAndToken LostDiskAndToken => Salvage;
    two_lost_disks_need_a_salvage: LostDisk LostDisk => Salvage;
}

/// A slow disk comes first only while it keeps a region from electing a leader. That depends on the pause
/// between the two mishaps, which the salt selects.
#[test]
fn lost_machine_is_replaced_although_the_majority_is_slow() {
    let mishaps = [MishapKind::LostMachine, MishapKind::SlowSyncs];
    let mut orders = Vec::from_iter((0..4).map(|salt| remedies(salt, &mishaps)));
    orders.retain(|order| *order != [RepairDisk, Replace]);
    orders.dedup();
    assert_eq!(orders, [[Replace, RepairDisk]]);
}

/// Runs the advice plans of the even seeds if `half` is 0, or of the odd seeds if it is 1, with all
/// final checks. Consecutive seeds begin with different mishaps, so both halves together cover
/// every kind.
fn sample(half: u64) {
    let seeds = MishapKind::ALL.len() as u64 * by_tier(1, 4);
    for seed in (half..seeds).step_by(2) {
        if let Err(failure) = Plan::draw_advice(seed).run() {
            panic!(
                "strata-dev sim --advice --seeds {seed}..{}: {failure}",
                seed + 1
            );
        }
    }
}

/// Each of these seeds has found a wrong finding or remedy:
///
/// * 20159: an outdated replica behind a cut link made a region seem leaderless.
/// * 21630: a lost store's drain and a full disk were each told to wait for the other.
/// * 21805: a node with a wrong election timeout hid the addresses of the nodes that knew better.
/// * 30362 and 30846: a slow disk in the scheduler's majority kept a join and a drain from finishing.
/// * 31391: a node that was cut off refused a new member, and was itself reported as refused.
/// * 40463: a running node with an empty directory was cut off, and the advice was to start it.
/// * 50913: the scheduler lost a store behind a cut link, and the advice was to add a node.
/// * 51090: a healthy node between a reverted one and a misconfigured one blamed itself.
/// * 70125: the checker gave the nodes no time to notice a rebuild.
/// * 80213 and 80921: the checker missed a region whose elections failed on a slow disk.
/// * 80324: two of three clocks were wrong alike, and the advice only named the third.
/// * 81985 and 91951: the checker missed a region whose entries waited for a slow or hung disk.
#[test]
fn advice_heals_the_seeds_that_have_found_faults() {
    for seed in [
        20159, 21630, 21805, 30362, 30846, 31391, 40463, 50913, 51090, 70125, 80213, 80324, 80921,
        81985, 91951,
    ] {
        if let Err(failure) = Plan::draw_advice(seed).run() {
            panic!("seed {seed}: {failure}");
        }
    }
}

#[test]
fn advice_heals_the_even_seeds() {
    sample(0);
}

#[test]
fn advice_heals_the_odd_seeds() {
    sample(1);
}
