//! Derives the commit records of a history from what its clients saw.
//!
//! A transaction with an unknown outcome counts as committed if some read saw one of its values.
//! Its inferred commit timestamp is the timestamp of the earliest such read. If no read saw its
//! values, it counts as aborted.
//!
//! The real commit timestamp may be lower than the inferred one, but in a correct history nothing
//! touches the written keys between the two. A read in that interval would have seen the values,
//! and would then be the earliest read. A write in that interval is ruled out too, because every
//! write follows a read of its key.

use std::collections::{BTreeMap, BTreeSet};

use super::{CommitRecord, Outcome, TxnHistory, TxnRecord};

/// Builds a history from the clients' records. Every write must put a unique value. Before each
/// write, the transaction must have read the same key at the write's `since_ts`.
#[must_use]
pub fn infer_commits(transactions: Vec<TxnRecord>) -> TxnHistory {
    let mut first_seen = BTreeMap::new();
    for txn in &transactions {
        for read in &txn.reads {
            let seen = first_seen.entry((&read.key, read.value.as_ref()));
            let ts = seen.or_insert(u64::MAX);
            *ts = txn.read_ts(read).min(*ts);
        }
    }
    let mut commits = BTreeSet::new();
    for txn in &transactions {
        let commit_ts = match txn.outcome {
            Outcome::Aborted => None,
            Outcome::Committed(ts) => Some(ts),
            Outcome::Unknown => (txn.writes.iter())
                .filter_map(|(key, write)| first_seen.get(&(key, write.change.value()?)).copied())
                .min(),
        };
        let Some(commit_ts) = commit_ts else { continue };
        commits.extend(txn.writes.iter().map(|(key, write)| CommitRecord {
            start_ts: txn.start_ts,
            key: key.clone(),
            commit_ts,
            kind: write.change.kind(),
        }));
    }
    TxnHistory {
        transactions,
        commits,
    }
}
