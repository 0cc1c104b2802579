//! Keeps an import from giving a lock a second holder.
//!
//! The output of a scan contains the records of locks. Written back, an old record would end the current
//! hold without a word, or give the lock back to a holder that has released it.

use std::collections::BTreeSet;

use bytes::Bytes;
use strata_client::TxnClient;
use strata_client::internal::{expired_lock, is_unmarked_lock};
use strata_client::txn::TxnResult;

use crate::commands::kv::rows::Row;
use crate::{output, text};

/// Maximum number of keys that one warning names.
const NAMED_MAX: usize = 10;

/// Returns the keys of the rows that are locks.
pub async fn spared(client: &TxnClient, rows: &[(u64, Row)]) -> TxnResult<BTreeSet<Bytes>> {
    let now = client.timestamp().await?;
    let (mut spared, mut similar) = (BTreeSet::new(), Vec::new());
    for (_, row) in rows {
        if is_unmarked_lock(&row.value, now) {
            spared.insert(row.key.clone());
        } else if expired_lock(&row.value).is_some() {
            similar.push(row.key.clone());
        }
    }
    // After a restore, a lock's token can be ahead of the clock. Only the key's mark then identifies it.
    let current = client.snapshot(now).items(&similar, usize::MAX).await?;
    let locks = current.into_iter().flatten().filter(|item| item.is_lock);
    spared.extend(locks.map(|item| item.key));
    Ok(spared)
}

/// Names the keys that a batch has spared, if any.
pub fn warning(spared: &BTreeSet<Bytes>) -> Option<String> {
    let names = Vec::from_iter(spared.iter().take(NAMED_MAX).map(|key| text::escape(key)));
    let count = output::count(spared.len() as u64, "row");
    let more = if spared.len() > NAMED_MAX {
        ", ..."
    } else {
        ""
    };
    let names = names.join(", ");
    (!spared.is_empty()).then(|| format!("warning: skipped {count} of locks: {names}{more}"))
}
