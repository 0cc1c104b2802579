//! The Rust client for StrataKV: raw reads and writes, transactions, and administration.
//!
//! * [`RawClient`] reads and writes raw keys.
//! * [`clerk`] executes raw writes exactly once.
//! * [`txn`] provides transactions, which have their own errors and options.
//! * [`Keyspace`] isolates the keys of a raw or transactional client from those of other keyspaces.
//! * [`Admin`] inspects and manages a cluster.
//!
//! A client starts with the addresses of one or more nodes, and discovers the others from them. It
//! looks up regions and their leaders through any node, caches the results, and sends each request
//! directly to the leader. A store that cannot serve a request returns a region error. The client
//! then updates its cache, backs off and retries, until the operation times out. If a node fails,
//! the client sends its lookups to other nodes. It finds a region's new leader by asking the
//! region's other replicas.
//!
//! # Guarantees
//! * Every operation returns a value or a typed error within its timeout.
//! * A write that may have been executed is never reported as failed: it returns
//!   [`Error::Unknown`]. A write that returns [`Error::Exhausted`] has changed nothing, because
//!   every attempt was refused before it was proposed.
//! * A call that access control refuses fails at once, with [`Error::Refused`] or
//!   [`TxnError::Refused`]. If an earlier attempt may have been executed, the call reports an
//!   unknown outcome instead.
//! * Results that span several regions are in key order (descending for a reverse scan), and a
//!   limit applies to all regions together.
//! * Backoff is jittered by a random generator whose seed is set in the options.

// Request path: `scheduler` looks up regions, `cache` stores them, `attempt` sends one request,
// `verdict` interprets region errors, and `budget` tracks the deadline and backoff.
mod abandoned;
mod admin;
mod attempt;
mod budget;
mod bulk;
mod cache;
mod channels;
pub mod clerk;
mod connection;
mod endpoints;
mod error;
mod keyspace;
mod options;
mod ranges;
mod raw;
mod raw_keys;
mod raw_stream;
mod replicas;
mod scheduler;
mod streams;
mod timestamps;
pub mod txn;
mod verdict;

pub use admin::Admin;
pub use cache::Route;
pub use channels::normalize as normalize_endpoint;
pub use connection::{Connection, ResponseBody};
pub use error::{Error, Result};
pub use keyspace::Keyspace;
pub use options::Options;
pub use ranges::{Checksum, Scan};
pub use raw::{RawClient, Swapped};
pub use replicas::ReplicaRange;
pub use scheduler::{RegionInfo, Scheduler};
pub use strata_socket::{CertificateFiles, CredentialsError, Security};
pub use timestamps::{Timestamp, Timestamps};
pub use txn::{Transaction, TxnClient, TxnError, TxnOptions};

/// The former name of [`ResponseBody`].
#[deprecated(note = "renamed to `ResponseBody`")]
pub type AnswerBody = ResponseBody;
