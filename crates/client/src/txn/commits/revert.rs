//! Reverts one commit, or brings back deleted keys, while the application keeps running.
//!
//! An undo returns a whole range to an earlier time, and so discards correct writes too. These calls
//! use ordinary transactions instead, which conflict with any write that they have not seen.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_keys::successor;
use strata_proto::refusal::NEEDS_LEVEL;

use super::preceding;
use super::scan::VersionScan;
use crate::txn::feed::FeedChange;
use crate::txn::lease::is_lock;
use crate::txn::retries::Locking;
use crate::txn::{Item, PastRead, Time, Transaction, TxnClient, TxnError, TxnResult};
use crate::{Scan, Timestamp};

/// Maximum number of keys of a commit. A revert is one transaction, which is buffered in memory.
const KEYS_MAX: usize = 100_000;
/// Maximum size of their values at one time, for the same reason.
const VALUE_BYTES_MAX: usize = 256 << 20;

/// A key that a commit has put or deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changed {
    /// The key.
    pub key: Bytes,
    /// The start timestamp of the transaction. Concurrent transactions can share a commit timestamp.
    pub transaction: u64,
    /// When the key was last put or deleted, which may be that commit.
    pub latest: Timestamp,
}

/// Lists the keys of a range that were committed at a timestamp, in order, as of `now`.
///
/// # Errors
/// Same as [`TxnClient::versions`], plus [`TxnError::InvalidArgument`] above 100,000 keys.
pub async fn changed_keys(
    client: &TxnClient,
    range: &Scan,
    commit: Timestamp,
    now: Timestamp,
) -> TxnResult<Vec<Changed>> {
    let mut found = Vec::new();
    let visit = |change: &FeedChange, newest: &FeedChange| {
        if change.commit_ts != commit.version() {
            return Ok(());
        }
        if found.len() == KEYS_MAX {
            return Err(TxnError::InvalidArgument(format!(
                "the commit has over {KEYS_MAX} keys: select some with --prefix"
            )));
        }
        found.push(Changed {
            key: Bytes::copy_from_slice(&client.api.user_key(&change.key)),
            transaction: change.start_ts,
            latest: Timestamp::from_version(newest.commit_ts),
        });
        Ok(())
    };
    visit_changes(client, range, preceding(commit), now, visit).await?;
    Ok(found)
}

/// Passes each change after `since` to `visit`, with the newest change of its key. The changes have no
/// values, and include all up to `now`. They are in key order, and each key's newest first.
async fn visit_changes(
    client: &TxnClient,
    range: &Scan,
    since: Timestamp,
    now: Timestamp,
    mut visit: impl FnMut(&FeedChange, &FeedChange) -> TxnResult<()>,
) -> TxnResult<()> {
    let past = PastRead::begin(client, range, Time::At(since.version())).await?;
    let present = PastRead::begin(client, range, Time::At(now.version())).await?;
    let mut scan = VersionScan::new(&present);
    (scan.request.from_ts, scan.request.skips_values) = (since.version(), true);
    let mut newest = None::<FeedChange>;
    while let Some(changes) = scan.next_page().await? {
        for change in changes {
            if change.start_ts == 0 {
                let message = NEEDS_LEVEL.about("reading single commits", "17: upgrade all nodes");
                return Err(TxnError::Refused(message));
            }
            newest.take_if(|newest| newest.key != change.key);
            visit(&change, newest.get_or_insert_with(|| change.clone()))?;
        }
    }
    past.confirm().await
}

/// Which commit to revert, and how.
#[derive(Debug, Clone, Copy)]
pub struct Revert {
    /// The commit timestamp.
    pub commit: Timestamp,
    /// The start timestamp of the transaction. It is needed if several share the commit timestamp.
    pub transaction: Option<u64>,
    /// The keys that have changed since the commit are reverted too, if that was up to this time. A
    /// user cannot have agreed to discard later changes.
    pub overwrites_until: Timestamp,
    /// Whether to write nothing.
    pub is_dry_run: bool,
}

/// What a revert has done with each key of the commit, except those that were already as before it.
#[derive(Debug, Default)]
pub struct Reverted {
    /// The keys that have returned to their state before the commit.
    pub keys: Vec<Bytes>,
    /// Those among them that had changed since the commit.
    pub overwritten: Vec<Bytes>,
    /// The keys that stay, because they have changed since the commit.
    pub superseded: Vec<Bytes>,
    /// Applications' locks, which stay as they are.
    pub locks: Vec<Bytes>,
    /// The revert's own commit timestamp and start timestamp, unless it has written nothing.
    pub commit: Option<(Timestamp, u64)>,
}

/// Reverts a commit's keys within `range`, in one transaction.
///
/// # Errors
/// Same as [`changed_keys`] and [`Transaction::commit`], plus [`TxnError::InvalidArgument`] unless
/// exactly one transaction is selected.
pub async fn revert(client: &TxnClient, range: &Scan, revert: Revert) -> TxnResult<Reverted> {
    let attempt = |txn| try_revert(txn, range, revert);
    client.retry_conflicts(Locking::Never, attempt).await
}

