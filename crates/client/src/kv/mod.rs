//! The interface for applications: [`TxnKv`] for transactions, and [`RawKv`] for raw keys.
//!
//! Keys and values are anything that implements `AsRef<[u8]>`, such as `&str`, `String`, `b"..."`
//! or `Vec<u8>`. Scans are streams, TTLs are durations, and a transaction can fail with the
//! application's own error.
//!
//! These types wrap [`TxnClient`](crate::TxnClient) and [`RawClient`](crate::RawClient), which take
//! byte slices and do not copy values. For TLS, a keyspace or other timeouts, configure one of
//! those and convert it:
//!
//! ```no_run
//! use std::time::Duration;
//! use strata_client::{Options, TxnClient, kv::TxnKv, txn::ApiVersion};
//!
//! # async fn example() -> strata_client::Result<()> {
//! let options = Options { operation_timeout: Duration::from_secs(30), ..Options::default() };
//! let client = TxnClient::connect(&["127.0.0.1:2379"], options).await?;
//! let kv = TxnKv::from(client.with_api_version(ApiVersion::V2));
//! # Ok(()) }
//! ```

// The wrapped clients cannot become generic themselves: calls such as `get(key.as_ref())`, and
// closures that end in `Ok(..)`, rely on their concrete types for inference.

mod pairs;
mod raw;
mod txn;

pub use futures::TryStreamExt;
pub use pairs::Pairs;
pub use raw::{RawKv, Ttl};
pub use txn::{Txn, TxnKv};

use bytes::Bytes;

fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

fn copy_all(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<Bytes> {
    keys.into_iter().map(copy).collect()
}
