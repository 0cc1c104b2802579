//! Transactions beside an application that misbehaves, and an administrator who aborts them.

use std::collections::BTreeMap;

use strata_client::txn::Ending;
use strata_mutator::by_tier;
use strata_sim::swarm::Plan;

use crate::common::seeds_or;

/// The transactional commands, and the kinds of stored records.
const NEIGHBOR_COUNTS: usize = 15 + 3;

#[test]
fn application_keeps_its_guarantees_beside_one_that_sends_anything() {
    let mut totals = (0, 0);
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in seeds_or(0..by_tier(6, crate::common::default_seeds::NEIGHBOR)) {
        let mut cluster = Plan::draw_with_neighbor(seed).run_unchecked();
        // Count before the neighbor stops.
        let beside = cluster.txn_counters().unwrap().commits;
        let alone = Plan::draw_txn(seed)
            .run_unchecked()
            .txn_counters()
            .unwrap()
            .commits;
        println!("seed {seed}: {beside} commits beside the neighbor, {alone} alone");
        // The faults strike differently in the two runs, so only the totals are close.
        assert!(beside >= alone / 10, "seed {seed}");
        totals = (totals.0 + beside, totals.1 + alone);
        cluster.finish_clean();
        for (name, count) in cluster.neighbor_counts() {
            *reached.entry(name).or_default() += count;
        }
    }
    println!("{reached:?}");
    assert!(totals.0 * 3 > totals.1 * 2, "{totals:?}");
    assert_eq!(reached.len(), NEIGHBOR_COUNTS, "{reached:?}");
}

#[test]
fn abort_is_atomic_and_reports_the_true_outcome() {
    let [mut released, mut rolled_back, mut committed] = [0; 3];
    for seed in seeds_or(0..by_tier(4, 8)) {
        let mut plan = Plan::draw_txn(seed);
        let txn = plan.txn.as_mut().unwrap();
        // Only aborts end the transactions of stopped clients, and GC deletes no commit record.
        (txn.has_aborts, txn.lock_ttl_ms, txn.life_time_ms) = (true, 10_000, 15_000);
        (
            txn.long_permille,
            txn.has_services,
            txn.tikv.collects_garbage,
        ) = (0, false, false);
        let mut cluster = plan.run_unchecked();
        cluster.finish_clean();
        for outcome in cluster.aborts() {
            match outcome {
                (Ending::Released, _) => released += 1,
                (Ending::RolledBack, None) => rolled_back += 1,
                (Ending::Committed(reported), Some(stored)) if reported == stored => committed += 1,
                _ => panic!("seed {seed}: {outcome:?}"),
            }
        }
    }
    println!("{released} released, {rolled_back} rolled back, {committed} committed");
    assert!(released > 0 && rolled_back > 0 && committed > 0);
}
