//! Finds the version of each key in a span that a read sees. Locks are the caller's concern.
//!
//! Stepping to the next record is much cheaper than a seek. So the scanner steps through the versions of a key, and
//! seeks past it only if it has many.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use strata_storage::Direction;

use super::{Reader, Span, Write, WriteKind};
use crate::error::{Error, Result};
use crate::timestamp::Timestamp;

/// Versions of one key that cost about as much as a seek.
const STEPS_MAX: usize = 16;

/// The key that the scan has reached.
#[derive(Default)]
struct Current {
    /// Its engine key without a timestamp.
    prefix: Vec<u8>,
    steps: usize,
    /// The newest visible put or deletion so far.
    found: Option<Write>,
}

/// Visits each key that has a value at `ts`, with the put that wrote it.
pub(crate) fn scan_versions(
    reader: &Reader<'_>,
    mut span: Span,
    direction: Direction,
    ts: Timestamp,
    mut visit: impl FnMut(Bytes, Write) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let mut finish = |current: &mut Current| match current.found.take() {
        Some(write) if write.kind == WriteKind::Put => {
            visit(reader.user_key(&current.prefix)?, write)
        }
        _ => Ok(Continue(())),
    };
    // A forward scan meets the newest version first, and a backward scan last.
    let is_decided = |current: &Current| direction == Direction::Forward && current.found.is_some();
    loop {
        let (mut current, mut flow) = (Current::default(), Continue(()));
        reader.writes(&span, direction, |prefix, commit_ts, stored| {
            if prefix != current.prefix {
                flow = finish(&mut current)?;
                if flow.is_break() {
                    return Ok(flow);
                }
                prefix.clone_into(&mut current.prefix);
                current.steps = 0;
            }
            if commit_ts <= ts && !is_decided(&current) {
                let Some(write) = Write::decode(stored) else {
                    return Err(Error::corrupt("write record", &reader.user_key(prefix)?));
                };
                if write.is_change() {
                    current.found = Some(write);
                }
            }
            current.steps += 1;
            Ok(if current.steps > STEPS_MAX {
                Break(())
            } else {
                Continue(())
            })
        })?;
        if flow.is_break() || current.steps <= STEPS_MAX {
            return finish(&mut current).map(drop);
        }
        let key = reader.user_key(&current.prefix)?;
        if !is_decided(&current) {
            current.found = reader.last_change(&key, ts)?.map(|(_, write)| write);
        }
        if finish(&mut current)?.is_break() {
            return Ok(());
        }
        span.skip_past(&key, direction);
    }
}
