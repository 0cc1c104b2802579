//! Keeps an import from giving a lock a second holder.
//!
//! An export contains the records of locks. Written back, an old record would end the current hold without
//! a word, or give the lock back to a holder that has released it.

use std::collections::BTreeSet;

use bytes::Bytes;
use strata_client::Transaction;
use strata_client::internal::is_held;
use strata_client::txn::TxnResult;

use crate::commands::kv::rows::Row;
use crate::{output, text};

/// Maximum number of keys that one warning names.
const NAMED_MAX: usize = 10;

/// Returns the keys of the rows that are locks, and are held according to the row or to the cluster.
pub async fn spared(txn: &Transaction, rows: &[(u64, Row)]) -> TxnResult<BTreeSet<Bytes>> {
    let now = txn.start_timestamp();
    let (mut spared, mut expired) = (BTreeSet::new(), Vec::new());
    for (_, row) in rows {
        match is_held(&row.value, now) {
            Some(true) => spared.extend([row.key.clone()]),
            Some(false) => expired.push(row.key.clone()),
            None => {}
        }
    }
    if !expired.is_empty() {
        let current = txn.batch_get(&expired).await?.into_iter();
        let held = current.filter(|(_, value)| is_held(value, now) == Some(true));
        spared.extend(held.map(|(key, _)| key));
    }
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
    (!spared.is_empty()).then(|| format!("warning: skipped {count} of locks in use: {names}{more}"))
}
