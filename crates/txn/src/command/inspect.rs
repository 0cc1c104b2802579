//! MvccGetByKey and MvccGetByStartTs: the records of one key, for debugging.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_proto::kvrpcpb::{MvccInfo, MvccLock, MvccValue, MvccWrite, Op};
use strata_storage::Direction;

use crate::error::Result;
use crate::mvcc::{Reader, Write, WriteKind, stop_if, user_key};
use crate::timestamp::Timestamp;

/// Maximum number of write records in a response. The newest are returned.
const WRITES_MAX: usize = 1024;
/// Once the long values in a response total this many bytes, further long values are omitted. This
/// keeps the response below the 4 MiB limit of TiKV's Rust client.
const VALUE_BYTES_MAX: usize = 1 << 20;

pub(crate) fn by_key(reader: &Reader<'_>, key: &[u8]) -> Result<MvccInfo> {
    let (mut info, mut long_values) = (MvccInfo::default(), Vec::new());
    if let Some(lock) = reader.lock(key)? {
        long_values.extend(lock.has_long_value().then_some(lock.start_ts));
        info.lock = Some(MvccLock {
            r#type: lock.kind.into(),
            start_ts: lock.start_ts.0,
            primary: lock.primary,
            short_value: lock.short_value.unwrap_or_default(),
            ttl: lock.ttl_ms,
            for_update_ts: lock.for_update_ts.0,
            txn_size: lock.txn_size,
            use_async_commit: lock.use_async_commit,
            secondaries: lock.secondaries,
        });
    }
    reader.versions(
        key,
        (Timestamp::MAX, Timestamp::ZERO),
        |commit_ts, write| {
            long_values.extend(write.has_long_value().then_some(write.start_ts));
            let kind = match write.kind {
                WriteKind::Put => Op::Put,
                WriteKind::Delete => Op::Del,
                WriteKind::Lock => Op::Lock,
                WriteKind::Rollback => Op::Rollback,
            };
            info.writes.push(MvccWrite {
                r#type: kind.into(),
                start_ts: write.start_ts.0,
                commit_ts: commit_ts.0,
                short_value: write.short_value.unwrap_or_default(),
                has_overlapped_rollback: write.has_overlapped_rollback,
            });
            stop_if(info.writes.len() >= WRITES_MAX)
        },
    )?;
    let mut bytes = 0;
    for start_ts in long_values {
        if bytes >= VALUE_BYTES_MAX {
            break;
        }
        let value = reader.long_value(key, start_ts)?;
        bytes += value.len();
        info.values.push(MvccValue {
            start_ts: start_ts.0,
            value,
        });
    }
    Ok(info)
}

/// Returns the first key that a transaction has locked. If it holds no lock, returns the first key
/// that it has written. This may read the whole region.
pub(crate) fn find_key(reader: &Reader<'_>, start_ts: Timestamp) -> Result<Option<Bytes>> {
    let (span, mut found) = (reader.span(b"", b""), None);
    reader.locks(&span, Direction::Forward, |key, lock| {
        found = lock
            .is_ok_and(|lock| lock.start_ts == start_ts)
            .then_some(key);
        Ok(stop_if(found.is_some()))
    })?;
    if found.is_none() {
        reader.writes(&span, Direction::Forward, |prefix, _, stored| {
            if Write::decode(stored).is_none_or(|write| write.start_ts != start_ts) {
                return Ok(Continue(()));
            }
            found = Some(user_key(prefix)?);
            Ok(Break(()))
        })?;
    }
    Ok(found)
}
