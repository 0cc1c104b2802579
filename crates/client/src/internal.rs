//! What StrataKV's own crates need from the client, beyond its stable API. Any release may change it.

use crate::Result;
use crate::clerk::Clerk;
use strata_proto::stratapb::SessionAnswer;
use strata_proto::stratapb::data_command::Body;

pub use crate::admin::usage::usage_report;
pub use crate::connection::OwnNode;
pub use crate::environment::{Environment, HTTP_CLIENT};
pub use crate::scheduler::connect::{acting_for, connect_inside};
pub use crate::txn::client::with_backend;
pub use crate::txn::commits::ranges::changed_ranges;
pub use crate::txn::lease::{expired_lock, is_unmarked_lock};
pub use crate::txn::lease_list::{LockList, list_locks};
pub use crate::txn::lease_queue::LockWaiter;
pub use crate::txn::lease_watch::watch_lock;
pub use crate::txn::watch::{WatchLimits, watch_within};

/// The interface through which the simulator runs transactions.
pub mod backend {
    pub use crate::txn::backend::*;
}

/// The change feed, which watches and backups read.
pub mod feed {
    pub use crate::txn::feed::*;
}

/// Converts dates and ages to timestamps.
pub mod moment {
    pub use crate::txn::moment::*;
}

/// Checks that an earlier time is still readable.
pub mod past {
    pub use crate::txn::past::*;
}

/// Reverts one commit, or brings back deleted keys.
pub mod revert {
    pub use crate::txn::commits::revert::*;
}

/// Selects the keys of a history or an undo.
pub mod selection {
    pub use crate::txn::selection::*;
}

/// Runs a client with the simulator's clock, executor and transport.
pub mod simulation {
    pub use crate::environment::{Lost, Reply, Request, Requests, Response, Responses, Simulator};
    pub use crate::simulation::{environment, keyspace, scheduler, txn_backend};
}

/// Executes any operation on a key exactly once, and returns the store's whole answer.
///
/// # Errors
/// Same as [`Clerk::put`].
pub async fn execute(clerk: &mut Clerk, key: &[u8], body: Body) -> Result<SessionAnswer> {
    clerk.execute(key, body).await
}
