//! Derives the commit records of a history from what its clients saw.
//!
//! A transaction with an unknown outcome counts as committed at the timestamp of the earliest read
//! that saw one of its values, and as aborted if no read did. The real commit timestamp may be
//! lower, but a correct history cannot show the difference. No transaction reads the written keys
//! at a timestamp between the real and the inferred one, because such a read would have seen the
//! values and been the earliest. No transaction writes them in that interval either, because every
//! write follows a read of its key.

use std::collections::{BTreeMap, BTreeSet};

use super::{CommitRecord, Outcome, TxnHistory, TxnRecord};

/// Builds a history from the clients' records. Every write must put a unique value, and its
/// transaction must have read the key at the write's `since_ts`.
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
