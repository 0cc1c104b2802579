//! Simulates whole clusters in one thread: clocks, network and disks.
//!
//! * Cluster: [`Cluster`] runs the production stores. Its [`Network`] drops, delays, duplicates and
//!   reorders messages and cuts links. Its [`Disk`]s keep synced data across a crash, and its
//!   clocks drift apart. One seed determines the whole run.
//! * Control plane: if [`ClusterOptions::scheduler`] is set, each store also runs `strata-control`.
//! * Clients: [`Workload`]s generate random [`ClientOperation`]s, which the production raw client
//!   executes. A history records each operation with its outcome.
//! * Faults: [`Faults`] injects random faults. Tests can also cut links, and crash or pause stores.
//! * Checks: checkers run on every event. [`Cluster::finish`] heals all faults, waits until the
//!   replicas have converged, and checks the final state. [`strata_checker`] checks the history.
//! * Runs: [`Scenario`] describes a run in a few lines, and [`swarm`] generates a run from a seed.
//! * Liveness: [`Cluster::check_liveness`] checks that service continues during a lasting fault.
//! * Transactions: a transactional plan runs the production client and `strata-txn` on the stores,
//!   and [`strata_checker::txn_history`] checks the resulting history.
//!
//! Invariant: the same seed always produces the same sequence of events ([`Trace::hash`]).

mod checks;
mod clients;
mod cluster;
mod control;
mod faults;
mod liveness;
#[cfg_attr(not(feature = "planted-faults"), path = "not_planted.rs")]
mod planted;
mod scenario;
pub mod swarm;
mod tasks;
mod txn;
mod world;

pub use checks::RunReport;
pub use checks::acknowledged::check_acknowledged;
pub use checks::online::OnlineChecker;
pub use checks::replicas::{check_log_limits, check_logs, check_released, check_replicas};
pub use checks::violation::Violation;
pub use clients::ClientId;
pub use clients::attempts::{Attempt, Fate};
pub use clients::calls::{AttemptResult, CallId, CallOptions};
pub use clients::operation::{ClientOperation, EXPIRING_SUFFIX, region_holds};
pub use clients::shared::SharedClient;
pub use clients::workload::{Mix, Workload};
pub use cluster::Cluster;
pub use cluster::counters::Counters;
pub use cluster::options::ClusterOptions;
pub use cluster::store::SimStore;
pub use cluster::system::SystemMachine;
pub use control::addresses::Addresses;
pub use faults::Faults;
pub use faults::kind::{FaultKind, Strike};
pub use faults::reverts::DirectoryCopy;
pub use faults::slow_flushes::SlowFlushes;
pub use liveness::{LastingFault, LastingKind};
pub use planted::Planted;
pub use scenario::Scenario;
pub use txn::{FeedRecord, FeedSettings, TikvBehaviors, TxnCounters, TxnSettings, TxnWorkload};
pub use world::clock::{RATE_ONE, StoreClock};
pub use world::disk::{Crash, Disk};
pub use world::link::Link;
pub use world::network::{Deliveries, Envelope, FilterId, Network, NetworkConditions, Verdict};
pub use world::queue::EventQueue;
pub use world::trace::Trace;
