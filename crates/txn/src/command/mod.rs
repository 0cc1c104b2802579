//! One file per command. Each is a pure function from a snapshot and a request to a response and a
//! [`Batch`](crate::mvcc::Batch) of changes.
//!
//! A command that fails changes nothing. Every command is idempotent, because clients resend it
//! when a response is lost. Commands assume that the service has validated the request, and holds
//! the latches of the keys that they write.

pub(crate) mod changes;
pub(crate) mod check_secondary_locks;
pub(crate) mod check_txn_status;
pub(crate) mod collect;
pub(crate) mod commit;
pub(crate) mod expire;
pub(crate) mod get;
mod guard;
pub(crate) mod heartbeat;
pub(crate) mod inspect;
pub(crate) mod pessimistic_lock;
pub(crate) mod prewrite;
pub(crate) mod resolve_lock;
pub(crate) mod rollback;
pub(crate) mod scan;
pub(crate) mod scan_lock;

use crate::error::Result;
use crate::mvcc::Reader;

/// Enforces the size limit of a response. If the response is too large, the call fails. Truncating
/// it would be unsafe, because clients would take it to be complete. The first item is always
/// accepted, so that any value can be read.
pub(crate) struct ResponseSize {
    region_id: u64,
    bytes: usize,
    bytes_max: usize,
}

impl ResponseSize {
    pub(crate) fn new(reader: &Reader<'_>, bytes_max: usize) -> Self {
        ResponseSize {
            region_id: reader.region.id,
            bytes: 0,
            bytes_max,
        }
    }

    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        let is_first = self.bytes == 0;
        self.bytes += bytes;
        if is_first || self.bytes <= self.bytes_max {
            return Ok(());
        }
        let (region_id, limit_bytes) = (self.region_id, self.bytes_max as u64);
        Err(strata_raftstore::Error::ResponseTooLarge {
            region_id,
            limit_bytes,
        }
        .into())
    }
}
