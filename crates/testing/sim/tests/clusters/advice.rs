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

/// Declares scenarios that have each found a wrong finding or remedy, or a gap in the checker. They run
/// with all final checks. A mishap's salt selects its store, and the seed the settings and the timing.
macro_rules! scenarios {
    ($($test:ident: $stores:literal stores, $replicas:literal replicas,
        $($kind:ident($salt:literal))+, seed $seed:literal;)+) => {$(
        #[test]
        fn $test() {
            let plan = Plan {
                stores: $stores,
                replicas: $replicas,
                mishaps: vec![$(Mishap { kind: MishapKind::$kind, salt: $salt }),+],
                ..Plan::draw_advice($seed)
            };
            if let Err(failure) = plan.run() {
                panic!("{failure}");
            }
        }
    )+};
}

scenarios! {
    outdated_replica_behind_a_cut_link_makes_no_region_seem_leaderless:
        5 stores, 5 replicas, Isolated(16852613368042306785) Isolated(13397795437753685339), seed 20159;
    drain_of_a_lost_store_and_a_full_disk_do_not_wait_for_each_other:
        5 stores, 3 replicas, ReplacedElsewhere(10538738296112988033) FullSmallDisk(9570581866285223965), seed 21630;
    node_with_a_wrong_timeout_leads_to_the_nodes_that_know_better:
        3 stores, 3 replicas, WrongTimeout(6075903601167014113) Isolated(14505248123359507171), seed 21805;
    join_finishes_with_a_slow_disk_in_the_majority_of_the_scheduler:
        3 stores, 3 replicas, LostDiskAndToken(328120126480665353) SlowSyncs(10825490049895435753), seed 30362;
    drain_finishes_with_a_slow_disk_in_the_majority_of_the_scheduler:
        4 stores, 3 replicas, LostMachine(16318813367850248231) SlowSyncs(644590176720495783), seed 30846;
    isolated_node_that_refuses_a_new_member_is_not_reported_as_refused:
        4 stores, 3 replicas, Isolated(8746259305920213796) Unmounted(10638845512477024525), seed 31391;
    isolated_node_that_runs_on_an_empty_directory_is_not_to_be_started:
        5 stores, 5 replicas, Isolated(5936110729276664309) Unmounted(12315307446500639470), seed 40463;
    store_that_is_lost_behind_a_cut_link_needs_no_new_node:
        3 stores, 3 replicas, CutLink(8783570049013310465) SlowReads(1088656405790231377), seed 50913;
    healthy_node_between_a_reverted_and_a_misconfigured_one_does_not_blame_itself:
        3 stores, 3 replicas, Reverted(11834924036657855529) WrongTimeout(7647954720314488763), seed 51090;
    checker_gives_the_nodes_time_to_notice_a_rebuild:
        3 stores, 3 replicas, Reverted(2521670911332858101) AllDisksFull(17761452327862911112), seed 70125;
    checker_sees_elections_fail_on_a_slow_and_a_hung_disk:
        5 stores, 3 replicas, SlowSyncs(2941715692643964395) HungDisk(4954004723251009876), seed 80213;
    checker_sees_elections_fail_on_a_slow_disk_after_a_replacement:
        3 stores, 3 replicas, ReplacedInPlace(9379079154384811238) SlowSyncs(5710285861083414120), seed 80921;
    two_clocks_that_are_wrong_alike_are_set:
        3 stores, 3 replicas, WrongClock(4241533715958029846) WrongClock(12669324339367501053), seed 80324;
    checker_sees_entries_wait_for_a_slow_disk:
        5 stores, 3 replicas, LostDisk(11148070343569961238) SlowSyncs(15474048283323575983), seed 81985;
    checker_sees_entries_wait_for_a_hung_disk:
        5 stores, 3 replicas, WrongTimeout(17362062262820098215) HungDisk(3641119387198242776), seed 91951;
}

#[test]
fn advice_heals_the_even_seeds() {
    sample(0);
}

#[test]
fn advice_heals_the_odd_seeds() {
    sample(1);
}
