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
//! Txn        A transactional plan runs the production client and `strata-txn` on the stores;
//!            [`txn_history`] judges its history.
//!
//! [`history`] and [`linearizability`] do not depend on stores: tests with real processes use
//! them, too.
//!
//! Invariant: equal seeds give equal runs, event by event ([`Trace::hash`]).

mod checks;
mod clients;
mod cluster;
mod faults;
pub mod history;
pub mod linearizability;
#[cfg_attr(not(feature = "planted-faults"), path = "not_planted.rs")]
mod planted;
mod scenario;
pub mod swarm;
mod txn;
pub mod txn_history;
mod world;

pub use checks::RunReport;
pub use checks::acknowledged::check_acknowledged;
pub use checks::online::OnlineChecker;
pub use checks::replicas::{check_log_limits, check_logs, check_released, check_replicas};
pub use checks::violation::Violation;
pub use clients::calls::{CallId, CallOptions};
pub use clients::client::{AttemptResult, ClientId, Next};
pub use clients::operation::{ClientOperation, EXPIRING_SUFFIX, region_holds};
pub use clients::workload::{Mix, Workload};
pub use cluster::Cluster;
pub use cluster::counters::Counters;
pub use cluster::options::ClusterOptions;
pub use cluster::store::SimStore;
pub use cluster::system::SystemMachine;
pub use faults::Faults;
pub use faults::kind::{FaultKind, Strike};
pub use planted::Planted;
pub use scenario::Scenario;
pub use txn::{TikvBehaviors, TxnCounters, TxnSettings, TxnWorkload};
pub use world::clock::{RATE_ONE, StoreClock};
pub use world::disk::{Crash, Disk};
pub use world::network::{Deliveries, Envelope, FilterId, Network, Verdict, Weather};
pub use world::queue::EventQueue;
pub use world::trace::Trace;
