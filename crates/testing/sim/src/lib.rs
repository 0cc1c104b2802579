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
//! * Advice: [`Cluster::check_advice`] checks what `strata why` says, and follows its remedies.
//! * Transactions: a transactional plan runs the production client and `strata-txn` on the stores,
//!   and [`strata_checker::txn_history`] checks the resulting history.
//!
//! Invariant: the same seed always produces the same sequence of events ([`Trace::hash`]).
//!
//! # Gaps
//!
//! `docs/testing.md` lists the parts of a node that are not simulated. The workloads and faults
//! also have these limits:
//!
//! * The simulator responds to the lookups of raw clients itself, so they do not depend on
//!   region 1. Replica reads and operations on region 1 bypass `RawClient`, and its TTL queries,
//!   checksums and batch deletes are not simulated.
//! * Random raw operations stay within one region, and only a scripted test checks the order of
//!   cancelled writes.
//! * Outside the membership search and advice runs, no address passes from one store to another. No
//!   directory is lost before all stores are admitted. A clone runs only the membership code, and never takes
//!   over from an unreachable original. A copy of a whole cluster exchanges only handshakes with
//!   its original.
//! * The gateways of the HTTP API run beside the stores, so they never crash and are never cut off. They
//!   serve only watches and waits for keys, without TLS, keyspaces, erasures or a lack of memory.
//! * A simulated undo makes the reads and writes of `strata undo`, without its archive and marker.
//! * Random runs revert a directory only once all other stores can detect that, and later return
//!   the newest one. Scripted tests cover the rebuild.
//! * Free space and write pressure are injected, not computed, and stores hold too little data for
//!   the guard on the API v1 mode.
//! * Nothing runs between the two checks of a read in the gate, and only a disk error can separate the
//!   two writes that delete compacted entries.
//! * A node that replaces its damaged store gets a new address, and moves no files. Process tests
//!   cover those steps.
//! * Raw liveness probes start at each region's leader, so they do not test how a client finds it.
//! * Transactional runs include no range deletions.

mod advice;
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

pub use advice::{Mishap, MishapKind, Repaired};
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
pub use clients::steady::SteadyLoad;
pub use clients::workload::{Mix, Workload};
pub use cluster::Cluster;
pub use cluster::counters::Counters;
pub use cluster::options::{ClusterOptions, NEWEST_LEVEL};
pub use cluster::store::SimStore;
pub use cluster::system::SystemMachine;
pub use cluster::tap::{Tap, Tapped};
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
pub use world::network::{
    Deliveries, Envelope, FilterAction, FilterId, Network, NetworkConditions,
};
pub use world::queue::EventQueue;
pub use world::trace::Trace;
