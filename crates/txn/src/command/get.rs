//! KvGet and KvBatchGet: the last value that was committed at or before a timestamp.

use bytes::Bytes;
use prost::Message;
use strata_proto::kvrpcpb::KvPair;

use super::ResponseSize;
use crate::error::{Result, locked};
use crate::mvcc::{Lock, ReadAt, Reader, Visibility, Write};
use crate::timestamp::Timestamp;

/// Returns a pair for each key that has a value or a blocking lock.
pub(crate) fn get(
    reader: &Reader<'_>,
    keys: &[Bytes],
    read: &ReadAt,
    need_commit_ts: bool,
    bytes_max: usize,
) -> Result<Vec<KvPair>> {
    let (mut pairs, mut size) = (Vec::new(), ResponseSize::new(reader, bytes_max));
    for key in keys {
        if let Some(pair) = get_one(reader, key, read, need_commit_ts)? {
            size.add(pair.encoded_len())?;
            pairs.push(pair);
        }
    }
    Ok(pairs)
}

fn get_one(
    reader: &Reader<'_>,
    key: &Bytes,
    read: &ReadAt,
    need_commit_ts: bool,
) -> Result<Option<KvPair>> {
    let lock = reader.lock(key)?;
    let change = match lock.map(|lock| (lock.visibility(key, read), lock)) {
        None | Some((Visibility::Ignored, _)) => reader.last_change(key, read.ts)?,
        Some((Visibility::Committed, lock)) if !need_commit_ts => {
            Some((Timestamp::ZERO, Write::commit(lock, false)))
        }
        Some((_, lock)) => return Ok(Some(locked_pair(key.clone(), lock))),
    };
    let Some((commit_ts, write)) = change.filter(|(_, write)| write.is_live(read.clock_ms)) else {
        return Ok(None);
    };
    let (strata_expires_at_ms, strata_is_lock) = (write.visible_expiry_ms(), write.is_lease());
    Ok(reader.value_of(key, write)?.map(|value| KvPair {
        key: key.clone(),
        value,
        commit_ts: if need_commit_ts { commit_ts.0 } else { 0 },
        strata_expires_at_ms,
        strata_is_lock,
        error: None,
    }))
}

pub(crate) fn locked_pair(key: Bytes, lock: Lock) -> KvPair {
    KvPair {
        error: Some(Box::new(locked(lock.into_info(key.clone())))),
        key,
        ..KvPair::default()
    }
}
