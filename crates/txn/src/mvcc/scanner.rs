//! Scans a span, and finds the visible version of each key. The caller must check for locks.
//!
//! Stepping to the next record is much cheaper than a seek. So the scanner steps through the
//! versions of a key, and seeks past the key only if the key has many versions. If N consecutive
//! keys had many versions, a forward scan seeks directly to each of the next N keys, without
//! stepping.

use std::ops::ControlFlow::{self, Continue};

use bytes::Bytes;
use strata_storage::Direction;
use strata_storage::keys::mvcc_key;

use super::{Reader, Span, Write, WriteKind, stop_if, user_key};
use crate::error::{Error, Result};
use crate::timestamp::Timestamp;

/// Stepping over this many versions costs about as much as a seek.
const STEPS_MAX: usize = 16;
/// The scanner switches from stepping to seeking once this many consecutive keys each had more than
/// `STEPS_MAX` versions.
const RUN_MIN: usize = 4;
/// Maximum number of keys that the scanner finds by seeking before it tries stepping again.
const SOUGHT_MAX: usize = 64;

/// The key that the scan has reached.
#[derive(Default)]
struct Current {
    /// The engine key, without a timestamp.
    prefix: Vec<u8>,
    steps: usize,
    /// The newest visible put or deletion so far.
    found: Option<(Timestamp, Write)>,
}

/// Calls `visit` for each key that has a value at `ts`, and passes the put record that wrote the
/// value, with its commit timestamp.
pub(crate) fn scan_versions(
    reader: &Reader<'_>,
    mut span: Span,
    direction: Direction,
    ts: Timestamp,
    mut visit: impl FnMut(Bytes, Timestamp, Write) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let mut finish = |prefix: &[u8], found: Option<(Timestamp, Write)>| match found {
        Some((commit_ts, write)) if write.kind == WriteKind::Put => {
            visit(user_key(prefix)?, commit_ts, write)
        }
        _ => Ok(Continue(())),
    };
    // A forward scan sees a key's newest version first, so the first visible version is the result.
    // A backward scan sees the newest version last.
    let is_decided = |current: &Current| direction == Direction::Forward && current.found.is_some();
    let mut run = 0;
    loop {
        let (mut current, mut flow) = (Current::default(), Continue(()));
        reader.writes(&span, direction, |prefix, commit_ts, stored| {
            if prefix != current.prefix {
                if current.steps > 0 {
                    run = 0;
                }
                flow = finish(&current.prefix, current.found.take())?;
                if flow.is_break() {
                    return Ok(flow);
                }
                prefix.clone_into(&mut current.prefix);
                current.steps = 0;
            }
            if commit_ts <= ts && !is_decided(&current) {
                let Some(write) = Write::decode(stored) else {
                    return Err(Error::corrupt("write record", &user_key(prefix)?));
                };
                if write.is_change() {
                    current.found = Some((commit_ts, write));
                }
            }
            current.steps += 1;
            Ok(stop_if(current.steps > STEPS_MAX))
        })?;
        if flow.is_break() || current.steps <= STEPS_MAX {
            return finish(&current.prefix, current.found.take()).map(drop);
        }
        let key = user_key(&current.prefix)?;
        if !is_decided(&current) {
            current.found = reader.last_change(&key, ts)?;
        }
        if finish(&current.prefix, current.found.take())?.is_break() {
            return Ok(());
        }
        span.skip_past(&key, direction);
        run += 1;
        if direction == Direction::Forward && run >= RUN_MIN {
            let keys = run.min(SOUGHT_MAX);
            if seek_versions(reader, &mut span, ts, keys, &mut finish)?.is_break() {
                return Ok(());
            }
            run += keys;
        }
    }
}

/// Reads at most `keys` keys from the start of `span`, with one seek per key. Advances the start of
/// `span` past the keys that were read.
fn seek_versions(
    reader: &Reader<'_>,
    span: &mut Span,
    ts: Timestamp,
    mut keys: usize,
    mut finish: impl FnMut(&[u8], Option<(Timestamp, Write)>) -> Result<ControlFlow<()>>,
) -> Result<ControlFlow<()>> {
    let mut flow = Continue(());
    reader.seek_writes(&span.clone(), |prefix, commit_ts, stored| {
        if prefix != span.start {
            // The scan has reached a new key. The previous key has either been handled, or has no
            // version that the read can see.
            prefix.clone_into(&mut span.start);
            let Some(left) = keys.checked_sub(1) else {
                return Ok(None);
            };
            keys = left;
        }
        let key = user_key(prefix)?;
        if commit_ts > ts {
            return Ok(Some(mvcc_key(&key, Some(ts.0))));
        }
        // Stop seeking at a lock, rollback or corrupt record. The caller handles it by stepping.
        let Some(write) = Write::decode(stored).filter(Write::is_change) else {
            return Ok(None);
        };
        flow = finish(prefix, Some((commit_ts, write)))?;
        span.skip_past(&key, Direction::Forward);
        Ok((keys > 0 && flow.is_continue()).then(|| span.start.clone()))
    })?;
    Ok(flow)
}
