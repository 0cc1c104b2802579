//! Checks a history against its timestamps, which determine the only correct result of every read.
//!
//! If a client does not know the outcome of its transaction, the checker takes the outcome from the
//! commit records. All locks must therefore be resolved before the history is checked.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{Anomaly, CommitKind, CommitRecord, Outcome, TxnHistory, TxnRecord, Write, shown};

/// A committed write.
struct Version<'a> {
    commit_ts: u64,
    start_ts: u64,
    write: &'a Write,
}

/// The versions of each key, oldest first.
type Versions<'a> = BTreeMap<&'a Bytes, Vec<Version<'a>>>;

/// Checks real-time order, atomicity, conflicts between writers, and every read.
///
/// # Errors
/// Returns the first anomaly.
pub fn check_timestamps(history: &TxnHistory) -> Result<(), Anomaly> {
    let first = timestamp_anomalies(history).into_iter().next();
    first.map_or(Ok(()), Err)
}

/// Runs the checks of [`check_timestamps`], and returns all anomalies.
#[must_use]
pub fn timestamp_anomalies(history: &TxnHistory) -> Vec<Anomaly> {
    let mut found = Vec::new();
    check_real_time(&history.transactions, &mut found);
    let versions = committed_versions(history, &mut found);
    check_writers(&versions, &mut found);
    check_reads(&history.transactions, &versions, &mut found);
    found
}

fn committed_versions<'a>(history: &'a TxnHistory, found: &mut Vec<Anomaly>) -> Versions<'a> {
    let mut records: BTreeMap<u64, Vec<&CommitRecord>> = BTreeMap::new();
    for record in &history.commits {
        records.entry(record.start_ts).or_default().push(record);
    }
    let mut versions = Versions::new();
    for txn in history
        .transactions
        .iter()
        .filter(|txn| txn.begin.is_some())
    {
        let start_ts = txn.start_ts;
        let records = records.remove(&start_ts).unwrap_or_default();
        let commit_ts = commit_timestamp(txn, &records).unwrap_or_else(|why| {
            let outcome = txn.outcome;
            found.push(Anomaly::Atomicity(format!(
                "transaction {start_ts} ({outcome:?}) {why}; its records are {records:?}"
            )));
            None
        });
        let Some(commit_ts) = commit_ts else { continue };
        for (key, write) in &txn.writes {
            versions.entry(key).or_default().push(Version {
                commit_ts,
                start_ts,
                write,
            });
        }
    }
    for records in records.values() {
        found.push(Anomaly::Atomicity(format!(
            "no transaction has written {records:?}"
        )));
    }
    for of_key in versions.values_mut() {
        of_key.sort_by_key(|version| version.commit_ts);
    }
    versions
}

/// Checks a transaction's commit records, and returns its commit timestamp, or `None` if it
/// committed nothing.
fn commit_timestamp(txn: &TxnRecord, records: &[&CommitRecord]) -> Result<Option<u64>, String> {
    let commit_ts = match (txn.outcome, records.first()) {
        (Outcome::Aborted | Outcome::Unknown, None) => return Ok(None),
        (Outcome::Aborted, Some(_)) => return Err("is committed".to_owned()),
        (Outcome::Unknown, Some(record)) => record.commit_ts,
        (Outcome::Committed(commit_ts), _) => commit_ts,
    };
    for record in records {
        // A failed request may have left a pessimistic lock on a key that the transaction did not
        // write. Such a lock is committed as a `Lock` record.
        let kind = match txn.writes.get(&record.key) {
            Some(write) => Some(write.change.kind()),
            None => txn.is_pessimistic.then_some(CommitKind::Lock),
        };
        if record.commit_ts != commit_ts || commit_ts <= txn.start_ts || Some(record.kind) != kind {
            return Err(format!("has the wrong record {record:?}"));
        }
    }
    let is_missing = |key: &&Bytes| records.iter().all(|record| record.key != key);
    match txn.writes.keys().find(is_missing) {
        Some(key) => Err(format!("has not committed key {key:?}")),
        None => Ok(Some(commit_ts)),
    }
}

