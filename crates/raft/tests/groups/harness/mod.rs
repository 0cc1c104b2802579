//! Simulates a Raft group's servers, network, disks and time on one thread, from a seed.
//!
//! [`group::Group`] is the simulation: it steps the replicas, executes their Readys and reports
//! every event to the checkers. [`scenario::Scenario`] wraps the group in the test API of MIT
//! 6.824, which the scenarios use. That API can start, crash and disconnect servers, wait for a
//! leader, and wait for agreement on a command.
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
