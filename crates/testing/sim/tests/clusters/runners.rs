//! Runs the generic scenarios that several test modules share.
//!
//! They follow the generic tests of TinyKV (projects 2B, 2C and 3B), which use plain clients, and
//! of MIT 6.824 (labs 3A and 3B), which use clerks. All attempts of a clerk's write form one
//! operation in the history, so a write that is executed twice violates linearizability. The clerk
//! scenarios also check directly that each append appears once, and in order.

use crate::common::{SECOND, appends, check_appends, ms, short_logs};
use strata_mutator::by_tier;
use strata_raftstore::StoreOptions;
use strata_sim::{FaultKind, RunReport, Scenario};

/// Shortens the rounds in `make test` if the network is good. Clients then complete thousands of
/// operations, whereas on a bad network, they need whole rounds to complete a few.
fn fit_to_tier(scenario: &mut Scenario) {
    if !scenario.unreliable && !scenario.partitions {
        scenario.round = by_tier(scenario.round * 2 / 5, scenario.round);
    }
}

/// Runs three rounds of five seconds on five stores, with clients that append to and scan private
/// and shared keys.
pub fn run_clients(seed: u64, change: impl FnOnce(&mut Scenario)) {
    let mut scenario = Scenario {
        round: 5 * SECOND,
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    fit_to_tier(&mut scenario);
    let report = scenario.run_clean();
    println!("{report:?}");
}

/// Like [`run_clients`], but logs are compacted at ten entries, so that stores may need snapshots
/// after a crash.
pub fn run_clients_with_short_logs(seed: u64, change: impl FnOnce(&mut Scenario)) -> RunReport {
    let mut scenario = Scenario {
        round: 5 * SECOND,
        store: short_logs(10),
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    fit_to_tier(&mut scenario);
    let report = scenario.run_clean();
    println!("{report:?}");
    assert!(report.compactions > 0, "nothing was compacted");
    report
}

/// Number of consecutive seeds to try. At least one run must acknowledge enough operations. Some
/// runs acknowledge too few, because their regions are without a leader for too long.
const PROGRESS_RUNS: u64 = 10;

/// Runs a scenario with clerks on consecutive seeds, until one run makes enough progress. Every run
/// is checked for violations.
pub fn run_clerks(seed: u64, change: impl Fn(&mut Scenario)) {
    let made_progress = (seed..seed + PROGRESS_RUNS).any(|seed| run_clerks_once(seed, &change));
    assert!(
        made_progress,
        "seeds {seed} to {}: too few operations were acknowledged",
        seed + PROGRESS_RUNS - 1
    );
}

/// Runs one seed, and returns whether enough operations were acknowledged.
fn run_clerks_once(seed: u64, change: impl Fn(&mut Scenario)) -> bool {
    let mut scenario = Scenario {
        mix: appends(),
        clerks: true,
        round: 5 * SECOND,
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    fit_to_tier(&mut scenario);
    let mut cluster = scenario.run_rounds();
    let report = cluster.finish_clean();
    if scenario.mix == appends() {
        let pieces = check_appends(&mut cluster);
        assert!(pieces > 0, "seed {seed}: nothing was appended");
    }
    println!("{report:?}");
    report.acknowledged >= scenario.clients * u64::from(scenario.rounds) * 5
}

/// Number of consecutive seeds to try. At least one run must install a snapshot and acknowledge
/// enough operations. Not every run does, because the seed decides which stores are down, and when.
const SNAPSHOT_RUNS: u64 = 10;

/// Runs a scenario with clerks and short logs on consecutive seeds, until one run needs a snapshot.
/// Every run is checked for violations.
pub fn run_clerks_with_short_logs(seed: u64, change: impl Fn(&mut Scenario)) {
    let needs_snapshot =
        (seed..seed + SNAPSHOT_RUNS).any(|seed| run_clerks_with_short_logs_once(seed, &change));
    assert!(
        needs_snapshot,
        "seeds {seed} to {}: no store needed a snapshot, or too few operations were acknowledged",
        seed + SNAPSHOT_RUNS - 1
    );
}

/// Runs one seed, and returns whether a snapshot was installed and enough operations were
/// acknowledged.
fn run_clerks_with_short_logs_once(seed: u64, change: impl Fn(&mut Scenario)) -> bool {
    let mut scenario = Scenario {
        mix: appends(),
        clerks: true,
        crashes: true,
        // A store that was down while the others continued needs a snapshot.
        faults: vec![FaultKind::PowerCut, FaultKind::Kill],
        store: short_logs(10),
        round: 5 * SECOND,
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    fit_to_tier(&mut scenario);
    let mut cluster = scenario.run_rounds();
    let report = cluster.finish_clean();
    println!("{report:?}");
    assert!(report.compactions > 0, "seed {seed}: nothing was compacted");
    if scenario.mix == appends() {
        assert!(check_appends(&mut cluster) > 0, "nothing was appended");
    }
    // Require only two operations from each clerk in each round, because a region may be without a
    // leader for most of a round.
    let least = scenario.clients * u64::from(scenario.rounds) * 2;
    report.snapshots > 0 && report.acknowledged >= least
}

/// Runs a scenario in which regions repeatedly split or change their members. Returns the number of
/// splits.
pub fn run_region_changes(
    seed: u64,
    kinds: &[FaultKind],
    change: impl FnOnce(&mut Scenario),
) -> u64 {
    let mut scenario = Scenario {
        faults: kinds.to_vec(),
        round: 5 * SECOND,
        store: StoreOptions {
            // A peer may have been removed while its store was down. After `peer_stale_time`, such
            // a peer asks whether it still belongs to the region.
            peer_stale_time: SECOND,
            ..StoreOptions::default()
        },
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    fit_to_tier(&mut scenario);
    let report = scenario.run_clean();
    println!("{report:?}");
    let splits = report.counters.splits;
    assert!(
        splits > 0
            || !(kinds.contains(&FaultKind::Split) || scenario.store.region_split_bytes == 1_000),
        "seed {seed}: nothing was split"
    );
    splits
}

/// Limits logs to a hundred entries, so that new members and restarted stores need snapshots.
pub fn use_short_logs(scenario: &mut Scenario) {
    scenario.store.log_gc_count_limit = 100;
    scenario.store.log_gc_threshold = 20;
    scenario.store.log_gc_tick_interval = ms(50);
}
