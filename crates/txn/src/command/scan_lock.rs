//! KvScanLock: lists the locks in a range, for transactions that started at or before
//! `max_version`.

use prost::Message;
use strata_proto::kvrpcpb::{LockInfo, ScanLockRequest};
use strata_raftstore::KeyRanges;
use strata_storage::Direction;

use super::ResponseSize;
use crate::error::Result;
use crate::mvcc::{Reader, stop_if};

/// Returns locks in key order, up to the request's limit. Locks that lie outside `within` or that
/// `is_shown` rejects are skipped, and do not count towards the limit.
pub(crate) fn scan_lock(
    reader: &Reader<'_>,
    request: &ScanLockRequest,
    (within, is_shown): (&KeyRanges, &dyn Fn(&LockInfo) -> bool),
    bytes_max: usize,
) -> Result<Vec<LockInfo>> {
    let (mut locks, mut size) = (Vec::new(), ResponseSize::new(reader, bytes_max));
    let is_full = |locks: &[LockInfo]| request.limit > 0 && locks.len() == request.limit as usize;
    for (start, end) in within.clip(&request.start_key, &request.end_key, false) {
        reader.locks(&reader.span(start, end), Direction::Forward, |key, lock| {
            let info = lock?.into_info(key);
            if info.lock_version <= request.max_version && is_shown(&info) {
                size.add(info.encoded_len())?;
                locks.push(info);
            }
            Ok(stop_if(is_full(&locks)))
        })?;
        if is_full(&locks) {
            break;
        }
    }
    Ok(locks)
}
