//! Finds the parts of a range that have changed since a time, so that an undo can skip the rest.

use bytes::Bytes;
use strata_keys::{KeyRange, successor};

use super::scan::VersionScan;
use crate::txn::lease::{PLACE_INFIX, is_place};
use crate::txn::{PastRead, Time, TxnClient, TxnResult};
use crate::{Scan, Timestamp};

/// A store looks at thousands of versions for one page. If it finds at most this many changed keys there,
/// a request for each key is cheaper than reading the keys between them.
const SINGLE_KEYS_MAX: usize = 16;

/// Returns ascending ranges that contain each key of `range` with a commit after `since`, up to `now`.
/// They may contain other keys too. The caller must keep garbage collection from passing `since`, and
/// detect erasures.
///
/// # Errors
/// Same as [`TxnClient::versions`].
pub async fn changed_ranges(
    client: &TxnClient,
    range: &Scan,
    since: Timestamp,
    now: Timestamp,
) -> TxnResult<Vec<(Bytes, Bytes)>> {
    let present = PastRead::begin(client, range, Time::At(now.version())).await?;
    let (mut scan, mut ranges) = (VersionScan::new(&present), Vec::new());
    (scan.request.from_ts, scan.request.skips_values) = (since.version(), true);
    while let Some(mut changes) = scan.next_page().await? {
        changes.dedup_by(|next, kept| next.key == kept.key);
        let is_sparse = changes.len() <= SINGLE_KEYS_MAX;
        for part in changes.chunks(if is_sparse { 1 } else { changes.len() }) {
            let [mut first, last] =
                [0, part.len() - 1].map(|at| client.api.user_key(&part[at].key));
            // A scan that begins within the queue of a lock would show its waiters.
            if is_place(&first) {
                first = first
                    .slice(..first.len() - 2 - PLACE_INFIX.len())
                    .max(range.start.clone());
            }
            ranges.push((first.to_vec(), successor(&last)));
        }
    }
    Ok(KeyRange::union(ranges).map(KeyRange::into_pair).collect())
}
