//! Checks that the conditions of each write held at its commit timestamp. The versions are those
//! that the stores have applied, so puts with an unknown outcome are checked too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use strata_checker::txn_history::CommitKind;
use strata_client::Timestamp;

use super::{LOCKS, REGISTERS};
use crate::checks::violation::Violation;
use crate::txn::stored::parse_content;

/// What a request requires of a key.
#[derive(Clone, Debug)]
pub(super) enum Claim {
    Version(Bytes, Option<Timestamp>),
    Lock(Bytes, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed(u64),
    /// A check failed.
    Failed,
    /// An error promised that nothing was written.
    Aborted,
    Unknown,
}

#[derive(Debug)]
pub(super) struct Request {
    pub claims: Vec<Claim>,
    pub key: Bytes,
    pub is_put: bool,
    pub outcome: Outcome,
}

#[derive(Debug)]
struct Lease {
    token: u64,
    expires_ms: u64,
}

impl Lease {
    fn parse(value: &[u8]) -> Self {
        let json: Value = serde_json::from_slice(value).expect("a lock is JSON");
        let token = json["token"].as_str().expect("a token");
        Lease {
            token: token.parse().expect("a decimal token"),
            expires_ms: json["expires_ms"].as_u64().expect("an expiry"),
        }
    }
}

/// The values of a key by commit timestamp.
type Versions = BTreeMap<u64, Option<Bytes>>;

#[derive(Default)]
pub(in crate::txn) struct ConditionModel {
    requests: Vec<Request>,
    versions: BTreeMap<Bytes, Versions>,
    violations: Vec<Violation>,
    /// The tokens that a holder has tried to release.
    pub(super) released: BTreeSet<u64>,
    /// The lock, the token and the true time of each hold on which a holder has relied.
    pub(super) holds: Vec<(Bytes, u64, Range<Duration>)>,
    /// The tokens with a record that does not expire, because the cluster level was too low.
    unmarked: BTreeSet<u64>,
    pub(super) counts: BTreeMap<&'static str, u64>,
}

impl ConditionModel {
    pub(super) fn count(&mut self, situation: &'static str) {
        *self.counts.entry(situation).or_default() += 1;
    }

    pub(super) fn begin(&mut self, request: Request) -> usize {
        self.requests.push(request);
        self.requests.len() - 1
    }

    pub(super) fn end(&mut self, number: usize, outcome: Outcome) {
        self.requests[number].outcome = outcome;
    }

    /// Records an applied write record. All values are short, so it contains its value.
    pub(in crate::txn) fn on_commit(
        &mut self,
        key: Bytes,
        ts: u64,
        kind: CommitKind,
        record: &Bytes,
    ) {
        let (expires_at_ms, value) = parse_content(record);
        if expires_at_ms == 0 && value.starts_with(b"{") {
            self.unmarked.insert(Lease::parse(&value).token);
        }
        let value = match kind {
            CommitKind::Put => Some(value),
            CommitKind::Delete => None,
            CommitKind::Lock => return,
        };
        self.versions.entry(key).or_default().insert(ts, value);
    }

    /// Must be called after all transactions are resolved.
    pub(in crate::txn) fn check(&mut self) -> Vec<Violation> {
        for (number, request) in std::mem::take(&mut self.requests).iter().enumerate() {
            self.check_request(number, request);
        }
        for number in REGISTERS..REGISTERS + LOCKS {
            let versions = self.versions.remove(&super::key(number));
            self.check_lock(versions.unwrap_or_default());
        }
        self.check_holds();
        std::mem::take(&mut self.violations)
    }

    /// Checks that no marked lock has passed on while its holder relied on it, whatever the clocks did.
    fn check_holds(&mut self) {
        let holds = std::mem::take(&mut self.holds);
        for (lock, token, time) in &holds {
            if self.released.contains(token) || self.unmarked.contains(token) {
                continue;
            }
            self.count("marked holds");
            let mut later = holds
                .iter()
                .filter(|next| next.0 == lock && next.1 > *token);
            if let Some(next) = later.find(|next| next.2.start < time.end) {
                self.report(format!("two holders: {next:?} during {token} at {time:?}"));
            }
        }
    }

    fn report(&mut self, detail: String) {
        self.violations.push(Violation::Condition(detail));
    }

    fn check_request(&mut self, number: usize, request: &Request) {
        let written = request.is_put.then(|| Bytes::from(number.to_string()));
        let versions = self.versions.get(&request.key).into_iter().flatten();
        let mut commits = Vec::from_iter(
            versions
                .filter(|(_, value)| **value == written)
                .map(|(ts, _)| *ts),
        );
        // Only its timestamp identifies a deletion.
        commits.retain(|ts| request.is_put || request.outcome == Outcome::Committed(*ts));
        match (request.outcome, &commits[..]) {
            (Outcome::Committed(reported), [stored]) if reported == *stored => {}
            (Outcome::Failed | Outcome::Aborted, []) => {}
            (Outcome::Unknown, [] | [_]) => self.count("unknown outcomes"),
            _ => self.report(format!("{request:?} has committed at {commits:?}")),
        }
        for ts in commits {
            for claim in &request.claims {
                self.check_claim(request, claim, ts);
            }
        }
    }

    fn check_claim(&mut self, request: &Request, claim: &Claim, ts: u64) {
        let (Claim::Version(key, _) | Claim::Lock(key, _)) = claim;
        let latest = self
            .versions
            .get(key)
            .and_then(|versions| versions.range(..ts).next_back());
        let current = latest.and_then(|(ts, value)| Some((*ts, value.clone()?)));
        let (holds, anomaly) = match claim {
            Claim::Version(_, expected) => {
                self.count(if expected.is_some() {
                    "checked versions"
                } else {
                    "checked absences"
                });
                let holds = current.as_ref().map(|(ts, _)| *ts) == expected.map(|ts| ts.version());
                (
                    holds,
                    if *key == request.key {
                        "lost update"
                    } else {
                        "write skew"
                    },
                )
            }
            Claim::Lock(_, token) => {
                self.count("fenced writes");
                let holder = current.as_ref().map(|(_, value)| Lease::parse(value).token);
                (holder == Some(*token), "stale token")
            }
        };
        if !holds {
            self.report(format!(
                "{anomaly}: {request:?} commits at {ts}, when {key:?} has {current:?}"
            ));
        }
    }

    /// Checks that tokens rise, and that only a release ends a lock before its expiry.
    fn check_lock(&mut self, versions: Versions) {
        let mut previous: Option<Lease> = None;
        let mut last_token = 0;
        for (ts, value) in versions {
            let next = value.as_deref().map(Lease::parse);
            if let Some(new) = &next {
                let is_valid = match &previous {
                    Some(old) if old.token == new.token => new.expires_ms >= old.expires_ms,
                    Some(old) => {
                        self.count("expired locks");
                        new.token > old.token
                            && Timestamp::from_version(ts).physical as u64 >= old.expires_ms
                    }
                    None => new.token > last_token,
                };
                if !is_valid {
                    self.report(format!(
                        "{new:?} replaces {previous:?} at {ts}, after token {last_token}"
                    ));
                }
                last_token = new.token;
            } else if let Some(old) = previous.filter(|old| !self.released.contains(&old.token)) {
                self.count("deleted expired locks");
                if (Timestamp::from_version(ts).physical as u64) < old.expires_ms {
                    self.report(format!("{old:?} is deleted at {ts}, before its expiry"));
                }
            }
            previous = next;
        }
    }
}
