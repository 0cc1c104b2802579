//! Histories of transactions, and the checks of snapshot isolation.
//!
//! | check | needs | finds |
//! |---|---|---|
//! | [`check_timestamps`] | timestamps, and the commit records that stores applied | any deviation from snapshot isolation |
//! | [`check_cycles`] | only the values of a list-append workload | G0, G1 and G-single, lost appends |
//! | [`check_bank`] | only the values of a bank workload | a wrong total |
//!
//! The last two do not rely on the timestamps that the cluster under test has chosen.

mod bank;
mod cycles;
#[cfg(test)]
mod tests;
mod timestamps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

pub use bank::{OPENING_BALANCE, balance_of, check_bank};
pub use cycles::{appended, check_cycles};
pub use timestamps::check_timestamps;

/// The transactions of one key space, whose keys all start without a value.
#[derive(Clone, Debug, Default)]
pub struct TxnHistory {
    /// Every transaction that has obtained a start timestamp.
    pub transactions: Vec<TxnRecord>,
    /// Every commit record that a store has applied, including those that GC has deleted since.
    pub commits: BTreeSet<CommitRecord>,
}

/// A transaction as its client saw it.
#[derive(Clone, Debug, Default)]
pub struct TxnRecord {
    /// The timestamp of its snapshot.
    pub start_ts: u64,
    /// When that timestamp was requested and received. `None`: a read-only snapshot at a past timestamp.
    pub begin: Option<(Duration, Duration)>,
    /// When a successful commit was called and returned.
    pub commit: Option<(Duration, Duration)>,
    /// It locks keys before its commit, at timestamps after its snapshot.
    pub is_pessimistic: bool,
    /// Its commit timestamp is promised not to precede that of any commit that returned before `commit` was called.
    pub has_strict_order: bool,
    /// Reads of keys that it had not written.
    pub reads: Vec<Read>,
    /// Its last change of each key.
    pub writes: BTreeMap<Bytes, Write>,
    /// What its client was told.
    pub outcome: Outcome,
}

/// The value of one key. A scan is recorded as a read of every key that it covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key.
    pub key: Bytes,
    /// The timestamp of the pessimistic lock with which it was read; `None`: it was read from the snapshot.
    pub lock_ts: Option<u64>,
    /// `None`: the key had no value.
    pub value: Option<Bytes>,
}

/// What a transaction does to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The change.
    pub change: Change,
    /// No other transaction may commit the key after this timestamp: that of the snapshot or the pessimistic lock.
    /// `None`: a pessimistic transaction has written the key without locking it, so it may follow any commit.
    pub since_ts: Option<u64>,
    /// The key must have had no value.
    pub is_insert: bool,
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// It keeps its value, but conflicts with other writers.
    Lock,
    /// It gets a value.
    Put(Bytes),
    /// It loses its value.
    Delete,
}

impl Change {
    /// The key's value afterwards; `None`: it is unchanged.
    #[must_use]
    pub fn value(&self) -> Option<Option<&Bytes>> {
        match self {
            Change::Lock => None,
            Change::Put(value) => Some(Some(value)),
            Change::Delete => Some(None),
        }
    }

    fn kind(&self) -> CommitKind {
        match self {
            Change::Lock => CommitKind::Lock,
            Change::Put(_) => CommitKind::Put,
            Change::Delete => CommitKind::Delete,
        }
    }
}

/// What a client knows about its transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// Its commit was never called, or has failed.
    #[default]
    Aborted,
    /// Its commit has not returned, or has reported an unknown outcome.
    Unknown,
    /// It is committed at this timestamp.
    Committed(u64),
}

/// A record of the `write` column family, other than a rollback.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitRecord {
    /// Identifies the transaction.
    pub start_ts: u64,
    /// The key.
    pub key: Bytes,
    /// The timestamp from which it is visible.
    pub commit_ts: u64,
    /// The kind of change.
    pub kind: CommitKind,
}

/// A [`Change`] without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitKind {
    /// See [`Change::Lock`].
    Lock,
    /// See [`Change::Put`].
    Put,
    /// See [`Change::Delete`].
    Delete,
}

/// A deviation from snapshot isolation. Transactions are named by their start timestamps.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Anomaly {
    /// A transaction is committed in part, at two timestamps, or otherwise than its client was told.
    #[error("atomicity: {0}")]
    Atomicity(String),
    /// A read did not return the last commit at or before its timestamp.
    #[error("wrong read: {0}")]
    WrongRead(String),
    /// Two concurrent transactions have committed the same key, or an insert has replaced a value.
    #[error("missed conflict: {0}")]
    MissedConflict(String),
    /// Timestamps contradict the order in which calls returned.
    #[error("real-time order: {0}")]
    RealTime(String),
    /// A list was read that no committed transaction wrote (G1a, G1b), or an append is lost.
    #[error("list: {0}")]
    List(String),
    /// A cycle of dependencies with at most one anti-dependency (G0, G1c, G-single).
    #[error("dependency cycle: {0}")]
    Cycle(String),
    /// The balances of a snapshot do not add up.
    #[error("bank: {0}")]
    Total(String),
}

/// A value for a message.
fn shown(value: Option<&Bytes>) -> String {
    const SHOWN_BYTES_MAX: usize = 24;
    value.map_or_else(
        || "no value".to_owned(),
        |value| {
            let end = &value[value.len().saturating_sub(SHOWN_BYTES_MAX)..];
            format!("{} bytes ending in \"{}\"", value.len(), end.escape_ascii())
        },
    )
}
