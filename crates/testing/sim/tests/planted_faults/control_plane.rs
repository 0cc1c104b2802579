//! Scenarios for the faults of the control plane that few seeds detect.

use std::time::Duration;

use strata_planted_faults::{Fault, assert_tests_detect};
use strata_sim::NEWEST_LEVEL;
use strata_sim::{Cluster, ClusterOptions, Crash, FilterAction};

pub const FAULTS: &[Fault] = &[
    Fault::LevelIgnoresSilentStores,
    Fault::EvacuatedToStoppingStore,
];
const STEP_TIME: Duration = Duration::from_secs(10);

fn start(initial_level: u64) -> Cluster {
    Cluster::new(ClusterOptions {
        scheduler: true,
        initial_level,
        ..ClusterOptions::new(3, 0)
    })
}

fn assert_no_violation(cluster: &Cluster) {
    let violations = cluster.checker.violations();
    assert!(violations.is_empty(), "{violations:?}");
}

/// Store 1 runs an old release, and stops before there is a scheduler to report to.
fn others_upgrade_before_the_first_report() {
    let mut cluster = start(strata_raftstore::FLOOR_LEVEL);
    let filter = cluster.network.add_filter(|_| FilterAction::Drop);
    cluster.run_for(STEP_TIME);
    cluster.crash_store(1, Crash::Kill);
    for id in [2, 3] {
        cluster.restart_gracefully(id, STEP_TIME / 10, NEWEST_LEVEL);
    }
    cluster.run_for(STEP_TIME);
    assert_eq!(cluster.leader_of(1), None);
    cluster.network.remove_filter(filter);
    assert!(cluster.run_until(STEP_TIME, |cluster| cluster.leader_of(1).is_some()));
    cluster.run_for(2 * STEP_TIME);
    assert_no_violation(&cluster);
}

fn whole_cluster_stops() {
    let mut cluster = start(NEWEST_LEVEL);
    cluster.run_for(STEP_TIME);
    assert_eq!(cluster.why_not_upgraded(), None);
    for id in 1..=3 {
        cluster.restart_gracefully(id, STEP_TIME, NEWEST_LEVEL);
    }
    let is_down = |cluster: &Cluster| (1..=3).all(|id| !cluster.store(id).is_up());
    assert!(cluster.run_until(STEP_TIME, is_down));
    assert_no_violation(&cluster);
}

#[test]
fn planted_fault_in_an_upgrade_or_a_shutdown_is_detected() {
    let tests: [(Fault, fn()); 2] = [
        (
            Fault::LevelIgnoresSilentStores,
            others_upgrade_before_the_first_report,
        ),
        (Fault::EvacuatedToStoppingStore, whole_cluster_stops),
    ];
    assert_tests_detect(FAULTS, &tests);
}
