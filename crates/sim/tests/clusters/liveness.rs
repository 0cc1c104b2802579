//! Tests that a cluster survives each kind of long-lasting fault, both on the scheduler's leader
//! and on other stores.

use std::collections::BTreeSet;

use strata_sim::LastingKind;
use strata_sim::swarm::Plan;

/// Runs one seed for each combination of three choices: whether the fault hits the scheduler's
/// leader, whether the clients run transactions, and whether there is a spare store.
fn survives(kind: LastingKind) {
    let mut covered = BTreeSet::new();
    for seed in 0..2_000 {
        let plan = Plan::draw_liveness(seed);
        let fault = plan.lasting.expect("a lasting fault");
        let has_spare = plan.stores > u64::from(plan.replicas);
        if fault.kind == kind
            && covered.insert((fault.hits_scheduler, plan.txn.is_some(), has_spare))
            && let Err(failure) = plan.run()
        {
            panic!(
                "strata sim --liveness --seeds {seed}..{}: {failure}",
                seed + 1
            );
        }
    }
    assert_eq!(covered.len(), 8, "{covered:?}");
}

macro_rules! lasting_faults {
    ($($test:ident $kind:ident,)+) => {
        $(
            #[test]
            fn $test() {
                survives(LastingKind::$kind);
            }
        )+

        #[test]
        fn every_kind_of_lasting_fault_has_a_test() {
            assert_eq!([$(LastingKind::$kind),+], LastingKind::ALL);
        }
    };
}

lasting_faults! {
    crash_is_survived Crash,
    freeze_is_survived Freeze,
    isolation_is_survived Isolation,
    cut_link_is_survived CutLink,
    link_cut_in_one_direction_is_survived OneWay,
    hung_disk_is_survived HungDisk,
    slow_disk_is_survived SlowDisk,
    full_disk_is_survived FullDisk,
    wrong_clock_is_survived WrongClock,
    corruption_is_survived Corruption,
    stuck_apply_thread_is_survived StuckApply,
    stuck_shard_is_survived StuckShard,
    store_that_accepts_no_connection_is_survived Unreachable,
}
