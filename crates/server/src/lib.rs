//! The protocols of a node: its services, and its transport to other stores. `strata-node` assembles them.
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
//! | `port`, `network` | the constructors of what a node serves, and of its connections to other nodes |
//! | `services`, `tikv`, `pd` | StrataKV's own services, TiKV's and PD's |
//! | `host` | the control plane's host |
//! | `rpc` | the port, deadlines, forwarding and memory budgets |
//! | `transport`, `load`, `trace` | streams between stores; the key heat map; slow calls |
//! | `connections`, `security`, `disk`, `scrub`, `file_watch`, `metrics` | channels to other nodes, TLS and roles, measurements |
//! | `config`, `protocol`, `wall_clock`, `warning_limit` | settings, gRPC's framing rules, the time of day, the rate of warnings |

pub mod config;
mod connections;
mod disk;
mod file_watch;
mod host;
pub mod load;
mod metrics;
mod network;
mod pd;
mod port;
pub mod protocol;
mod rpc;
mod scrub;
mod security;
mod services;
mod tikv;
mod trace;
mod transport;
mod wall_clock;
mod warning_limit;

pub use config::file_limit::raise as raise_file_limit;
pub use config::machine::memory_limit;
pub use config::options::{
    DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions, REGIONS_MAX, REGIONS_MIN,
};
pub use config::settings::network_threads;
pub use config::sizing::MEMORY_MIN;
pub use connections::{Connections, Connector, root_cause};
pub use disk::DiskSpace;
pub use file_watch::FileWatch;
pub use host::NodeHost;
pub use metrics::{CallTotals, ServerMetrics, latency_ms, render_txn, render_usage};
pub use network::Network;
pub use pd::{PdService, TIKV_VERSION};
pub use port::{Backend, Port};
pub use rpc::api_hook::{ApiHook, ApiRefusal};
pub use rpc::handlers::Handlers;
pub use rpc::listener::{bind, serve_port};
pub use rpc::slots::Slots;
pub use scrub::Scrubber;
pub use security::{Caller, Callers, CertificateMonitor, open as open_security, token};
pub use services::tools::ToolService;
pub use tikv::txn_service;
pub use transport::{RegionSnapshots, SnapshotStreams};
pub use wall_clock::wall_clock_ms;

/// What the tests of a whole node need to speak its protocols.
#[doc(hidden)]
pub mod internal {
    pub use crate::rpc::forwarded_host::forward;
    pub use crate::rpc::store_call::call;
    pub use crate::security::rules::PAGES;
    pub use crate::tikv::batch::{BACKLOG_AGE_MAX, MEMORY_WAIT_MAX};
    pub use crate::tikv::refusal::final_error;
    pub use crate::transport::{
        EMPTY_FRAME, FrameError, FrameReader, PREFACE, Ping, put_frame, put_messages,
    };
}

#[cfg(test)]
mod tests;
