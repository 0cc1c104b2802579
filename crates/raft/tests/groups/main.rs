//! Tests of Raft groups in simulated time. There are three kinds of tests. Scenarios are ported
//! from MIT 6.824 labs 2A to 2D. Random schedules check the safety properties of the Raft paper.
//! Planted faults show that the checkers can detect a bug.
//!
//! * `harness`: virtual time, network, disks and servers, with the test API of 6.824.
//! * `rules`, `checkers`: invariants that are checked at every step.
//! * `final_checks`: invariants that are checked at the end of a run.
//! * `elections`, `agreement`, `persistence`, `churn`, `snapshots`: the scenarios.
//! * `schedule`, `random_schedule`, `safety_properties`: thousands of seeded schedules.
//! * `planted_faults`: tests that a broken server, disk, network or service is detected.
//!
//! To reproduce a run: `RAFT_GROUP_SEED=n cargo test -p strata-raft --test groups NAME`.

mod agreement;
mod checkers;
mod churn;
mod elections;
mod final_checks;
mod harness;
mod persistence;
mod planted_faults;
mod random_schedule;
mod rules;
mod safety_properties;
mod schedule;
mod snapshots;
