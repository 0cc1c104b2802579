//! Histories of transactions, and the checks of snapshot isolation.
//!
//! | check | needs | finds |
//! |---|---|---|
//! | [`check_timestamps`] | timestamps, and the commit records that stores applied | any deviation from snapshot isolation |
//! | [`check_cycles`] | only the values of a list-append workload | G0, G1 and G-single, lost appends |
//! | [`check_bank`] | only the values of a bank workload | a wrong total |
//!
//! The last two checks do not rely on the timestamps that the cluster under test has chosen.
//!
//! `strata check --txn` checks a live cluster, whose commit records it cannot observe. It derives
//! them with [`infer_commits`].

mod bank;
mod cycles;
mod infer;
#[cfg(test)]
mod tests;
mod timestamps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

pub use bank::{OPENING_BALANCE, balance_of, check_bank};
pub use cycles::{appended, check_cycles};
pub use infer::infer_commits;
pub use timestamps::{check_timestamps, timestamp_anomalies};

/// The transactions of one key space. Every key is initially absent.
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
    /// The timestamp of the transaction's snapshot.
    pub start_ts: u64,
    /// The times at which the start timestamp was requested and received. `None` for a read-only
    /// snapshot at a past timestamp.
    pub begin: Option<(Duration, Duration)>,
    /// The times at which the commit was called and returned, if it succeeded.
    pub commit: Option<(Duration, Duration)>,
    /// Whether the transaction locks keys before its commit, at timestamps later than its snapshot.
    pub is_pessimistic: bool,
    /// Whether this transaction's commit timestamp must follow real-time order. If true, and
    /// another commit returned before this transaction's commit began, this transaction's commit
    /// timestamp must be at least as high as the other one.
    pub has_strict_order: bool,
    /// Reads of keys that the transaction had not written.
    pub reads: Vec<Read>,
    /// The transaction's last change to each key.
    pub writes: BTreeMap<Bytes, Write>,
    /// The outcome that was reported to the client.
    pub outcome: Outcome,
}

impl TxnRecord {
    /// Returns the timestamp at which one of the transaction's reads was served.
    fn read_ts(&self, read: &Read) -> u64 {
        read.lock_ts.unwrap_or(self.start_ts)
    }
}

/// The result of reading one key. A scan is recorded as a read of every key that it covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key.
    pub key: Bytes,
    /// The timestamp of the pessimistic lock under which the key was read, or `None` for a snapshot
    /// read.
    pub lock_ts: Option<u64>,
    /// The value, or `None` if the key did not exist.
    pub value: Option<Bytes>,
}

/// A transaction's write to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The change that the transaction makes to the key.
    pub change: Change,
    /// The timestamp of the transaction's snapshot, or of its pessimistic lock on the key. No other
    /// transaction may commit the key between this timestamp and the write's commit.
    ///
    /// `None` means that a pessimistic transaction wrote the key without locking it. Such a write
    /// conflicts with no earlier commit.
    pub since_ts: Option<u64>,
    /// Whether the write requires that the key did not exist.
    pub is_insert: bool,
}

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key keeps its value, but the transaction conflicts with other writers.
    Lock,
    /// The key is set to this value.
    Put(Bytes),
    /// The key is deleted.
    Delete,
}

impl Change {
    /// Returns the key's new value, or `None` if the value is unchanged.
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

/// The outcome of a transaction, as known to its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was never called, or has failed.
    #[default]
    Aborted,
    /// The commit has not returned, or has reported an unknown outcome.
    Unknown,
    /// The transaction committed at this timestamp.
    Committed(u64),
}

/// A record of the `write` column family, other than a rollback.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitRecord {
    /// The start timestamp, which identifies the transaction.
    pub start_ts: u64,
    /// The key.
    pub key: Bytes,
    /// The timestamp from which the change is visible.
    pub commit_ts: u64,
    /// The kind of change.
    pub kind: CommitKind,
}

/// A [`Change`] without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitKind {
    /// The key was only locked ([`Change::Lock`]).
    Lock,
    /// The key was set ([`Change::Put`]).
    Put,
    /// The key was deleted ([`Change::Delete`]).
    Delete,
}

/// A deviation from snapshot isolation. Transactions are named by their start timestamps.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Anomaly {
    /// A transaction is not atomic: only some of its keys are committed, or its keys have different
    /// commit timestamps. This variant is also used if the commit records contradict the outcome
    /// that the client received.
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
    /// A read returned a list that no committed transaction wrote (G1a, G1b), or an append is lost.
    #[error("list: {0}")]
    List(String),
    /// A cycle of dependencies with at most one anti-dependency (G0, G1c, G-single).
    #[error("dependency cycle: {0}")]
    Cycle(String),
    /// The balances of a snapshot do not add up.
    #[error("bank: {0}")]
    Total(String),
}

/// Formats a value for an error message.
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
