//! Finds the writes that a resumed undo would discard, and that its first run has not seen.
//!
//! An undo writes only the values of its target time. If a key has changed since the first run began,
//! and still differs from that time, a client has therefore written it. Comparing values would miss a
//! client that has deleted a restored key again, so this module reads the changes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use strata_client::TxnError;
use strata_client::txn::feed::{Feed, FeedOptions, FeedPage, FeedPosition, FeedRange, Sink};

use crate::cluster::Cluster;
use crate::{Error, Result, Space};

/// The keys that no change has named so far.
struct Unwritten {
    keys: BTreeSet<Bytes>,
    /// Later commits are ignored, because a write of the interrupted run may still have been in flight.
    until: u64,
}

impl Sink for Unwritten {
    type Error = Error;

    async fn page(&mut self, page: FeedPage) -> Result<()> {
        for change in page.changes {
            if change.commit_ts <= self.until {
                self.keys.remove(&change.key);
            }
        }
        Ok(())
    }
}

/// Counts the `keys` that were written after `since`, up to `until`. The caller has read them at
/// `until`, which has resolved their locks.
pub(super) async fn count_written(
    cluster: &Cluster,
    space: Space,
    keys: BTreeSet<Bytes>,
    (since, until): (u64, u64),
) -> Result<u64> {
    let Some((first, last)) = keys.first().zip(keys.last()) else {
        return Ok(0);
    };
    let range = FeedRange {
        space: space as i32,
        start: first.clone(),
        end: [last, &b"\0"[..]].concat().into(),
    };
    let position = FeedPosition {
        resolved_ts: since,
        ..FeedPosition::default()
    };
    let options = FeedOptions {
        journal_time: Duration::ZERO,
        recopies_all_versions: false,
        ..FeedOptions::default()
    };
    let (count, mut unwritten) = (keys.len(), Unwritten { keys, until });
    let mut feed = Feed::new(cluster.txn.clone(), vec![range], position, options);
    if !feed.round(&mut unwritten).await?.is_complete {
        return Err(TxnError::Unavailable("cannot read the latest changes".into()).into());
    }
    Ok((count - unwritten.keys.len()) as u64)
}
