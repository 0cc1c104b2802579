//! Transactions with snapshot isolation, as in Percolator and TiKV.
//!
//! Raft makes a change to one region atomic. A transaction may change keys in many regions, and its
//! client may die at any moment. This crate is the stores' half of the protocol that makes it atomic
//! anyway. The other half is in the client, for example `strata_client::txn`.
//!
//! # Versions
//! The cluster allocates increasing timestamps. A transaction takes one when it starts, and another
//! when it commits. A commit overwrites nothing: it adds a version of each key at its commit
//! timestamp. A read returns the newest version at or before the reader's start timestamp.
//!
//! ```text
//! committed at     5      12
//! alice           100     90        a reader that started at 8 sees 100 and 100,
//! bob             100    110        and one that started at 15 sees 90 and 110
//! ```
//!
//! This is multi-version concurrency control (MVCC). Readers take no locks, and their snapshot never
//! changes. A deletion is a version too. Garbage collection eventually chooses a *safe point*,
//! refuses older readers, and removes the versions that only they could see.
//!
//! # Committing in two phases
//! The transfer above starts at 10. Its client buffers both writes, and picks `alice` as the
//! *primary* key. Each step below is one Raft entry in the key's region:
//!
//! ```text
//! step                 alice                          bob
//! 1. prewrite both     lock(start 10, value 90)       lock(start 10, value 110, primary alice)
//! 2. commit primary    version 12 (start 10) = 90     still locked
//! 3. commit the rest                                  version 12 (start 10) = 110
//! ```
//!
//! A *prewrite* fails if the key has another transaction's lock, or a version after 10. Of two
//! concurrent writers, at most one therefore commits. Once all keys are locked, nothing can conflict
//! any more, and the client takes the commit timestamp, 12. Step 2 changes a single key, so it is
//! atomic, and it decides the whole transaction.
//!
//! # When the client dies
//! A reader at 15 that finds the lock on `bob` cannot ignore it, because the transaction may have
//! committed before 15. It asks the primary key:
//!
//! * If `alice` has the transaction's version, the reader commits `bob` too.
//! * If the lock on `alice` has expired, the reader replaces it with a rollback record, and then
//!   unlocks `bob`. The record makes a delayed prewrite or commit fail.
//! * Otherwise the client may be alive. The reader waits, or raises the lock's minimum commit
//!   timestamp above 15 and reads the old version.
//!
//! A reader that finds no lock is safe too. The prewrite is still to come, so the commit timestamp
//! will be allocated after the reader's.
//!
//! # Variations
//! * With **async commit**, the primary lock lists all keys, and the transaction is committed as soon
//!   as all are locked. With **one-phase commit**, a single region writes the versions without locks.
//!   In both, the stores compute the commit timestamp, above every read that they have served.
//! * A **pessimistic** transaction locks each key before it uses it, so it waits instead of failing
//!   at commit. Such waits can form a cycle, which the deadlock detector breaks.
//! * A put may carry an **expiry** time. Reads at later timestamps skip it, and the region's leader soon
//!   commits a deletion, so that watchers learn of it too.
//!
//! Snapshot isolation is weaker than serializability: two transactions can each read the key that
//! the other writes, and both commit. `testdata/anomalies/write_skew.txt` shows this.
//!
//! # The code
//! Start with `mvcc`, then `command/prewrite.rs` and `command/commit.rs`. `docs/architecture.md`
//! follows a commit through the remaining modules.
//!
//! | module | responsibility |
//! |---|---|
//! | `mvcc` | locks, write records and values in a snapshot |
//! | `command` | one pure function per command: from a snapshot and a request to changes and a response |
//! | `concurrency` | a store's latches, in-flight locks and lock waiters |
//! | `service` | [`TxnService`] runs commands in the order that makes them safe |
//! | `gc` | each store's part in garbage collection, and the expiry of keys |
//! | `uptime` | postpones the end of applications' locks by outages and jumps of the clock |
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
mod uptime;

pub use coordinator::{Coordinator, GcProgress, SystemHost};
pub use error::Refusal;
pub use gc::GcOptions;
pub use host::{ClusterView, Host, LedRegions, Request, Response, Wait};
pub use metrics::TxnMetrics;
pub use mvcc::{leaves_value, long_value_ts};
pub use salvage::{SalvagedRanges, salvage};
pub use service::{
    Call, RAW_V1_BYTES_MAX, Refused, TxnOptions, TxnService, call_name, context_of, denial,
};
pub use timestamp::{SafePoints, Timestamp};
