//! Raft tests ported from TinyKV's projects 2A to 2C and 3A, tests for section 5 of the Raft paper,
//! and regression tests for bugs reported in other implementations.
//!
//! * `network`: a test network that delivers messages immediately.
//! * `election`, `votes`, `replication`, `snapshot`, `membership`, `transfer`, `raw_node`: TinyKV's
//!   tests, by subject.
//! * `paper`: one test for each rule in section 5 of the Raft paper.
//! * `regressions`: bugs that other implementations had.
//! * `lazy_commit`: commit indexes that are piggybacked on the next append or heartbeat.
//! * `hostile`: malformed messages never cause a panic.

#[path = "../support/mod.rs"]
mod support;

mod election;
mod hostile;
mod lazy_commit;
mod leases;
mod membership;
mod network;
mod paper;
mod planted;
mod raw_node;
mod regressions;
mod replication;
mod snapshot;
mod transfer;
mod votes;
