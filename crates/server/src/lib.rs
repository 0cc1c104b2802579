//! Services and transport of a StrataKV node: bytes between the network and the stepped core.
//!
//! One port serves gRPC (TiKV's storage service, PD's service, StrataKV's own) and plain
//! HTTP. Every handler is a thin adapter: it turns a message into a request of the store
//! or of the scheduler, waits within the deadline, and turns the result into the answer
//! that published clients expect.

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
mod fuzz_tests;
