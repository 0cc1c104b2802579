//! Finds the writes that clients have made since an undo was interrupted. Resuming the undo would
//! discard them, although the user has not seen them in its first preview.
//!
//! An undo writes only the values of its target time. If a key has changed since the first run began,
//! and still differs from that time, a client has therefore written it. Comparing values would miss a
//! client that has deleted a restored key again, so this module reads the changes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use strata_client::TxnError;
use strata_client::internal::feed::{Feed, FeedOptions, FeedPage, FeedPosition, FeedRange, Sink};
use strata_keys::successor;

use crate::cluster::Cluster;
use crate::{Error, Result, Space};

/// The keys that a resumed undo would overwrite, and for which no write since its first run began
/// has been found so far. Keys are removed as the change feed reports writes to them.
struct Unwritten {
    keys: BTreeSet<Bytes>,
    /// The last timestamp at which a commit is taken for a client's write since the interruption. A
    /// later commit may be a delayed write of the
    /// interrupted undo itself, and must not be mistaken for a client's.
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
        end: successor(last).into(),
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
