//! The harness for cluster tests with real processes and real clients.
//!
//! A [`Cluster`] is a set of `strata node` processes on kernel-assigned ports, with their data in a
//! temporary directory. Tests kill, restart and disconnect the nodes, and observe them through the
//! scheduler's API and `GET /debug/regions/ID`.
//!
//! | for | use |
//! |---|---|
//! | operations that are recorded and checked | [`Load`] with [`strata_checker::linearizability`] |
//! | writes that must be present | [`Acknowledged`] |
//! | equal replicas | [`Cluster::assert_replicas_equal`] |
//! | load at a fixed rate, regardless of responses | [`open_loop()`] |
//! | a power cut on real files | [`SyncShim`], [`truncate_to_synced`] |
//! | a full disk | [`SmallDisk`], [`steps::full_disk`] |
//! | a corrupt SST file | [`steps::flipped_bit`] |
//! | a continuous backup | [`Repository`] |
//! | broken connections | [`Proxy`] |
//! | slow and distant links | [`network::Router`] |
//! | region splits in the background | [`Splits`] |
//! | faults of all kinds, with a [`network`] and clocks ([`NodeClocks`]) for each node | [`nemesis`] |
//! | the published client of another language | [`ClientProgram`] |
//! | applications under access control | [`Cluster::start_shared`], [`Cluster::check_sharing`] |
//!
//! Invariants
//! * A test waits at most [`DEADLINE`] for any condition. It makes assertions about elapsed time
//!   only if [`runs_alone`] returns true.
//! * No process outlives its test.

mod acknowledged;
mod binary;
mod client_program;
mod cluster;
mod command;
mod http_api;
mod http_get;
mod load;
pub mod nemesis;
pub mod network;
mod node_shim;
mod open_loop;
mod power_cut;
mod process;
mod proxy;
mod read_shim;
mod replicas;
mod repository;
mod reserve;
mod resolver;
mod shim;
mod small_disk;
mod splits;
pub mod steps;
mod tier;
mod up;
mod wait;

pub use acknowledged::Acknowledged;
pub use binary::strata_binary;
pub use client_program::{CLIENT_DEADLINE, ClientProgram, client_dir, has_tools};
pub use cluster::{
    APPLICATIONS, Cluster, ClusterOptions, Host, RAFT_ENGINE, STABLE_LEADERS, SharingStep,
    WHOLE_LOGS,
};
pub use command::{Finished, Running, strata, tls_flags};
pub use http_get::{HttpResponse, http_get};
pub use load::{Load, LoadOptions, Recorded};
pub use node_shim::NodeClocks;
pub use open_loop::{
    CALLS_IN_FLIGHT_MAX, CallResponse, DirectPuts, LoadResponses, closed_loop, open_loop,
    percentile,
};
pub use power_cut::truncate_to_synced;
pub use process::{Node, NodeSpec, RAFT_DIRS};
pub use proxy::{Impairment, Link, Proxy};
pub use read_shim::ReadShim;
pub use replicas::replicas_equal;
pub use repository::{Follower, Repository};
pub use reserve::{ReservedPort, reserve_consecutive};
pub use resolver::resolver;
pub use shim::{SyncRecord, SyncShim};
pub use small_disk::SmallDisk;
pub use splits::Splits;
pub use tier::{is_soak, runs_alone, skip};
pub use up::Up;
pub use wait::{DEADLINE, eventually, eventually_sync};
