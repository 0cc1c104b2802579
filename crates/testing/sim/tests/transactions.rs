//! Runs the transaction simulation with a fixed set of seeds. `strata-dev sim --txn` runs more seeds.

#[path = "common/default_seeds.rs"]
mod default_seeds;

// The C library's allocator would take a seventh of a simulation's time.
use strata_allocator as _;

use strata_mutator::by_tier;
use strata_sim::swarm::{Plan, trace_file};
use strata_sim::{Counters, RunReport, TikvBehaviors, TxnCounters, TxnWorkload};

/// Number of fixed seeds.
const SEEDS: u64 = default_seeds::TXN;
const SEEDS_WITH_HIDDEN_LOCKS: u64 = 32;
/// The minimum number of times that each rare situation in `TxnCounters` must occur, summed over
/// all fixed seeds.
const REACHED_MIN: u64 = 5;

fn run(plan: &Plan) -> (RunReport, TxnCounters) {
    let seed = plan.seed;
    let report = plan.run().unwrap_or_else(|failure| {
        panic!(
            "seed {seed}: {failure}\nreproduce with `strata-dev sim --plan FILE` and this plan:\n{}",
            plan.to_json()
        )
    });
    (report, report.txn_counters.expect("a transactional plan"))
}

#[test]
fn transaction_simulation_covers_rare_situations_and_finds_no_violations() {
    let (mut cluster, mut transactions) = (Counters::default(), TxnCounters::default());
    for seed in 0..by_tier(default_seeds::SAMPLE, SEEDS) {
        let (report, counters) = run(&Plan::draw_txn(seed));
        cluster.add(&report.counters);
        transactions.add(&counters);
    }
    let mut rows = transactions.rows();
    rows.extend([
        ("splits", cluster.splits),
        ("merges", cluster.merges),
        ("peers fallen asleep", cluster.sleeps),
        ("replica operators", cluster.operators),
        ("leader changes", cluster.leader_changes),
        ("snapshots installed", cluster.snapshots_installed),
        ("crashes with kv behind", cluster.crashes_with_lagging_data),
    ]);
    println!("{rows:?}");
    rows.retain(|(_, times)| *times < by_tier(1, REACHED_MIN));
    assert!(rows.is_empty(), "reached too rarely: {rows:?}");
}

#[test]
fn transactions_stay_correct_when_stores_resolve_locks_on_behalf_of_clients() {
    let mut counters = TxnCounters::default();
    for seed in 0..SEEDS_WITH_HIDDEN_LOCKS {
        if by_tier(seed >= 8 && counters.commit_ts_expired > 0, false) {
            break;
        }
        let mut plan = Plan::draw_txn(seed);
        plan.txn.as_mut().expect("a transactional plan").hides_locks = true;
        counters.add(&run(&plan).1);
    }
    // `pushed` counts how often a client advanced a lock's `min_commit_ts`. In this test the stores
    // advance it on behalf of readers, so the count must be zero. A nonzero `commit_ts_expired`
    // proves that the stores advanced it.
    assert_eq!(counters.pushed, 0);
    assert!(counters.commit_ts_expired > 0, "{counters:?}");
}

#[test]
fn transaction_simulation_gives_the_same_trace_for_the_same_plan() {
    for seed in 0..3 {
        let plan = Plan::draw_txn(seed);
        let [first, second] = [(); 2].map(|()| {
            let (run, trace) = plan.run_traced();
            (run.expect("a clean seed"), trace_file::write(&plan, &trace))
        });
        assert_eq!(first.0, second.0, "seed {seed}");
        assert!(first.1 == second.1, "seed {seed}: the traces differ");
    }
}

/// Runs one client without faults. Each of its transactions runs for longer than both the GC life
/// time and the lock TTL.
fn long_transactions(pessimistic_percent: u32) -> TxnCounters {
    let mut plan = Plan::draw_txn(0);
    plan.strikes.clear();
    (plan.clients.plain, plan.clients.short_deadlines_percent) = (1, 0);
    (plan.length_ms, plan.settings.slow_readers) = (30_000, false);
    let txn = plan.txn.as_mut().expect("a transactional plan");
    (txn.v1, txn.v2) = (None, Some(TxnWorkload::Bank));
    (txn.life_time_ms, txn.lock_ttl_ms) = (2_000, 600);
    (txn.pessimistic_percent, txn.long_permille) = (pessimistic_percent, 1000);
    (txn.stopped_percent, txn.duplicated_permille) = (0, 0);
    (txn.slow_syncs, txn.has_services) = (false, false);
    txn.tikv = TikvBehaviors::default();
    (
        txn.lost_permille,
        txn.stragglers_permille,
        txn.stalled_permille,
    ) = (0, 0, 0);
    run(&plan).1
}

#[test]
fn only_transactions_with_heartbeats_hold_back_the_safe_point() {
    let with_heartbeats = long_transactions(100);
    assert!(with_heartbeats.long_commits >= 6, "{with_heartbeats:?}");
    // Check only `too_old` and `expired_locks`. Other counters may be nonzero, because GC may
    // resolve the secondary locks of a transaction that has just committed.
    assert_eq!(
        (with_heartbeats.too_old, with_heartbeats.expired_locks),
        (0, 0)
    );
    // An optimistic transaction sends no heartbeats before its commit.
    let without = long_transactions(0);
    assert_eq!(without.long_commits, 0, "{without:?}");
    assert!(without.too_old >= 6, "{without:?}");
}
