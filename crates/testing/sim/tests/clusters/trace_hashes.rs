//! A plan gives the same run, event by event, on every machine.
//!
//! The hashes cover all events of a run, and must not differ between machines, builds or runs. They
//! change when the behaviour of a store, a client or the simulator changes. In that case, replace
//! them with the hashes that the test prints.

use std::time::Duration;

use strata_sim::swarm::{Plan, trace_file};
use strata_sim::{FaultKind, Mix, Scenario};

/// Seeds of the default swarm with the hashes of their traces.
const HASHES: [(u64, u64); 5] = [
    (1, 0xeb0abaeba9f4fc7a),
    (2, 0x85afe8bbf75a440d),
    (3, 0x7c982c8eff3a8192),
    (5, 0x0e7713d8b5589e27),
    (8, 0xd42321291668b928),
];

fn hash(seed: u64) -> u64 {
    match Plan::draw(seed).run() {
        Ok(report) => report.hash,
        Err(failure) => panic!("seed {seed}: {failure}"),
    }
}

#[test]
fn trace_hashes_are_the_same_on_every_machine() {
    let found = HASHES.map(|(seed, _)| (seed, hash(seed)));
    for (seed, hash) in found {
        println!("    ({seed}, 0x{hash:016x}),");
    }
    assert_eq!(found, HASHES, "actual hashes, and the hashes in this test");
}

#[test]
fn equal_plans_give_equal_traces_byte_for_byte() {
    let plan = Plan::draw(4);
    let texts = [(); 2].map(|()| {
        let (run, trace) = plan.run_traced();
        assert!(run.is_ok(), "{}", run.unwrap_err());
        trace_file::write(&plan, &trace)
    });
    assert!(texts[0] == texts[1], "the texts of two runs differ");
    assert!(texts[0].lines().count() > 10_000, "the trace is too short");
    let (_, events) = trace_file::read(&texts[0]).expect("a trace as it was written");
    let (_, trace) = plan.run_traced();
    assert_eq!(trace_file::compare(&events, &trace), Ok(()));
}

#[test]
fn scenarios_with_equal_seeds_give_equal_traces() {
    let hash = |seed| {
        let scenario = Scenario {
            mix: Mix::all(),
            unreliable: true,
            crashes: true,
            faults: FaultKind::ALL.to_vec(),
            replica_reads: 0.3,
            cancelled: 0.1,
            round: Duration::from_secs(1),
            ..Scenario::new(seed)
        };
        scenario.run_clean().hash
    };
    assert_eq!(hash(21), hash(21));
    assert_ne!(hash(21), hash(22));
}
