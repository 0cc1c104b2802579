//! KvCheckSecondaryLocks: an async commit has succeeded if and only if all its keys are prewritten.
//! A key that is not prewritten is rolled back here, so that the outcome cannot change afterwards.

use bytes::Bytes;
use strata_proto::kvrpcpb::CheckSecondaryLocksResponse;

use super::rollback::{rollback_lock, rollback_missing};
use crate::error::Result;
use crate::mvcc::{Batch, Reader};
use crate::timestamp::{SafePoints, Timestamp};

/// Checks the transaction's keys. If all keys are prewritten, the response contains their locks. If
/// the transaction has committed, it contains the commit timestamp. If the transaction is rolled
/// back, it contains neither.
pub(crate) fn check_secondary_locks(
    reader: &Reader<'_>,
    keys: &[Bytes],
    start_ts: Timestamp,
    safe: SafePoints,
) -> Result<(Batch, CheckSecondaryLocksResponse)> {
    let (mut batch, mut response) = (reader.batch(), CheckSecondaryLocksResponse::default());
    for key in keys {
        match reader.own_lock(key, start_ts)? {
            Some(lock) if !lock.is_pessimistic() => {
                response.locks.push(lock.into_info(key.clone()));
                continue;
            }
            Some(lock) => rollback_lock(reader, &mut batch, key, &lock, safe)?,
            None => {
                response.commit_ts = rollback_missing(reader, &mut batch, key, start_ts, safe)?
                    .unwrap_or_default()
                    .0
            }
        }
        response.locks.clear();
        break;
    }
    Ok((batch, response))
}
