//! Transactions with snapshot isolation, by TiKV's protocol.
//!
//! A [`Transaction`] reads the snapshot at its start timestamp (`snapshot`, `scan`) and buffers its writes.
//! Its commit locks the written keys, and one of them, the primary, records the outcome (`commit`). There
//! is no coordinator apart from the client: whoever meets a lock asks its primary key what has become of
//! the transaction, and finishes it if its client is gone (`resolve`).
//!
//! Invariants
//! * A commit that may have taken effect is never reported as failed and never rolled back by its client.
//!   It ends with [`TxnError::Unknown`]. After any other error the transaction has changed nothing.
//! * Any future may be dropped at any time. Locks that it leaves behind expire.
//! * The protocol reaches the network, the clock and the executor only through `backend::Backend`, so
//!   that the simulator runs this code deterministically. Only `grpc` and `streams` use tokio.

mod attempts;
#[doc(hidden)]
pub mod backend;
mod background;
mod client;
mod commit;
mod error;
mod grpc;
mod heartbeat;
mod keys;
mod load;
mod options;
mod pessimistic;
mod resolve;
mod scan;
mod snapshot;
mod streams;
#[cfg(test)]
mod tests;
mod transaction;

pub use client::TxnClient;
pub use error::{TxnError, TxnResult};
pub(crate) use keys::encode as encode_key;
pub use options::{ApiVersion, CommitMode, TxnOptions};
pub use scan::Pages;
pub use snapshot::Snapshot;
pub use transaction::Transaction;
