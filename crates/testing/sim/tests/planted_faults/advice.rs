//! Scenarios in which the checker of `strata why` must catch a wrong finding or remedy.
//!
//! `tests/clusters/advice.rs` shows that such mishaps pass without a fault.

use strata_planted_faults::{Fault, plant};
use strata_sim::swarm::Plan;
use strata_sim::{Mishap, MishapKind};

/// Returns what the checker reports if a cluster of three nodes has these mishaps.
fn violation(fault: Fault, kinds: &[MishapKind]) -> String {
    let mishap = |(salt, kind): (u64, &MishapKind)| Mishap { kind: *kind, salt };
    let plan = Plan {
        stores: 3,
        replicas: 3,
        mishaps: (0..).zip(kinds).map(mishap).collect(),
        ..Plan::draw_advice(0)
    };
    let _planting = plant(Some(fault));
    plan.repair().expect_err("the fault is not detected")[0].to_string()
}

/// Declares one test per line, with a fault, its mishaps, and the parts of the checker's report.
macro_rules! detected {
    ($($test:ident: $fault:ident, $($kind:ident)+ => $($words:literal)+;)+) => {
        $(
            #[test]
            fn $test() {
                let report = violation(Fault::$fault, &[$(MishapKind::$kind),+]);
                let verdict = report.lines().next().unwrap();
                assert!([$($words),+].iter().all(|words| verdict.contains(words)), "{report}");
            }
        )+

        /// The fault of each test.
        pub const FAULTS: &[Fault] = &[$(Fault::$fault),+];
    };
}

detected! {
    planted_fault_naming_a_good_link_as_cut_is_detected: AnotherStoreBlamed, CutLink => "link-cut (" "is not true";
    planted_fault_blaming_a_good_disk_is_detected: AnotherStoreBlamed, SlowSyncs => "disk-slow (" "is not true";
    planted_fault_advising_a_needless_salvage_is_detected: SalvageAdvisedFirst, Stopped Stopped => "but no majority is lost";
    planted_fault_hiding_full_disks_is_detected: FullDiskUnreported, AllDisksFull => "no problem is reported, but";
    planted_fault_advising_to_start_a_running_node_is_detected: ForeignNodeStarted, LostDiskAndToken => "starting a node that runs";
}
