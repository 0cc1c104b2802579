//! A StrataKV node: the services, transport and background tasks around the Raft store.
//!
//! One port serves gRPC (TiKV's storage service, PD's service and StrataKV's own) and plain HTTP.
//! Most data handlers convert a message into a request to the store or the transaction layer, wait
//! until the deadline, and convert the result into the response that published clients expect.
//!
//! Other parts have their own logic and state: `pd` forwards calls to the scheduler's leader and
//! coordinates splits, `rpc` and the batch stream enforce memory budgets, `transport` and
//! `membership` decide which stores may connect, and `overview` and `findings` diagnose the
//! cluster.

mod cluster;
pub mod config;
mod disk;
pub mod findings;
mod http;
mod load;
mod membership;
mod metrics;
mod overview;
mod pd;
mod rpc;
mod security;
mod services;
mod tikv;
mod transport;

pub mod node;

pub use config::file_limit::raise as raise_file_limit;
pub use config::machine::memory_limit;
pub use config::options::{
    DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions, REGIONS_MAX, REGIONS_MIN,
};
pub use config::settings::network_threads;
pub use config::sizing::MEMORY_MIN;
pub use rpc::listener::serve_port;

#[cfg(test)]
mod tests;
