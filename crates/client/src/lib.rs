//! The Rust client for StrataKV: raw reads and writes, transactions, and administration.
//!
//! The crate is not on crates.io, so depend on a checkout. `strata up` starts a local cluster for
//! the examples below.
//!
//! ```toml
//! [dependencies]
//! strata-client = { path = "../strata/crates/client" }
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```
//!
//! # A transaction
//! A transaction reads from one snapshot, and buffers its writes until it commits. If another
//! transaction has written one of the same keys in the meantime, the commit fails with a conflict.
//! [`kv::TxnKv::run`] then calls the closure again on a new snapshot, so the closure should have no
//! other side effects. It aborts by returning an error of any type that converts from [`TxnError`].
//!
//! ```no_run
//! use std::error::Error;
//! use strata_client::kv::TxnKv;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn Error>> {
//!     let kv = TxnKv::connect(&["127.0.0.1:2379"]).await?;
//!     kv.run(async |txn| -> Result<(), Box<dyn Error>> {
//!         if txn.get("seat/12A").await?.is_some() {
//!             return Err("the seat is taken".into());
//!         }
//!         txn.put("seat/12A", "alice").await?;
//!         txn.put("ticket/alice", "12A").await?;
//!         Ok(())
//!     })
//!     .await?;
//!     // A commit releases some of its locks in the background.
//!     kv.flush().await;
//!     Ok(())
//! }
//! ```
//!
//! Besides success and failure, a commit has a third result. If its response is lost, the client
//! may be unable to learn whether it took effect, and returns [`TxnError::Unknown`]. Running the
//! closure again could then apply it twice, so `run` leaves that decision to you.
//! `examples/transfer.rs` makes a repetition safe by writing a receipt in the same transaction.
//!
//! # Raw keys
//! Raw keys have no versions or locks. They are faster and can expire, but changes to several keys
//! are not atomic. They are separate from transactional keys, even those with the same name.
//!
//! ```no_run
//! use std::time::Duration;
//! use strata_client::Scan;
//! use strata_client::kv::{RawKv, TryStreamExt};
//!
//! # async fn example() -> strata_client::Result<()> {
//! let kv = RawKv::connect(&["127.0.0.1:2379"]).await?;
//! kv.put_with_ttl("login/alice", "token", Duration::from_secs(600)).await?;
//!
//! let mut logins = kv.scan(Scan::prefix("login/"));
//! while let Some((key, value)) = logins.try_next().await? {
//!     println!("{key:?} = {value:?}");
//! }
//! # Ok(()) }
//! ```
//!
//! # Contents
//! * [`kv`] is the interface for applications. It wraps [`RawClient`] and [`TxnClient`].
//! * [`clerk`] executes raw writes exactly once.
//! * [`txn`] provides transactions, which have their own errors and options.
//! * [`Keyspace`] isolates the keys of a raw or transactional client from those of other keyspaces.
//! * [`Admin`] inspects and manages a cluster.
//!
//! # How a request finds its node
//! The cluster divides its keys into ranges, called regions. Each region has replicas on several
//! nodes, or stores, and one of them is its leader. Regions split, merge and move at any time.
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
//! * A client calls only the cluster that first responded at its endpoints, even if another one is
//!   at an advertised address, or takes over an address later.
//! * Results that span several regions are in key order (descending for a reverse scan), and a
//!   limit applies to all regions together.
//! * Backoff is jittered by a random generator whose seed is set in the options.

// Request path: `scheduler` looks up regions, `cache` stores them, `attempt` sends one request,
// `reaction` interprets region errors, and `budget` tracks the deadline and backoff.
mod abandoned;
mod admin;
mod attempt;
mod budget;
mod bulk;
mod cache;
mod call;
mod channels;
pub mod clerk;
mod connection;
mod endpoints;
mod environment;
mod error;
#[doc(hidden)]
pub mod internal;
mod keyspace;
pub mod kv;
mod options;
mod ranges;
mod raw;
mod raw_keys;
mod raw_stream;
mod reaction;
mod refusal;
mod routing;
mod rpc;
mod scheduler;
mod simulation;
mod stamps;
mod streams;
mod timestamps;
pub mod txn;

pub use admin::Admin;
pub use bytes::Bytes;
pub use cache::Route;
pub use channels::normalize as normalize_endpoint;
pub use connection::{Connection, ResponseBody};
pub use error::{Error, Result};
pub use keyspace::Keyspace;
pub use options::Options;
pub use ranges::{Checksum, Scan};
pub use raw::{RawClient, Swapped};
pub use refusal::Refusal;
pub use scheduler::{RegionInfo, Scheduler};
pub use strata_net::{CertificateFiles, CredentialsError, Security};
pub use timestamps::{Timestamp, Timestamps};
pub use txn::{Transaction, TxnClient, TxnError, TxnOptions};
