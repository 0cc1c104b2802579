//! The Rust client: region cache, retries, raw calls, transactions, and the calls of tools.
//!
//! A client starts with the addresses of one or more nodes of a cluster. Any of them names the others and
//! looks up regions with their leaders (`scheduler`), which the client caches (`cache`). Requests go
//! directly to the leader (`attempt`). A store that cannot serve one returns a typed region error.
//! `verdict` derives from it what to remove from the cache and how long to wait. `budget` limits the time
//! of the whole operation.
//!
//! What always holds
//! * An operation ends within its time budget, with a value or a typed error.
//! * A write that may have been executed is never reported as failed: it is
//!   [`Error::Unknown`]. A write of which every attempt was refused before it was
//!   proposed is [`Error::Exhausted`] and has changed nothing.
//! * Answers over several regions lie in key order (descending for a reverse scan), and a
//!   limit counts over all of them.
//! * Waiting times are jittered by a generator whose seed is part of the options.
//!
//! [`clerk`] runs writes exactly once. [`txn`] has transactions, with their own errors and options.

mod admin;
mod attempt;
mod budget;
mod bulk;
mod cache;
mod channels;
pub mod clerk;
mod connection;
mod error;
mod options;
mod ranges;
mod raw;
mod replicas;
mod scheduler;
mod timestamps;
pub mod txn;
mod verdict;

pub use admin::Admin;
pub use cache::Route;
pub use channels::normalize as normalize_endpoint;
pub use connection::{AnswerBody, Connection};
pub use error::{Error, Result};
pub use options::Options;
pub use ranges::{Checksum, Scan};
pub use raw::{RawClient, Swapped};
pub use replicas::ReplicaRange;
pub use scheduler::{RegionInfo, Scheduler};
pub use strata_socket::{CertificateFiles, CredentialsError, Security};
pub use timestamps::{Timestamp, Timestamps};
pub use txn::{Transaction, TxnClient, TxnError, TxnOptions};
