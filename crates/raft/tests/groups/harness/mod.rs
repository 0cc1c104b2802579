//! Simulates a Raft group's servers, network, disks and time on one thread, from a seed.
//!
//! [`group::Group`] is the simulation: it steps the replicas, executes their Readys and reports
//! every event to the checkers. [`scenario::Scenario`] wraps it in the test API of MIT 6.824 (start, crash,
//! disconnect, wait for a leader, agree on a command), which the scenarios use.
//!
//! The same seed produces the same run: all randomness comes from one generator, and events are
//! ordered by time and then by sequence number.

pub mod disk;
pub mod faults;
pub mod group;
pub mod lifecycle;
pub mod network;
pub mod options;
pub mod pump;
pub mod scenario;
pub mod server;
pub mod service;
