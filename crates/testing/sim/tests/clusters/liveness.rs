//! Tests that a cluster survives each kind of long-lasting fault, both on the scheduler's leader
//! and on other stores.

use strata_mutator::by_tier;
use strata_sim::LastingKind;
use strata_sim::swarm::Plan;

use crate::common::default_seeds;

fn survives(kind: LastingKind) {
    for seed in default_seeds::liveness(kind) {
        let plan = Plan::draw_liveness(seed);
        // Two opposite combinations cover both sides of each choice.
        let is_sampled = matches!(
            default_seeds::choices(&plan),
            [true, true, true] | [false, false, false]
        );
        if by_tier(is_sampled, true)
            && let Err(failure) = plan.run()
        {
            panic!(
                "strata-dev sim --liveness --seeds {seed}..{}: {failure}",
                seed + 1
            );
        }
    }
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
