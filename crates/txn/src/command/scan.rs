//! KvScan: the values of a range at a timestamp, in either direction.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use prost::Message;
use strata_proto::kvrpcpb::KvPair;
use strata_storage::Direction;

use super::ResponseSize;
use super::get::locked_pair;
use crate::error::Result;
use crate::mvcc::{ReadAt, Reader, Visibility, scan_versions};

/// The keys in `[start, end)`; an empty `end` is unbounded.
pub(crate) struct Scan {
    pub start: Bytes,
    pub end: Bytes,
    pub direction: Direction,
    pub limit: usize,
    pub key_only: bool,
}

/// Returns the first `limit` pairs. A blocking lock replaces its key's value, and counts towards
/// the limit.
pub(crate) fn scan(
    reader: &Reader<'_>,
    scan: &Scan,
    read: &ReadAt,
    bytes_max: usize,
) -> Result<Vec<KvPair>> {
    if scan.limit == 0 {
        return Ok(Vec::new());
    }
    let mut span = reader.span(&scan.start, &scan.end);
    let mut size = ResponseSize::new(reader, bytes_max);
    let mut add = |pairs: &mut Vec<KvPair>, pair: KvPair| {
        size.add(pair.encoded_len())?;
        pairs.push(pair);
        Ok(if pairs.len() < scan.limit {
            Continue(())
        } else {
            Break(())
        })
    };
    let mut values = Vec::new();
    scan_versions(
        reader,
        span.clone(),
        scan.direction,
        read.ts,
        |key, write| {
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
                    ..KvPair::default()
                },
            )
        },
    )?;
    if let Some(last) = values.get(scan.limit - 1) {
        span.stop_at(&last.key, scan.direction);
    }
    let mut pairs = Vec::new();
    reader.locks(&span, scan.direction, |key, lock| {
        let lock = lock?;
        // Return the lock even if its transaction is known to be committed. The client then rereads
        // the key with a get, which returns the lock's value.
        match lock.visibility(&key, read) {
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
    pairs.truncate(scan.limit);
    Ok(pairs)
}
