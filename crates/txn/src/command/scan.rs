//! KvScan: the values of a range at a timestamp, in either direction.

use std::ops::ControlFlow::Continue;

use bytes::Bytes;
use prost::Message;
use strata_proto::kvrpcpb::KvPair;
use strata_raftstore::KeyRanges;
use strata_storage::Direction;

use super::ResponseSize;
use super::get::locked_pair;
use crate::error::Result;
use crate::mvcc::{ReadAt, Reader, Span, Visibility, is_hidden, scan_versions, stop_if};

/// The keys in `[start, end)`; an empty `end` is unbounded.
pub(crate) struct Scan {
    pub start: Bytes,
    pub end: Bytes,
    pub direction: Direction,
    pub limit: usize,
    pub key_only: bool,
    pub need_commit_ts: bool,
    /// The start of the range of which this scan is a page.
    pub whole_start: Bytes,
    /// If set, keys outside these ranges are skipped, and do not count towards the limit.
    pub within: Option<KeyRanges>,
}

/// Returns the first `limit` pairs. If a lock blocks the read of a key, the lock is returned in
/// place of the value, and counts towards the limit.
pub(crate) fn scan(
    reader: &Reader<'_>,
    scan: &Scan,
    read: &ReadAt,
    bytes_max: usize,
) -> Result<Vec<KvPair>> {
    let mut size = ResponseSize::new(reader, bytes_max);
    let mut scan_part = |(start, end): (&[u8], &[u8]), limit| {
        scan_span(
            reader,
            (scan, reader.span(start, end), limit),
            read,
            &mut size,
        )
    };
    let Some(ranges) = &scan.within else {
        return scan_part((&scan.start, &scan.end), scan.limit);
    };
    let mut pairs = Vec::new();
    for part in ranges.clip(
        &scan.start,
        &scan.end,
        scan.direction == Direction::Backward,
    ) {
        pairs.append(&mut scan_part(part, scan.limit - pairs.len())?);
    }
    Ok(pairs)
}

/// Scans one span of the requested range, and returns its first `limit` pairs.
fn scan_span(
    reader: &Reader<'_>,
    (scan, mut span, limit): (&Scan, Span, usize),
    read: &ReadAt,
    size: &mut ResponseSize,
) -> Result<Vec<KvPair>> {
    if limit == 0 {
        return Ok(Vec::new());
    }
    let mut add = |pairs: &mut Vec<KvPair>, pair: KvPair| {
        size.add(pair.encoded_len())?;
        pairs.push(pair);
        Ok(stop_if(pairs.len() >= limit))
    };
    let mut values = Vec::new();
    scan_versions(
        reader,
        span.clone(),
        scan.direction,
        read.ts,
        |key, commit_ts, write| {
            if !write.is_live(read.clock_ms) || is_hidden(&key, write.mark, &scan.whole_start) {
                return Ok(Continue(()));
            }
            let (strata_expires_at_ms, strata_is_lock) =
                (write.visible_expiry_ms(), write.is_lease());
            let value = if scan.key_only {
                None
            } else {
                reader.value_of(&key, write)?
            };
            add(
                &mut values,
                KvPair {
                    key,
                    value: value.unwrap_or_default(),
                    commit_ts: if scan.need_commit_ts { commit_ts.0 } else { 0 },
                    strata_expires_at_ms,
                    strata_is_lock,
                    error: None,
                },
            )
        },
    )?;
    if let Some(last) = values.get(limit - 1) {
        span.stop_at(&last.key, scan.direction);
    }
    let mut pairs = Vec::new();
    reader.locks(&span, scan.direction, |key, lock| {
        let lock = lock?;
        // Return the lock even if its transaction is known to be committed. The client then rereads
        // the key with a get, which returns the lock's value.
        match lock.visibility(&key, read) {
            _ if is_hidden(&key, lock.mark, &scan.whole_start) => Ok(Continue(())),
            Visibility::Ignored => Ok(Continue(())),
            Visibility::Committed | Visibility::Blocks => add(&mut pairs, locked_pair(key, lock)),
        }
    })?;
    if pairs.is_empty() {
        return Ok(values);
    }
    pairs.append(&mut values);
    // The sort is stable, so a key's lock stays before its value, and `dedup_by` keeps the lock.
    pairs.sort_by(|a, b| match scan.direction {
        Direction::Forward => a.key.cmp(&b.key),
        Direction::Backward => b.key.cmp(&a.key),
    });
    pairs.dedup_by(|later, earlier| later.key == earlier.key);
    pairs.truncate(limit);
    Ok(pairs)
}
