//! Checks a history of transfers and audits by its timestamps.
//!
//! * A transaction starts at or after every commit that returned before it began.
//! * A read returns the last commit at or before its timestamp.
//! * The writers of an account do not overlap, and no two replace the same value.
//! * Every audit finds the opening total.
//!
//! A transfer with an unknown outcome counts as committed once a read has seen it. Its commit timestamp
//! stays unknown, so only its own reads and the audits constrain it.

use std::collections::{BTreeMap, BTreeSet};

/// Number of accounts. It is low so that clients compete for them.
pub const ACCOUNTS: usize = 24;
/// The balance of an account that has never been written.
const OPENING: Balance = Balance {
    amount: 100,
    writer: 0,
};

/// The value of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Balance {
    pub amount: i64,
    /// Start timestamp of the transaction that wrote it.
    pub writer: u64,
}

impl Balance {
    /// Formats the balance, padded with spaces to at least `length` bytes.
    pub fn to_text(self, length: usize) -> String {
        format!("{:length$}", format!("{} {}", self.amount, self.writer))
    }

    /// Parses a stored value. Returns `None` if no transfer could have written it.
    pub fn parse(value: Option<&[u8]>) -> Option<Self> {
        let Some(value) = value else {
            return Some(OPENING);
        };
        let text = std::str::from_utf8(value).ok()?;
        let (amount, writer) = text.trim_end().split_once(' ')?;
        Some(Self {
            amount: amount.parse().ok()?,
            writer: writer.parse().ok()?,
        })
    }
}

/// The record of one transaction.
#[derive(Debug, Clone)]
pub struct Record {
    pub start: u64,
    /// The highest commit timestamp that had been returned when this transaction began.
    pub earlier_commit: u64,
    pub accesses: Vec<Access>,
    pub end: End,
}

/// A read of an account, and the new amount that was written, if any.
#[derive(Debug, Clone)]
pub struct Access {
    pub account: usize,
    /// The read timestamp: the start timestamp, or the timestamp of a pessimistic lock.
    pub at: u64,
    pub read: Option<Balance>,
    pub written: Option<i64>,
}

/// How a transaction ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Committed(u64),
    Failed,
    Unknown,
    /// The transaction read all accounts and wrote nothing.
    Audited,
}

/// Returns a one-line message for each violation.
pub fn violations(records: &[Record]) -> Vec<String> {
    let history = History::new(records);
    let mut found = Vec::new();
    for record in records {
        let mut reasons = Vec::from_iter(check_record(record).err());
        for access in &record.accesses {
            let reason = history.check_read(access).err();
            reasons
                .extend(reason.map(|reason| format!("read account {} {reason}", access.account)));
        }
        let line = |reason| format!("transaction {} {reason}", record.start);
        found.extend(reasons.into_iter().map(line));
    }
    found.extend(history.overlaps());
    found.extend(lost_updates(records));
    found
}

fn check_record(record: &Record) -> Result<(), String> {
    if record.start < record.earlier_commit {
        let commit = record.earlier_commit;
        return Err(format!("began after a commit at {commit} had returned"));
    }
    let accesses = record.accesses.iter();
    match record.end {
        End::Committed(commit) if accesses.clone().any(|access| commit <= access.at) => Err(
            format!("committed at {commit}, which is not after its reads"),
        ),
        End::Audited => {
            let amounts = accesses.filter_map(|access| Some(i128::from(access.read?.amount)));
            let expected = i128::from(OPENING.amount) * record.accesses.len() as i128;
            match amounts.sum::<i128>() {
                total if total == expected => Ok(()),
                total => Err(format!("found a total of {total} instead of {expected}")),
            }
        }
        _ => Ok(()),
    }
}

/// A committed write of an account.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    commit: u64,
    writer: u64,
    /// The timestamp at which the writer read the account.
    since: u64,
}

struct History<'a> {
    by_start: BTreeMap<u64, &'a Record>,
    /// The committed versions of each account, in commit order.
    versions: Vec<Vec<Version>>,
}

impl<'a> History<'a> {
    fn new(records: &'a [Record]) -> Self {
        let mut versions = vec![Vec::new(); ACCOUNTS];
        for record in records {
            if let End::Committed(commit) = record.end {
                for access in &record.accesses {
                    versions[access.account].push(Version {
                        commit,
                        writer: record.start,
                        since: access.at,
                    });
                }
            }
        }
        versions.iter_mut().for_each(|versions| versions.sort());
        let by_start = records
            .iter()
            .map(|record| (record.start, record))
            .collect();
        Self { by_start, versions }
    }

