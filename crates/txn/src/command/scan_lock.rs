//! KvScanLock: the locks of a range up to a start timestamp.

use std::ops::ControlFlow::{Break, Continue};

use prost::Message;
use strata_proto::kvrpcpb::{LockInfo, ScanLockRequest};
use strata_storage::Direction;

use super::ResponseSize;
use crate::error::Result;
use crate::mvcc::Reader;

pub(crate) fn scan_lock(
    reader: &Reader<'_>,
    request: &ScanLockRequest,
    bytes_max: usize,
) -> Result<Vec<LockInfo>> {
    let (mut locks, mut size) = (Vec::new(), ResponseSize::new(reader, bytes_max));
    let span = reader.span(&request.start_key, &request.end_key);
    reader.locks(&span, Direction::Forward, |key, lock| {
        let lock = lock?;
        if lock.start_ts.0 > request.max_version {
            return Ok(Continue(()));
        }
        let info = lock.into_info(key);
        size.add(info.encoded_len())?;
        locks.push(info);
        Ok(if locks.len() == request.limit as usize {
            Break(())
        } else {
            Continue(())
        })
    })?;
    Ok(locks)
}
