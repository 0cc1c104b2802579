//! Clock jumps and clock drift.

use rand::RngExt;
use std::time::Duration;
use strata_tests::nemesis::{ClientsOptions, NemesisOptions, run_nemesis};

const HOUR: i64 = 3600;
/// The drift of each clock, in parts per million. Two clocks that drift this much in opposite
/// directions still differ by less than the 10 % that `raft.max-clock-drift` allows.
const DRIFT_PPM: i64 = 45_000;

fn timed() -> NemesisOptions {
    NemesisOptions {
        clients: ClientsOptions {
            expiring: true,
            timestamps: true,
            ..ClientsOptions::default()
        },
        ..NemesisOptions::default()
    }
}

/// Wall clocks jump by hours in both directions while values expire, sessions are in use and
/// timestamps are taken. No expired value may reappear, no write may run twice, and no timestamp
/// may go backwards.
#[test]
fn nemesis_wall_clock_jumps_cause_no_violation() {
    run_nemesis(timed(), async |nemesis| {
        for round in 0..8 {
            let id = match round % 2 {
                0 => nemesis.leader().await,
                _ => nemesis.shuffled()[0],
            };
            let hours = nemesis.random.random_range(-12..=12);
            nemesis.set_wall(id, hours * HOUR);
            nemesis.last(Duration::from_millis(700)).await;
            if round % 3 == 2 {
                // Force a failover to a leader with a different clock.
                let leader = nemesis.leader().await;
                nemesis.kill(leader);
                nemesis.progress(100).await;
                nemesis.start_all();
            }
            nemesis.progress(100).await;
        }
        nemesis.finish().await;
    });
}

/// The lease clock runs fast on some nodes and slow on others, within the allowed drift, while
/// leaders are isolated.
#[test]
fn nemesis_clock_drift_within_the_limit_causes_no_violation() {
    let options = NemesisOptions {
        environment: vec![("STRATA_RAFT_READ_MODE".into(), "lease".into())],
        ..timed()
    };
    run_nemesis(options, async |nemesis| {
        for _ in 0..4 {
            for id in nemesis.ids() {
                let rate = nemesis.random.random_range(-DRIFT_PPM..=DRIFT_PPM);
                nemesis.set_rate(id, rate);
            }
            let leader = nemesis.leader().await;
            // The worst case for a lease: the leader's clock is slow and the other clocks are fast.
            nemesis.set_rate(leader, -DRIFT_PPM);
            for other in nemesis.others(&[leader]) {
                nemesis.set_rate(other, DRIFT_PPM);
            }
            nemesis.last(Duration::from_millis(500)).await;
            let others = nemesis.others(&[leader]);
            let cuts = strata_tests::network::between(&[leader], &others);
            nemesis.cut("the slow leader off", &cuts);
            nemesis.wait_for_new_leader(leader).await;
            nemesis.progress(100).await;
            nemesis.last(Duration::from_millis(800)).await;
            nemesis.heal_network();
            nemesis.progress(100).await;
        }
        nemesis.finish().await;
    });
}
