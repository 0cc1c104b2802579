//! Versions and locks in three column families, as in Percolator, and an index in a fourth.
//!
//! | family | key | value |
//! |---|---|---|
//! | `lock` | key | the [`Lock`] of the transaction that is writing the key |
//! | `write` | key, commit timestamp | a [`Write`]: what a transaction has committed, or that it was rolled back |
//! | `default` | key, start timestamp | a value that is too long for its lock and write records |
//! | `expiry` | key, commit timestamp | when a put expires. Reads use the copy in its write record |
//!
//! A [`Reader`] reads them from a snapshot, and a [`Batch`] collects changes. `strata_storage::keys` defines the
//! engine keys.

mod batch;
mod lock;
mod reader;
mod scanner;
mod span;
mod write;

pub(crate) use batch::{Batch, Growth};
pub(crate) use lock::{Lock, ReadAt, Visibility, is_expired};
pub(crate) use reader::{History, Reader, TxnStatus, split_timestamp, stop_if, user_key};
pub(crate) use scanner::scan_versions;
pub(crate) use span::Span;
pub(crate) use write::{Write, WriteKind};
pub use write::{leaves_value, long_value_ts};

use strata_keys::{Mode, Space};
use strata_proto::kvrpcpb::StrataMark;
use strata_proto::stratapb::ChangedFamily;

/// Maximum size of a value that is stored inline in its lock and write records. An inline value
/// saves a lookup in the `default` column family.
pub(crate) const SHORT_VALUE_BYTES_MAX: usize = 255;

/// Returns whether a scan or feed omits a key, given where its whole range starts. Waiters read the queue
/// of an application's lock, which nobody else is to see. Its keys differ only in their last two bytes.
pub(crate) fn is_hidden(key: &[u8], mark: StrataMark, range_start: &[u8]) -> bool {
    let is_in_queue = |(queue, _): (&[u8], _)| range_start.starts_with(queue);
    mark == StrataMark::Waiter && !key.split_last_chunk::<2>().is_some_and(is_in_queue)
}

/// The API version of a request. Each version has its own column families, so that a range request
/// in one version never reaches the keys of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Api {
    V1,
    V2,
}

impl Api {
    pub(crate) const ALL: [Api; 2] = [Api::V1, Api::V2];

    pub(crate) fn space(self) -> Space {
        Space::new(Mode::Txn, self == Api::V2)
    }

    fn locks(self) -> ChangedFamily {
        match self {
            Api::V1 => ChangedFamily::Lock,
            Api::V2 => ChangedFamily::Lock2,
        }
    }

    fn writes(self) -> ChangedFamily {
        match self {
            Api::V1 => ChangedFamily::Write,
            Api::V2 => ChangedFamily::Write2,
        }
    }

    fn values(self) -> ChangedFamily {
        match self {
            Api::V1 => ChangedFamily::Default,
            Api::V2 => ChangedFamily::Default2,
        }
    }

    fn expiries(self) -> ChangedFamily {
        match self {
            Api::V1 => ChangedFamily::Expiry,
            Api::V2 => ChangedFamily::Expiry2,
        }
    }

    fn families(self) -> [ChangedFamily; 3] {
        [self.locks(), self.writes(), self.values()]
    }
}
