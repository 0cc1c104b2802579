//! Runs random raw operations on a live cluster, and records them for
//! [`strata_checker::linearizability`]. `strata check` and the process tests use this workload.
//!
//! Each [`Worker`] is one client, and all workers of a run share a [`Recorder`]. The caller chooses
//! the keys, the [`Mix`] of operations and the pace.
//!
//! This crate is separate from the simulator because it uses real time and sockets.

mod recorder;
mod worker;

pub use recorder::Recorder;
pub use worker::{Mix, Operation, Worker, range_of};
