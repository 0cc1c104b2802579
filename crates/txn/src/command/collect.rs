//! One slice (a bounded step) of garbage collection: deletes records that no read at or after the
//! safe point can see.
//!
//! The scan runs backward, so it sees a key's versions oldest first. A put is deleted once a later
//! change hides it. A delete marker is deleted only after the older versions that it hides have
//! been deleted. Reads therefore return correct results no matter where a slice ends.
//!
//! GC needs no latches, because no command writes a record at or before the safe point.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_storage::Direction;
use strata_storage::keys::mvcc_key;

use crate::error::Result;
use crate::mvcc::{Batch, Reader, Write, WriteKind, user_key};
use crate::timestamp::Timestamp;

/// Maximum number of records that one slice of a GC pass reads.
const SLICE_RECORDS: usize = 4096;
/// A slice of a GC pass ends once its deletions total this many bytes.
const SLICE_BYTES: usize = 64 << 10;
/// Maximum number of a key's versions above the safe point that the scan steps over one by one. If
/// the key has more, the scan seeks to the next key.
const NEWER_STEPS_MAX: usize = 16;

/// The progress of a GC pass over a region.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pass {
    /// The engine key at which the backward scan resumes (exclusive), or `None` to start at the end
    /// of the region.
    before: Option<Vec<u8>>,
    /// The user key that is being scanned. `prefix` is its engine key without the timestamp.
    key: Bytes,
    prefix: Vec<u8>,
    /// The newest put that the scan has seen for the current key.
    visible: Option<(Timestamp, Write)>,
    /// The timestamp of the oldest record after the safe point. Until the safe point reaches this
    /// timestamp, another GC pass would have nothing to delete.
    pub oldest_kept: Option<Timestamp>,
    pub deleted: u64,
    /// The number of keys whose remaining versions were skipped because of a corrupt record.
    pub corrupt: u64,
    pub is_done: bool,
}

pub(crate) fn collect(
    reader: &Reader<'_>,
    mut pass: Pass,
    safe_point: Timestamp,
) -> Result<(Batch, Pass)> {
    let (mut batch, mut records) = (reader.batch(), 0);
    let is_full =
        |batch: &Batch, records: usize| records >= SLICE_RECORDS || batch.bytes >= SLICE_BYTES;
    while !pass.is_done && !is_full(&batch, records) {
        let mut span = reader.span(b"", b"");
        if let Some(before) = pass.before.take() {
            span.end = span.end.min(before);
        }
        let mut newer = 0;
        reader.writes(&span, Direction::Backward, |prefix, ts, stored| {
            records += 1;
            if prefix != pass.prefix {
                prefix.clone_into(&mut pass.prefix);
                (pass.key, pass.visible, newer) = (user_key(prefix)?, None, 0);
            }
            let skips_key = if ts > safe_point {
                pass.oldest_kept = Some(pass.oldest_kept.map_or(ts, |oldest| oldest.min(ts)));
                newer += 1;
                newer > NEWER_STEPS_MAX
            } else {
                !pass.visit(&mut batch, ts, stored)
            };
            if !skips_key && !is_full(&batch, records) {
                return Ok(Continue(()));
            }
            pass.before = Some(mvcc_key(&pass.key, (!skips_key).then_some(ts.0)));
            Ok(Break(()))
        })?;
        pass.is_done = pass.before.is_none();
    }
    Ok((batch, pass))
}

impl Pass {
    /// Handles one of the key's records at or before the safe point. Records arrive oldest first.
    /// Returns false if the record is corrupt. The caller then skips the rest of the key's records,
    /// because it cannot tell which versions the corrupt record hides.
    fn visit(&mut self, batch: &mut Batch, ts: Timestamp, stored: &[u8]) -> bool {
        let Some(write) = Write::decode(stored) else {
            self.corrupt += 1;
            return false;
        };
        let keeps_hidden = planted!(MarkerDeletedFirst) && write.kind == WriteKind::Delete;
        if let Some((hidden_ts, hidden)) =
            self.visible.take_if(|_| write.is_change() && !keeps_hidden)
        {
            batch.delete_write(&self.key, hidden_ts, &hidden);
            self.deleted += 1;
        }
        if write.kind == WriteKind::Put {
            self.visible = Some((ts, write));
        } else {
            batch.delete_write(&self.key, ts, &write);
            self.deleted += 1;
        }
        true
    }
}