async fn try_revert(mut txn: Transaction, range: &Scan, revert: Revert) -> TxnResult<Reverted> {
    let (client, now) = (txn.snapshot.client.clone(), txn.start_timestamp());
    let before = preceding(revert.commit);
    let past = PastRead::begin(&client, range, Time::At(before.version())).await?;
    let mut changed = changed_keys(&client, range, revert.commit, now).await?;
    changed.retain(|one| {
        revert
            .transaction
            .is_none_or(|start| start == one.transaction)
    });
    let invalid = |message: &str| Err(TxnError::InvalidArgument(message.into()));
    let Some(first) = changed.first() else {
        return invalid("no selected key was committed at that version: see `strata txn history`");
    };
    if changed
        .iter()
        .any(|one| one.transaction != first.transaction)
    {
        return invalid(
            "several transactions have committed at that version: list them with `strata txn show`, and choose one with --transaction",
        );
    }
    let keys = Vec::from_iter(changed.iter().map(|one| one.key.clone()));
    let old = client
        .snapshot(before)
        .items(&keys, VALUE_BYTES_MAX)
        .await?;
    let current = txn.snapshot.items(&keys, VALUE_BYTES_MAX).await?;
    past.confirm().await?;
    let mut done = Reverted::default();
    for ((Changed { key, latest, .. }, old), current) in changed.into_iter().zip(old).zip(current) {
        let old = old.filter(|old| is_unexpired(old.expires_at_ms, now));
        let state = |item: &Item| (item.value.clone(), item.expires_at_ms);
        if old.as_ref().map(state) == current.as_ref().map(state) {
            continue;
        }
        // Writing a lock would revive an old token, and deleting one would evict its holder.
        if old.iter().chain(&current).any(is_lock) {
            done.locks.push(key);
            continue;
        }
        if latest > revert.commit.max(revert.overwrites_until) {
            done.superseded.push(key);
            continue;
        }
        if latest > revert.commit {
            done.overwritten.push(key.clone());
        }
        match old {
            Some(old) => txn.put_until(&key, old.value, old.expires_at_ms).await?,
            None => txn.delete(&key).await?,
        }
        done.keys.push(key);
    }
    if !revert.is_dry_run && !done.keys.is_empty() {
        done.commit = Some((txn.commit().await?, now.version()));
    }
    Ok(done)
}

/// Gives each key of `range` that existed at `time`, and whose last change is a deletion up to `until`,
/// its value of that time. A key keeps its last TTL, and one that has expired stays away. Passes these
/// keys to `visit`. Each page of keys is one transaction, so a repeated call resumes.
///
/// # Errors
/// Same as [`PastRead::begin`] and [`Transaction::commit`].
pub async fn bring_back(
    client: &TxnClient,
    range: &Scan,
    (time, until): (Timestamp, Timestamp),
    is_dry_run: bool,
    mut visit: impl FnMut(Bytes),
) -> TxnResult<()> {
    let past = PastRead::begin(client, range, Time::At(time.version())).await?;
    let snapshot = client.snapshot(time);
    let mut pages = snapshot.pages(range.clone())?;
    while let Some(page) = pages.next_items().await? {
        let attempt = |txn| try_bring_back(txn, &page, (time, until), is_dry_run);
        let keys = client.retry_conflicts(Locking::Never, attempt).await?;
        keys.into_iter().for_each(&mut visit);
    }
    past.confirm().await
}

async fn try_bring_back(
    mut txn: Transaction,
    page: &[Item],
    (time, until): (Timestamp, Timestamp),
    is_dry_run: bool,
) -> TxnResult<Vec<Bytes>> {
    let (client, now) = (txn.snapshot.client.clone(), txn.start_timestamp());
    let range = Scan::range(&page[0].key, successor(&page[page.len() - 1].key));
    // The deleted keys by their index, each with the expiry time of its last put since `time`.
    let mut deleted = BTreeMap::<usize, Option<u64>>::new();
    let visit = |change: &FeedChange, newest: &FeedChange| {
        let key = client.api.user_key(&change.key);
        if newest.value.is_none()
            && newest.commit_ts <= until.version()
            && let Ok(index) = page.binary_search_by(|old| old.key.cmp(&key))
        {
            let expiry = deleted.entry(index).or_default();
            *expiry = expiry.or(change.value.as_ref().map(|_| change.expires_at_ms));
        }
        Ok(())
    };
    visit_changes(&client, &range, time, now, visit).await?;
    let mut written = Vec::new();
    for (index, expiry) in deleted {
        let old = &page[index];
        let expires_at_ms = expiry.unwrap_or(old.expires_at_ms);
        if is_unexpired(expires_at_ms, now) && !is_lock(old) {
            txn.put_until(&old.key, old.value.clone(), expires_at_ms)
                .await?;
            written.push(Bytes::copy_from_slice(&old.key));
        }
    }
    if !is_dry_run {
        txn.commit().await?;
    }
    Ok(written)
}

fn is_unexpired(expires_at_ms: u64, now: Timestamp) -> bool {
    !(1..=now.physical as u64).contains(&expires_at_ms)
}