    fn check_read(&self, access: &Access) -> Result<(), String> {
        let at = access.at;
        let read = access
            .read
            .ok_or_else(|| format!("at {at} and got a corrupt value"))?;
        let saw = |what: &str| {
            Err(format!(
                "at {at} and saw transaction {}, {what}",
                read.writer
            ))
        };
        let versions = &self.versions[access.account];
        let last = versions[..versions.partition_point(|version| version.commit <= at)].last();
        let is_current = if read == OPENING {
            last.is_none()
        } else {
            let wrote_it = |write: &&Access| {
                write.account == access.account && write.written == Some(read.amount)
            };
            let writer = self.by_start.get(&read.writer);
            let write = writer.and_then(|writer| writer.accesses.iter().find(wrote_it));
            let (Some(writer), Some(write)) = (writer, write) else {
                return saw("which did not write that value");
            };
            match writer.end {
                End::Failed | End::Audited => return saw("which had failed"),
                End::Committed(commit) if commit > at => return saw("which committed later"),
                End::Committed(_) => last.is_some_and(|last| last.writer == read.writer),
                End::Unknown if write.at >= at => return saw("which committed later"),
                End::Unknown => last.is_none_or(|last| last.commit <= write.at),
            }
        };
        match last {
            Some(last) if !is_current => saw(&format!("missing the commit at {}", last.commit)),
            _ => Ok(()),
        }
    }

    fn overlaps(&self) -> Vec<String> {
        let mut found = Vec::new();
        for (account, versions) in self.versions.iter().enumerate() {
            for pair in versions.windows(2) {
                if pair[1].since < pair[0].commit {
                    found.push(format!(
                        "transactions {} and {} overlap, and both wrote account {account}",
                        pair[0].writer, pair[1].writer
                    ));
                }
            }
        }
        found
    }
}

fn lost_updates(records: &[Record]) -> Vec<String> {
    let reads = records.iter().flat_map(|record| &record.accesses);
    let seen: BTreeSet<u64> = reads
        .filter_map(|access| Some(access.read?.writer))
        .collect();
    let is_committed = |record: &&Record| match record.end {
        End::Committed(_) => true,
        End::Unknown => seen.contains(&record.start),
        End::Failed | End::Audited => false,
    };
    let mut successors = BTreeMap::new();
    let mut found = Vec::new();
    for record in records.iter().filter(is_committed) {
        for Access { account, read, .. } in &record.accesses {
            let replaced = (account, read.map(|read| read.writer));
            if let Some(other) = successors.insert(replaced, record.start) {
                found.push(format!(
                    "transactions {other} and {} replaced the same value of account {account}",
                    record.start
                ));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a transaction on accounts 0 and 1. `reads` holds the (amount, writer) that it read
    /// from each.
    fn record(start: u64, end: End, reads: [(i64, u64); 2]) -> Record {
        let access = |account: usize| {
            let (amount, writer) = reads[account];
            Access {
                account,
                at: start,
                read: Some(Balance { amount, writer }),
                written: (end != End::Audited).then_some(amount + [-1, 1][account]),
            }
        };
        Record {
            start,
            earlier_commit: 0,
            accesses: vec![access(0), access(1)],
            end,
        }
    }

    const UNTOUCHED: [(i64, u64); 2] = [(100, 0), (100, 0)];
    const AFTER_10: [(i64, u64); 2] = [(99, 10), (101, 10)];
    const AFTER_30: [(i64, u64); 2] = [(98, 30), (102, 30)];

    fn valid() -> Vec<Record> {
        vec![
            record(10, End::Committed(20), UNTOUCHED),
            record(15, End::Failed, UNTOUCHED),
            record(16, End::Unknown, UNTOUCHED),
            record(19, End::Audited, UNTOUCHED),
            record(20, End::Audited, AFTER_10),
            record(30, End::Unknown, AFTER_10),
            record(40, End::Committed(50), AFTER_30),
        ]
    }

    #[test]
    fn valid_history_with_unknown_outcomes_passes() {
        assert_eq!(violations(&valid()), [""; 0]);
    }

    #[test]
    fn each_anomaly_is_reported() {
        let audit = |start, reads| record(start, End::Audited, reads);
        let mut late = audit(21, AFTER_10);
        late.earlier_commit = 22;
        let mut corrupt = audit(21, AFTER_10);
        corrupt.accesses[0].read = Balance::parse(Some(b"?"));
        for (anomaly, expected) in [
            (audit(21, UNTOUCHED), "missing the commit at 20"),
            (audit(51, AFTER_10), "missing the commit at 50"),
            (audit(51, AFTER_30), "missing the commit at 50"),
            (audit(18, AFTER_10), "which committed later"),
            (audit(29, AFTER_30), "which committed later"),
            (audit(18, [(99, 15), (101, 15)]), "which had failed"),
            (audit(21, [(98, 10), (102, 10)]), "did not write that value"),
            (audit(35, [(98, 30), (101, 10)]), "a total of 199"),
            (audit(18, [(99, 16), (101, 16)]), "replaced the same value"),
            (record(11, End::Committed(21), UNTOUCHED), "overlap"),
            (
                record(5, End::Committed(5), UNTOUCHED),
                "not after its reads",
            ),
            (late, "began after a commit at 22"),
            (corrupt, "corrupt"),
        ] {
            let found = violations(&[valid(), vec![anomaly]].concat());
            let is_reported = found.iter().any(|line| line.contains(expected));
            assert!(is_reported, "{expected}: {found:?}");
        }
    }
}
