//! Simulates whole clusters in one thread: clocks, network and disks.
//!
//! Cluster    [`Cluster`] runs the production stores. Its [`Network`] loses, delays, duplicates
//!            and reorders messages and cuts links; its [`Disk`]s keep what was synced; its
//!            clocks drift apart. One seed decides everything.
//! Clients    [`Workload`]s draw [`ClientOperation`]s. A [`history::History`] records each with
//!            its outcome.
//! Faults     [`Faults`] strike at random. Tests can also cut links, crash and pause stores.
//! Checks     Checkers run with every event. [`Cluster::finish`] heals all faults, waits until
//!            the replicas have converged, and checks the final state; [`linearizability`]
//!            judges the history.
//! Runs       [`Scenario`] describes a run in a few lines; [`swarm`] draws one from a seed.
//!
//! [`history`] and [`linearizability`] do not depend on stores: tests with real processes use
//! them, too.
//!
//! Invariant: equal seeds give equal runs, event by event ([`Trace::hash`]).

mod acknowledged;
mod calls;
mod checks;
mod clerk;
mod client;
mod client_loop;
mod clock;
mod cluster;
mod cluster_options;
mod combined_faults;
mod commits;
mod counters;
mod disk;
mod drawn;
mod effects;
mod fault_kind;
mod faults;
mod freshness;
mod guard;
pub mod history;
mod leases;
pub mod linearizability;
mod membership_churn;
mod network;
mod observers;
mod online_checker;
mod operation;
#[cfg_attr(not(feature = "planted-faults"), path = "not_planted.rs")]
mod planted;
mod promises;
mod queue;
mod raft_checker;
mod replicas;
mod restarts;
mod scenario;
mod scheduler;
mod snapshots;
mod splits;
mod store;
mod store_changes;
pub mod swarm;
mod system;
mod trace;
mod violation;
mod workload;

pub use acknowledged::check_acknowledged;
pub use calls::{CallId, CallOptions};
pub use checks::RunReport;
pub use client::{AttemptResult, ClientId, Next};
pub use clock::{RATE_ONE, StoreClock};
pub use cluster::Cluster;
pub use cluster_options::ClusterOptions;
pub use counters::Counters;
pub use disk::{Crash, Disk};
pub use fault_kind::{FaultKind, Strike};
pub use faults::Faults;
pub use network::{Deliveries, Envelope, FilterId, Network, Verdict, Weather};
pub use online_checker::OnlineChecker;
pub use operation::{ClientOperation, EXPIRING_SUFFIX, region_holds};
pub use planted::Planted;
pub use queue::EventQueue;
pub use replicas::{check_log_limits, check_logs, check_released, check_replicas};
pub use scenario::Scenario;
pub use store::SimStore;
pub use system::SystemMachine;
pub use trace::Trace;
pub use violation::Violation;
pub use workload::{Mix, Workload};
