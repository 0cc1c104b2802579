//! Creates clients that run in a [`Simulator`].

use crate::environment::{Environment, Simulator};
use crate::txn::backend::Backend;
use crate::txn::grpc::Grpc;
use crate::{Keyspace, Options, RawClient, Result, Scheduler};
use std::sync::Arc;

/// Connects to a simulated cluster.
///
/// # Errors
/// Same as [`RawClient::connect`].
pub async fn connect(
    simulator: Arc<dyn Simulator>,
    endpoints: &[String],
    options: Options,
) -> Result<RawClient> {
    let scheduler = Scheduler::new_in(Environment::simulated(simulator), endpoints, options, None)?;
    scheduler.members().await?;
    Ok(RawClient::new(scheduler))
}

/// Returns the production backend of transactions for a simulated cluster, without calling a node.
///
/// # Errors
/// The list of endpoints is empty or invalid.
pub fn txn_backend(
    simulator: Arc<dyn Simulator>,
    endpoints: &[String],
    options: Options,
) -> Result<Box<dyn Backend>> {
    let scheduler = Scheduler::new_in(Environment::simulated(simulator), endpoints, options, None)?;
    Ok(Box::new(Grpc::start(scheduler)))
}

/// Returns the keyspace with this ID, without looking it up.
pub fn keyspace(id: u32) -> Option<Keyspace> {
    Keyspace::with_id(id)
}
