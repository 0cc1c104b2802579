//! Services and transport of a StrataKV node: bytes between the network and the stepped core.
//!
//! One port serves gRPC (TiKV's storage service, PD's service, StrataKV's own) and plain
//! HTTP. Every handler is a thin adapter: it turns a message into a request of the store
//! or of the scheduler, waits within the deadline, and turns the result into the answer
//! that published clients expect.

mod answer_room;
mod clerk_service;
mod cluster;
pub mod config;
mod deadline;
mod decisions;
mod disk;
mod file_limit;
pub mod findings;
mod forwarded_host;
mod health;
mod http;
mod key_text;
mod listener;
mod load;
mod log_disk;
mod logging;
mod membership;
mod metrics;
mod open;
mod options;
mod overview;
mod pd;
mod raw;
mod security;
mod settings;
mod split;
mod store_call;
mod strata_service;
mod transfer_leaders;
mod transport;
mod volume;
mod wall_clocks;

pub mod node;

pub use file_limit::raise as raise_file_limit;
pub use listener::serve_port;
pub use options::{DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions, REGIONS_MAX, REGIONS_MIN};
pub use settings::network_threads;

#[cfg(test)]
mod fuzz_tests;
