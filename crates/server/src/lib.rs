//! A StrataKV node: the services, transport and background tasks around the Raft store.
//!
//! One port serves gRPC (TiKV's storage service, PD's service and StrataKV's own) and plain HTTP.
//! Most data handlers convert a message into a request to the store or the transaction layer, wait
//! until the deadline, and convert the result into the response that published clients expect.
//!
//! The server makes no decisions about the cluster. Those belong to `strata_control`, which `host`
//! connects to this node's store, disk and connections.
//!
//! Each module depends only on those in the rows below it.
//!
//! | modules | responsibility |
//! |---|---|
//! | `node` | starting and stopping the components |
//! | `http` | probes, metrics and pages |
//! | `pages` | the types of the JSON pages that the command line reads |
//! | `services`, `tikv`, `pd` | StrataKV's own services, TiKV's and PD's |
//! | `overview`, `host` | the threads that drive `strata_diagnosis`, and the figures of the cluster page; the control plane's host |
//! | `rpc` | the port, deadlines, forwarding and memory budgets |
//! | `transport`, `load`, `trace` | streams between stores; the key heat map; slow calls |
//! | `connections`, `security`, `disk`, `scrub`, `file_watch`, `metrics` | channels to other nodes, TLS and roles, measurements |
//! | `config`, `protocol`, `wall_clock`, `warning_limit` | settings, gRPC's framing rules, the time of day, the rate of warnings |

pub mod config;
mod connections;
mod disk;
mod file_watch;
mod host;
mod http;
mod load;
mod metrics;
mod overview;
pub mod pages;
mod pd;
mod protocol;
mod rpc;
mod scrub;
mod security;
mod services;
mod tikv;
mod trace;
mod transport;
mod wall_clock;
mod warning_limit;

pub mod node;

pub use config::file_limit::raise as raise_file_limit;
pub use config::machine::memory_limit;
pub use config::options::{
    DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions, REGIONS_MAX, REGIONS_MIN,
};
pub use config::settings::network_threads;
pub use config::sizing::MEMORY_MIN;
pub use rpc::handlers::Handlers;
pub use rpc::listener::serve_port;

#[cfg(test)]
mod tests;
