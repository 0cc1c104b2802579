//! Creates clients that run in a [`Simulator`].

use crate::environment::{Environment, Simulator};
use crate::txn::backend::Backend;
use crate::txn::grpc::Grpc;
use crate::{Keyspace, Options, Result, Scheduler};
use std::sync::Arc;

/// Returns a client of a simulated cluster, without calling a node.
///
/// # Errors
/// The list of endpoints is empty or invalid.
pub fn scheduler(
    simulator: Arc<dyn Simulator>,
    endpoints: &[String],
    options: Options,
) -> Result<Scheduler> {
    Scheduler::new_in(Environment::simulated(simulator), endpoints, options, None)
}

/// Returns the clock and executor of a client.
pub fn environment(scheduler: &Scheduler) -> Environment {
    scheduler.environment().clone()
}

/// Returns the production backend of transactions.
pub fn txn_backend(scheduler: Scheduler) -> Box<dyn Backend> {
    Box::new(Grpc::start(scheduler))
}

/// Returns the keyspace with this ID, without looking it up.
pub fn keyspace(id: u32) -> Option<Keyspace> {
    Keyspace::with_id(id)
}
