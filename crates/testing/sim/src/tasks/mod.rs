//! Runs async production code in the simulation: the control plane, the transaction service and the
//! clients.

mod executor;
pub(crate) mod rpc;

pub(crate) use executor::{Executor, Job, Port, Process};
