//! KvTxnHeartBeat: extends the TTL of a primary lock, so that other transactions do not roll back a
//! long-running transaction.

use bytes::Bytes;
use strata_proto::kvrpcpb::{KeyError, TxnNotFound};

use crate::error::Result;
use crate::mvcc::{Batch, Reader};
use crate::timestamp::Timestamp;

/// Raises the primary lock's TTL to at least `ttl_ms`, and returns the resulting TTL.
pub(crate) fn heartbeat(
    reader: &Reader<'_>,
    primary: &Bytes,
    start_ts: Timestamp,
    ttl_ms: u64,
) -> Result<(Batch, u64)> {
    let Some(mut lock) = reader.own_lock(primary, start_ts)? else {
        let txn_not_found = Some(TxnNotFound {
            start_ts: start_ts.0,
            primary_key: primary.clone(),
        });
        return Err(KeyError {
            txn_not_found,
            ..KeyError::default()
        }
        .into());
    };
    let mut batch = reader.batch();
    if ttl_ms <= lock.ttl_ms {
        return Ok((batch, lock.ttl_ms));
    }
    lock.ttl_ms = ttl_ms;
    batch.put_lock(primary, lock);
    Ok((batch, ttl_ms))
}
