//! Transactions with snapshot isolation, using TiKV's protocol.
//!
//! A [`Transaction`] reads from the snapshot at its start timestamp, and buffers its writes. Its
//! commit locks the written keys. One of these keys, the primary, records the outcome. The client
//! is the only coordinator. A transaction that encounters a lock checks the status of the lock's
//! primary key, and resolves the lock if its owner has finished or died.
//!
//! Invariants
//! * If a commit may have taken effect, its client neither reports a failure nor rolls it back, but
//!   returns [`TxnError::Unknown`]. After any other error the transaction has changed nothing.
//! * Any future may be dropped at any time. Any locks that it leaves behind expire.
//! * The protocol accesses the network, the clock and the executor only through `backend::Backend`,
//!   so the simulator can run this code deterministically. Only `grpc` and `streams` use tokio.

mod attempts;
pub(crate) mod backend;
mod background;
pub(crate) mod client;
mod commit;
pub(crate) mod commits;
mod conditional;
mod continuity;
mod error;
pub(crate) mod feed;
pub(crate) mod grpc;
mod heartbeat;
mod hints;
mod history;
mod keys;
pub(crate) mod lease;
mod lease_calls;
pub(crate) mod lease_list;
pub(crate) mod lease_queue;
pub(crate) mod lease_watch;
mod load;
mod lock;
pub(crate) mod moment;
mod options;
pub(crate) mod past;
mod pessimistic;
mod resolve;
mod retries;
mod scan;
pub(crate) mod selection;
mod snapshot;
mod stuck;
#[cfg(test)]
mod tests;
mod transaction;
mod turns;
mod updates;
mod version;
pub(crate) mod watch;

pub use client::TxnClient;
pub use commits::{Commit, Commits};
pub use conditional::{Check, Conditional, Unmet, Write, Written};
pub use error::{TxnError, TxnResult};
pub use lease::{LockError, LockHolder};
pub use lease_queue::LockOptions;
pub use lock::Lock;
pub use options::{ApiVersion, CommitMode, TxnOptions};
pub use past::{HistoryLimit, PastRead, Time};
pub(crate) use retries::Retries;
pub use scan::Pages;
pub use snapshot::{Item, Snapshot};
pub use stuck::{Ending, Undecided};
pub use transaction::Transaction;
pub use updates::Add;
pub use version::{History, Version};
pub use watch::{Watch, WatchEvent, WatchOptions};
