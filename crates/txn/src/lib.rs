//! Transactions with snapshot isolation, as in Percolator and TiKV. `docs/transactions.md` follows a commit through
//! the code.
//!
//! | module | responsibility |
//! |---|---|
//! | `mvcc` | locks, write records and values in a snapshot |
//! | `command` | one pure function per command: from a snapshot and a request to changes and a response |
//! | `concurrency` | a store's latches, in-flight locks and lock waiters |
//! | `service` | [`TxnService`] runs commands in the order that makes them safe |
//! | `gc` | each store's part in garbage collection |
//! | `coordinator` | the duties of region 1's leader: GC rounds and deadlock detection |
//! | `salvage` | reads the committed values of stopped stores |
//!
//! The crate is deterministic. Its futures reach time, threads, Raft and other stores only through a [`Host`], which
//! the server and the simulator each implement (`docs/decisions/transactions.md`).

mod command;
mod concurrency;
mod coordinator;
mod error;
mod gc;
mod host;
mod metrics;
mod mvcc;
mod salvage;
mod service;
mod timestamp;

pub use coordinator::{Coordinator, GcProgress, SystemHost};
pub use error::Refusal;
pub use gc::GcOptions;
pub use host::{Host, LedRegions, Request, Response};
pub use metrics::TxnMetrics;
pub use salvage::{SalvagedRanges, salvage};
pub use service::{
    Call, RAW_V1_BYTES_MAX, Refused, TxnOptions, TxnService, call_name, context_of, denial,
};
pub use timestamp::{SafePoints, Timestamp};
