//! Lists the commits that have changed a key or a prefix, newest first, so that a user can find the
//! time to which to undo.
//!
//! Stores order versions by key, and then by time. A page of a key's history therefore costs only
//! that page. A page of a prefix's history needs a scan of the whole prefix, during which the
//! commits are counted, and only the newest are retained.

pub(crate) mod ranges;
pub(crate) mod revert;
mod scan;

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_proto::kvrpcpb::StrataMark;

use super::feed::FeedChange;
use super::past::HistoryLimit;
use super::{PastRead, Time, TxnClient, TxnResult};
use crate::{Scan, Timestamp};
use scan::VersionScan;

/// A page of a key's history ends once the values of its versions have this total size.
const PAGE_BYTES: usize = 1 << 20;
/// The history of a prefix names the commit that deleted the most keys. To limit its memory, it
/// compares only this many commits: the newest ones that deleted any key. A page that selects commits
/// by their size likewise examines only this many.
const COMPARED_COMMITS_MAX: usize = 100_000;

/// What was committed to some keys at one timestamp. Concurrent transactions can share a timestamp,
/// and then count as one commit.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The commit timestamp.
    pub ts: Timestamp,
    /// How many keys the commit gave a value, among the keys whose history is listed.
    pub puts: u64,
    /// How many keys the commit deleted, among the keys whose history is listed.
    pub deletions: u64,
    /// How many of those deletions the keys' TTLs have caused.
    pub expired: u64,
    /// The lowest key that the commit wrote or deleted, among the keys whose history is listed.
    pub key: Bytes,
    /// The value that the commit gave the key. Only [`TxnClient::versions`] sets this, and it is
    /// `None` for a deletion.
    pub value: Option<Bytes>,
}

impl Commit {
    fn count(&mut self, change: &FeedChange) {
        self.puts += u64::from(change.value.is_some());
        self.deletions += u64::from(change.value.is_none());
        self.expired += u64::from(change.value.is_none() && change.expires_at_ms != 0);
    }
}

/// A page of the history of a key or a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commits {
    /// The commits on this page of the history, newest first.
    pub items: Vec<Commit>,
    /// In the history of a prefix, the timestamp of the commit that deleted the most keys, and how
    /// many it deleted. The commits of this page and all older pages are compared, but only the
    /// newest 100,000 of those that deleted any key.
    pub most_deletions: Option<(Timestamp, u64)>,
    /// The beginning of the history: the earliest time at which the key or prefix can still be
    /// read.
    pub begins: Timestamp,
    /// Why the key or prefix cannot be read before the time `begins`, such as garbage collection.
    pub cause: HistoryLimit,
    /// The time to pass as `at` in order to list the next page of older commits, or `None` if this
    /// is the last page.
    pub next: Option<Timestamp>,
}

impl Commits {
    /// Returns the last timestamp before a commit, if the keys can still be read at it.
    pub fn before(&self, commit: Timestamp) -> Option<Timestamp> {
        (commit > self.begins).then(|| preceding(commit))
    }

    /// Confirms that the history is still readable, and creates a page from the first `limit`
    /// commits in `items`. If `items` has more, the page says where the next one begins.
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
                // Copy the value. It is a slice of the store's response, and would otherwise keep
                // that whole response in memory.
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
            // The store has returned too few of the key's versions to fill the page. Its limit
            // counts all write records, including those of rollbacks and locks, and a key may have
            // many of those between its versions. So double the limit for the next request.
            scan.request.records_max = scan.request.records_max.saturating_mul(2);
        }
        Commits::confirm(past, items, limit).await
    }

    /// Lists the commits up to the time `at` that have changed keys with `prefix`, newest first. A
    /// page has up to `limit` commits, but at least one. It omits the renewals of locks. This needs only a
    /// read grant.
    ///
    /// Each call scans all versions of these keys, but its memory does not depend on their number.
    ///
    /// # Errors
    /// Same as [`Self::versions`].
    pub async fn commits(&self, prefix: &[u8], at: Time, limit: usize) -> TxnResult<Commits> {
        self.large_commits(prefix, at, limit, 1).await
    }

    /// Like [`Self::commits`], but omits the commits that have changed fewer than `keys_min` of these
    /// keys, apart from expiry. A page examines up to 100,000 commits, so it may be empty although another follows.
    ///
    /// # Errors
    /// Same as [`Self::versions`].
    pub async fn large_commits(
        &self,
        prefix: &[u8],
        at: Time,
        limit: usize,
        keys_min: u64,
    ) -> TxnResult<Commits> {
        let past = PastRead::begin(self, &Scan::prefix(prefix), at).await?;
        let (mut scan, limit) = (VersionScan::new(&past), limit.max(1));
        let examined = if keys_min > 1 {
            COMPARED_COMMITS_MAX
        } else {
            limit
        };
        scan.request.skips_values = true;
        let (mut newest, mut deletions) = (BTreeMap::new(), BTreeMap::new());
        let until_ts = past.timestamp().version();
        while let Some(changes) = scan.next_page().await? {
            let is_listed = |one: &&FeedChange| {
                let is_renewal = one.mark() == StrataMark::Renewal && one.value.is_some();
                one.commit_ts <= until_ts && !is_renewal
            };
            for change in changes.iter().filter(is_listed) {
                let commit = newest.entry(change.commit_ts);
                commit
                    .or_insert_with(|| self.empty_commit(change))
                    .count(change);
                retain_newest(&mut newest, examined.saturating_add(1));
                // An expiry is no mistake, and no undo brings its keys back.
                if change.value.is_none() && change.expires_at_ms == 0 {
                    *deletions.entry(change.commit_ts).or_insert(0) += 1;
                    retain_newest(&mut deletions, COMPARED_COMMITS_MAX);
                }
            }
        }
        // Among equal deletions, the oldest counts, because a script may have deleted page by page.
        let most = deletions.into_iter().rev().max_by_key(|(_, count)| *count);
        let unexamined = (newest.len() > examined)
            .then(|| newest.values().nth(1).map(|last| preceding(last.ts)));
        let is_large = |commit: &Commit| {
            keys_min <= 1 || commit.puts + commit.deletions - commit.expired >= keys_min
        };
        let items = newest
            .into_values()
            .rev()
            .take(examined)
            .filter(is_large)
            .collect();
        let page = Commits::confirm(past, items, limit).await?;
        Ok(Commits {
            most_deletions: most.map(|(ts, count)| (Timestamp::from_version(ts), count)),
            next: page.next.or(unexamined.flatten()),
            ..page
        })
    }

    fn empty_commit(&self, first: &FeedChange) -> Commit {
        Commit {
            ts: Timestamp::from_version(first.commit_ts),
            puts: 0,
            deletions: 0,
            expired: 0,
            key: Bytes::copy_from_slice(&self.api.user_key(&first.key)),
            value: None,
        }
    }
}

/// Removes the oldest commit from `commits` if the map has more than `count`. A scan counts a
/// commit key by key, and may add a removed commit again. That commit is then still the oldest and
/// is removed again, so no commit remains with only some of its keys counted.
fn retain_newest<T>(commits: &mut BTreeMap<u64, T>, count: usize) {
    if commits.len() > count {
        commits.pop_first();
    }
}
