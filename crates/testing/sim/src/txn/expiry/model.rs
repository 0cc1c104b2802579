//! Checks expiry and counters against the versions that the stores have applied.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_checker::txn_history::CommitKind;
use strata_txn::Timestamp;

use super::{ACCOUNTS, BOUND, LOGINS, RATE, key};
use crate::checks::violation::Violation;
use crate::txn::stored::{parse_content, parse_write};

#[derive(Clone, Debug)]
struct Version {
    start_ts: u64,
    /// `None` for a deletion.
    value: Option<Bytes>,
    expires_at_ms: u64,
}

impl Version {
    fn has_expired(&self, ts: u64) -> bool {
        self.value.is_some() && (1..=Timestamp(ts).physical_ms()).contains(&self.expires_at_ms)
    }

    fn value_at(&self, ts: u64) -> Option<&Bytes> {
        self.value.as_ref().filter(|_| !self.has_expired(ts))
    }
}

fn number(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| {
        String::from_utf8_lossy(value).parse().expect("a counter")
    })
}

#[derive(Default)]
pub(in crate::txn) struct ExpiryModel {
    /// Each key's versions, by commit timestamp.
    keys: BTreeMap<Bytes, BTreeMap<u64, Version>>,
    /// What clients have seen of a key at a timestamp.
    reads: Vec<(Bytes, u64, Option<Bytes>)>,
    /// The sums that clients were told, each with its commit timestamp.
    pub(super) sums: Vec<(Bytes, u64, i64)>,
    pub(super) counts: BTreeMap<&'static str, u64>,
}

impl ExpiryModel {
    pub(super) fn count(&mut self, situation: &'static str) {
        *self.counts.entry(situation).or_default() += 1;
    }

    pub(super) fn on_read(&mut self, key: Bytes, ts: u64, value: Option<Bytes>) {
        self.reads.push((key, ts, value));
    }

    pub(in crate::txn) fn on_commit(&mut self, key: Bytes, commit_ts: u64, stored: &Bytes) {
        let ((kind, start_ts), (expires_at_ms, value)) =
            (parse_write(stored), parse_content(stored));
        let value = match kind {
            Some(CommitKind::Put) => Some(value),
            Some(CommitKind::Delete) => None,
            _ => return,
        };
        let version = Version {
            start_ts,
            value,
            expires_at_ms,
        };
        self.keys.entry(key).or_default().insert(commit_ts, version);
    }

    /// Describes a key that expires, and has not been deleted yet.
    pub(in crate::txn) fn undeleted(&self) -> Option<String> {
        self.keys.iter().find_map(|(key, versions)| {
            let (_, last) = versions.last_key_value()?;
            let remains = last.value.is_some() && last.expires_at_ms != 0;
            remains.then(|| format!("no deletion of {key:?} follows {last:?}"))
        })
    }

    pub(in crate::txn) fn check(&mut self) -> Option<Violation> {
        let checked = self.check_versions().and_then(|()| self.check_reads());
        checked.err().map(Violation::Expiry)
    }

    fn version_at(&self, key: &Bytes, ts: u64) -> Option<&Version> {
        Some(self.keys.get(key)?.range(..=ts).next_back()?.1)
    }

    fn check_reads(&mut self) -> Result<(), String> {
        for (key, ts, sum) in &self.sums {
            let version = self.keys.get(key).and_then(|versions| versions.get(ts));
            if version.map(|version| number(version.value.as_ref())) != Some(*sum) {
                return Err(format!(
                    "wrong sum: {key:?} is {sum} at {ts}, but has {version:?}"
                ));
            }
        }
        for (key, ts, found) in std::mem::take(&mut self.reads) {
            let version = self.version_at(&key, ts);
            if version.and_then(|version| version.value_at(ts)) != found.as_ref() {
                return Err(format!(
                    "wrong read: {key:?} is {found:?} at {ts}, after {version:?}"
                ));
            }
            if version.is_some_and(|version| version.has_expired(ts)) {
                self.count("reads before the deletion");
            }
        }
        Ok(())
    }

    fn check_versions(&mut self) -> Result<(), String> {
        for (key, versions) in self.keys.clone() {
            let mut previous = None;
            for (ts, version) in &versions {
                let judged = self.judge(key[key.len() - 1], previous, *ts, version);
                self.count(judged.map_err(|fault| {
                    format!("{fault}: {key:?} has {version:?} at {ts}, after {previous:?}")
                })?);
                previous = Some(version);
            }
        }
        Ok(())
    }

    /// Returns the situation that a version stands for, or what is wrong with it.
    fn judge(
        &self,
        of: u8,
        previous: Option<&Version>,
        ts: u64,
        version: &Version,
    ) -> Result<&'static str, &'static str> {
        let require = |holds: bool, fault| if holds { Ok(()) } else { Err(fault) };
        let Some(value) = &version.value else {
            let put = previous.filter(|put| put.expires_at_ms == version.expires_at_ms);
            require(
                put.is_some_and(|put| put.has_expired(ts)),
                "early or repeated expiry",
            )?;
            return Ok("expiries");
        };
        let has_no_event = previous.is_some_and(|put| put.has_expired(version.start_ts));
        require(!has_no_event, "expiry without a deletion")?;
        let old = previous.and_then(|previous| previous.value_at(ts));
        if of < LOGINS {
            // Each put has its own value, so only a renewal repeats one.
            let mut earlier = self.keys[&key(of)].range(..ts);
            if !earlier.any(|(_, earlier)| earlier.value == version.value) {
                return Ok("puts");
            }
            require(old == Some(value), "revived key")?;
            return Ok("renewals");
        }
        let (old, sum) = (number(old), number(Some(value)));
        require(sum.abs() <= BOUND, "sum beyond its bounds")?;
        if of == RATE {
            require(sum == old + 1, "wrong sum")?;
            let is_fixed =
                old == 0 || previous.is_some_and(|put| put.expires_at_ms == version.expires_at_ms);
            require(is_fixed && version.expires_at_ms != 0, "moved window")?;
            return Ok("limited requests");
        }
        let balance = |account| {
            number(
                self.version_at(&key(account), ts)
                    .and_then(|it| it.value.as_ref()),
            )
        };
        require(
            sum.abs_diff(old) == 1 && ACCOUNTS.map(balance).iter().sum::<i64>() == 0,
            "wrong sum",
        )?;
        Ok("transfers")
    }
}