fn check_writers(versions: &Versions<'_>, found: &mut Vec<Anomaly>) {
    for (key, of_key) in versions {
        let (mut previous, mut has_value) = (None::<&Version<'_>>, false);
        for version in of_key {
            // A write without a lock conflicts with no earlier commit. It conflicts only with
            // another write to the key that has the same commit timestamp.
            let since_ts = version.write.since_ts.unwrap_or(version.commit_ts - 1);
            let start_ts = version.start_ts;
            if let Some(other) = previous.filter(|other| other.commit_ts > since_ts) {
                found.push(Anomaly::MissedConflict(format!(
                    "transaction {start_ts} held key {key:?} from {since_ts} to {}, and {} committed it at {}",
                    version.commit_ts, other.start_ts, other.commit_ts
                )));
            }
            if version.write.is_insert && has_value {
                found.push(Anomaly::MissedConflict(format!(
                    "transaction {start_ts} inserted key {key:?}, which had a value"
                )));
            }
            let value = version.write.change.value();
            has_value = value.map_or(has_value, |value| value.is_some());
            previous = Some(version);
        }
    }
}

fn check_reads(transactions: &[TxnRecord], versions: &Versions<'_>, found: &mut Vec<Anomaly>) {
    for txn in transactions {
        for read in &txn.reads {
            let ts = txn.read_ts(read);
            let of_key = versions.get(&read.key).map_or(&[][..], Vec::as_slice);
            let visible = &of_key[..of_key.partition_point(|version| version.commit_ts <= ts)];
            let mut changes = visible.iter().rev().filter_map(|version| {
                let value = version.write.change.value()?;
                Some(((version.start_ts, version.commit_ts), value))
            });
            let (writer, expected) = changes.next().unwrap_or_default();
            if read.value.as_ref() != expected {
                found.push(Anomaly::WrongRead(format!(
                    "transaction {} read {} from key {:?} at {ts}, but the last commit (start and commit \
                     timestamps {writer:?}) left {}",
                    txn.start_ts,
                    shown(read.value.as_ref()),
                    read.key,
                    shown(expected)
                )));
            }
        }
    }
}

/// For each point in time, the highest timestamp that any client had received by then.
struct Received(Vec<(Duration, u64)>);

impl Received {
    fn new(timestamps: impl Iterator<Item = (Duration, u64)>) -> Self {
        let (mut timestamps, mut highest) = (Vec::from_iter(timestamps), 0);
        timestamps.sort_unstable();
        for (_, ts) in &mut timestamps {
            highest = highest.max(*ts);
            *ts = highest;
        }
        Received(timestamps)
    }

    fn before(&self, moment: Duration) -> u64 {
        let count = self.0.partition_point(|(at, _)| *at < moment);
        self.0[..count].last().map_or(0, |(_, ts)| *ts)
    }
}

fn check_real_time(transactions: &[TxnRecord], found: &mut Vec<Anomaly>) {
    let commit_of = |txn: &TxnRecord| match txn.outcome {
        Outcome::Committed(ts) if !txn.writes.is_empty() => Some((txn.commit?, ts)),
        _ => None,
    };
    let all = || transactions.iter();
    let starts = Received::new(all().filter_map(|txn| Some((txn.begin?.1, txn.start_ts))));
    let commits = Received::new(all().filter_map(commit_of).map(|((_, at), ts)| (at, ts)));
    for txn in transactions {
        let (Some((began, _)), start_ts) = (txn.begin, txn.start_ts) else {
            continue;
        };
        let (started, committed) = (starts.before(began), commits.before(began));
        if start_ts <= started || start_ts < committed {
            found.push(Anomaly::RealTime(format!(
                "transaction {start_ts} began after start timestamp {started} and commit timestamp {committed} \
                 had been returned"
            )));
        }
        if let Some(((called, _), commit_ts)) = commit_of(txn)
            && txn.has_strict_order
            && commit_ts < commits.before(called)
        {
            found.push(Anomaly::RealTime(format!(
                "transaction {start_ts} committed at {commit_ts} after commit timestamp {} had been returned",
                commits.before(called)
            )));
        }
    }
}
