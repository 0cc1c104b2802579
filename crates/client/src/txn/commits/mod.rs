//! Lists the commits that have changed a key or a prefix, newest first, so that a user can find the
//! time to which to undo.
//!
//! Stores order versions by key, and then by time. A page of a key's history therefore costs only
//! that page. A page of a prefix's history needs a scan of the whole prefix, during which the
//! commits are counted, and only the newest are retained.

mod scan;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::feed::FeedChange;
use super::past::HistoryLimit;
use super::{PastRead, Time, TxnClient, TxnResult};
use crate::{Scan, Timestamp};
use scan::VersionScan;

/// A page of a key's versions ends with the value that reaches this size.
const PAGE_BYTES: usize = 1 << 20;
/// The largest deletion is sought among this many of the newest commits that have deletions.
const DELETING_COMMITS_MAX: usize = 100_000;

/// What was committed to some keys at one timestamp. Concurrent transactions can share a timestamp,
/// and then count as one commit.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The commit timestamp.
    pub ts: Timestamp,
    /// Number of keys that it wrote.
    pub puts: u64,
    /// Number of keys that it deleted.
    pub deletions: u64,
    /// The first of these keys.
    pub key: Bytes,
    /// The new value, for a put that [`TxnClient::versions`] lists.
    pub value: Option<Bytes>,
}

impl Commit {
    fn count(&mut self, change: &FeedChange) {
        self.puts += u64::from(change.value.is_some());
        self.deletions += u64::from(change.value.is_none());
    }
}

/// A page of the history of a key or a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commits {
    /// Newest first.
    pub items: Vec<Commit>,
    /// For a prefix, the commit with the most deletions in this and all older pages, and their
    /// number. Only the newest 100,000 commits with deletions are compared.
    pub most_deletions: Option<(Timestamp, u64)>,
    /// The earliest time at which the keys can be read.
    pub begins: Timestamp,
    /// Why they cannot be read earlier.
    pub cause: HistoryLimit,
    /// The time of the next page, if there is one.
    pub next: Option<Timestamp>,
}

impl Commits {
    /// Returns the last timestamp before a commit, if the keys can still be read at it.
    pub fn before(&self, commit: Timestamp) -> Option<Timestamp> {
        (commit > self.begins).then(|| preceding(commit))
    }

    /// Creates a page of `limit` items. One more item shows that a next page exists.
    async fn confirm(past: PastRead, mut items: Vec<Commit>, limit: usize) -> TxnResult<Self> {
        let (begins, cause) = past.beginning;
        past.confirm().await?;
        let has_more = items.len() > limit;
        items.truncate(limit);
        Ok(Self {
            next: items
                .last()
                .filter(|_| has_more)
                .map(|last| preceding(last.ts)),
            items,
            most_deletions: None,
            begins,
            cause,
        })
    }
}

fn preceding(commit: Timestamp) -> Timestamp {
    Timestamp::from_version(commit.version().saturating_sub(1))
}

impl TxnClient {
    /// Lists the versions of a key up to the time `at`, newest first. A page has up to `limit`
    /// versions, but at least one, and about 1 MiB of values. This needs only a read grant.
    ///
    /// The last version may precede [`Commits::begins`]. It is then the key's state at that time.
    ///
    /// # Errors
    /// Same as [`PastRead::begin`] and [`PastRead::confirm`], and [`super::TxnError::Locked`] if a
    /// transaction that may commit up to `at` does not end in time. The call may be repeated after
    /// [`super::TxnError::Unavailable`], which it also returns if garbage collection overtakes it.
    pub async fn versions(&self, key: &[u8], at: Time, limit: usize) -> TxnResult<Commits> {
        let range = Scan::range(key, strata_keys::successor(key));
        let past = PastRead::begin(self, &range, at).await?;
        let (mut scan, mut limit) = (VersionScan::new(&past), limit.max(1));
        scan.request.all_versions = true;
        scan.request.records_max = limit.saturating_add(1).try_into().unwrap_or(0);
        let (mut items, mut bytes) = (Vec::<Commit>::new(), 0);
        'pages: while let Some(changes) = scan.next_page().await? {
            for change in changes {
                let mut commit = self.empty_commit(&change);
                commit.count(&change);
                // Without a copy, a small value would keep its whole response in memory.
                commit.value = change.value.as_deref().map(Bytes::copy_from_slice);
                bytes += commit.value.as_ref().map_or(0, Bytes::len);
                items.push(commit);
                if items.len() > limit || change.commit_ts <= scan.request.from_ts {
                    break 'pages;
                }
                if bytes >= PAGE_BYTES {
                    limit = items.len();
                }
            }
            // Rollbacks and locks count as records too, and a key may have many between its versions.
            scan.request.records_max = scan.request.records_max.saturating_mul(2);
        }
        Commits::confirm(past, items, limit).await
    }

    /// Lists the commits up to the time `at` that have changed keys with `prefix`, newest first. A
    /// page has up to `limit` commits, but at least one. This needs only a read grant.
    ///
    /// Each call scans all versions of these keys, but its memory does not depend on their number.
    ///
    /// # Errors
    /// Same as [`Self::versions`].
    pub async fn commits(&self, prefix: &[u8], at: Time, limit: usize) -> TxnResult<Commits> {
        let past = PastRead::begin(self, &Scan::prefix(prefix), at).await?;
        let (mut scan, limit) = (VersionScan::new(&past), limit.max(1));
        scan.request.skips_values = true;
        let (mut newest, mut deletions) = (BTreeMap::new(), BTreeMap::new());
        let until_ts = past.timestamp().version();
        while let Some(changes) = scan.next_page().await? {
            for change in changes.iter().filter(|one| one.commit_ts <= until_ts) {
                let commit = newest.entry(change.commit_ts);
                commit
                    .or_insert_with(|| self.empty_commit(change))
                    .count(change);
                retain_newest(&mut newest, limit.saturating_add(1));
                if change.value.is_none() {
                    *deletions.entry(change.commit_ts).or_insert(0) += 1;
                    retain_newest(&mut deletions, DELETING_COMMITS_MAX);
                }
            }
        }
        let most = deletions.into_iter().max_by_key(|(_, count)| *count);
        let items = newest.into_values().rev().collect();
        Ok(Commits {
            most_deletions: most.map(|(ts, count)| (Timestamp::from_version(ts), count)),
            ..Commits::confirm(past, items, limit).await?
        })
    }

    fn empty_commit(&self, first: &FeedChange) -> Commit {
        Commit {
            ts: Timestamp::from_version(first.commit_ts),
            puts: 0,
            deletions: 0,
            key: Bytes::copy_from_slice(&self.api.user_key(&first.key)),
            value: None,
        }
    }
}

/// Removes the oldest commit of a map that has one too many. If more keys of that commit follow, it
/// is still the oldest and is removed again, so no partial count remains.
fn retain_newest<T>(commits: &mut BTreeMap<u64, T>, count: usize) {
    if commits.len() > count {
        commits.pop_first();
    }
}
