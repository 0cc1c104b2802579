//! Lists applications' locks, for the HTTP API.

use std::time::Duration;

use bytes::Bytes;

use super::lease::{Lease, is_lock, is_place};
use super::{LockHolder, Snapshot, TxnResult};
use crate::Scan;

/// Maximum size of the keys and values that a list reads, including those that are not locks.
const READ_BYTES_MAX: usize = 4 << 20;

/// The locks under a prefix at one timestamp.
#[derive(Debug, Default)]
pub struct LockList {
    /// The live locks, by key.
    pub holders: Vec<(Bytes, LockHolder)>,
    /// The time until the first of the live locks expires without a commit.
    pub expires_in: Option<Duration>,
    /// Whether the list of locks is incomplete, because the prefix has more data than one call
    /// reads.
    pub is_cut: bool,
}

/// Lists the locks whose keys start with `prefix`, and ignores other values.
///
/// # Errors
/// Same as [`Snapshot::scan`].
pub async fn list_locks(snapshot: &Snapshot, prefix: &[u8]) -> TxnResult<LockList> {
    let (now, mut list, mut bytes) = (snapshot.timestamp(), LockList::default(), 0);
    let mut pages = snapshot.pages(Scan::prefix(prefix))?;
    while let Some(page) = pages.next_items().await? {
        for item in page {
            bytes += item.key.len() + item.value.len();
            let lease = Lease::decode(&item.value, item.is_lock);
            let is_held =
                |lease: &Lease| lease.is_live(now) && is_lock(&item) && !is_place(&item.key);
            let Some(lease) = lease.filter(is_held) else {
                continue;
            };
            if !lease.ends_by_deletion() {
                let left = lease.expires_in(now);
                list.expires_in = Some(list.expires_in.map_or(left, |first| first.min(left)));
            }
            list.holders.push((item.key, lease.holder(now)));
        }
        list.is_cut = bytes > READ_BYTES_MAX;
        if list.is_cut {
            break;
        }
    }
    Ok(list)
}
