//! Finds the puts that have expired, and deletes their keys.
//!
//! The deletion is a one-phase commit, so watches, histories and garbage collection treat it like
//! any other. Reads do not depend on it, because they compare the expiry time with their own. An
//! application's lock differs: it lasts until its deletion, which [`Downtime`] postpones.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_proto::kvrpcpb::LockInfo;

use crate::error::Result;
use crate::mvcc::{Batch, Reader, Span, Write, WriteKind, split_timestamp, user_key};
use crate::timestamp::Timestamp;
use crate::uptime::Downtime;

/// Maximum number of index entries in a [`Piece`]. One due key costs a scan of its piece, and each
/// piece costs the leader a timer.
const PIECE_ENTRIES_MAX: usize = 64;
/// Maximum number of index entries that one survey reads.
const SURVEY_ENTRIES_MAX: usize = 32_768;
/// Maximum number of due puts that one survey returns.
pub(crate) const DUE_MAX: usize = 1024;

/// A put that expires, identified by its key and commit timestamp.
pub(crate) type Put = (Bytes, Timestamp);

/// A range of the index that begins at an engine key, with its earliest expiry time.
pub(crate) type Piece = (Vec<u8>, u64);

/// What a scan of the index has found.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub due: Vec<Put>,
    /// The scanned spans, in pieces whose times do not count `due`. The time is `u64::MAX` if nothing
    /// else expires, and 0 if the survey did not get to a piece.
    pub pieces: Vec<Piece>,
}

/// Scans spans of the index. Returns due puts until their engine keys total `bytes_max`.
pub(crate) fn survey(
    reader: &Reader<'_>,
    spans: &[Span],
    clock_ms: u64,
    bytes_max: usize,
) -> Result<Survey> {
    let (mut found, mut entries, mut bytes) = (Survey::default(), 0, 0);
    let region = reader.span(b"", b"");
    for span in spans {
        let within = Span {
            start: region.start.clone().max(span.start.clone()),
            end: region.end.clone().min(span.end.clone()),
        };
        let (mut piece, mut length) = ((span.start.clone(), u64::MAX), 0);
        reader.expiries(&within, |engine_key, time| {
            let is_full =
                entries == SURVEY_ENTRIES_MAX || found.due.len() == DUE_MAX || bytes >= bytes_max;
            if is_full || length == PIECE_ENTRIES_MAX {
                let next = (engine_key.to_vec(), u64::MAX);
                found.pieces.push(std::mem::replace(&mut piece, next));
                length = 0;
            }
            if is_full {
                piece.1 = 0;
                return Ok(Break(()));
            }
            entries += 1;
            if time <= clock_ms {
                let (prefix, commit_ts) = split_timestamp(engine_key)?;
                found.due.push((user_key(prefix)?, commit_ts));
                bytes += engine_key.len();
            } else {
                (piece.1, length) = (piece.1.min(time), length + 1);
            }
            Ok(Continue(()))
        })?;
        found.pieces.push(piece);
    }
    Ok(found)
}

/// What to do with some puts that were due.
#[derive(Debug)]
pub(crate) struct Expired {
    /// The keys to delete, each with its put.
    pub keys: Vec<(Bytes, Write)>,
    /// The lowest timestamp at which they may be deleted.
    pub floor: Timestamp,
    /// The puts that must stay for now, each with the time at which it ends.
    pub kept: Vec<(Put, u64)>,
    /// The expired locks of transactions that keep applications' locks from ending.
    pub blockers: Vec<LockInfo>,
    /// Removes the other puts from the index.
    batch: Batch,
}

/// Decides which puts have expired by `now`, and are still their keys' values.
pub(crate) fn check(
    reader: &Reader<'_>,
    puts: &[Put],
    now: Timestamp,
    downtime: &Downtime,
) -> Result<Expired> {
    let mut expired = Expired {
        keys: Vec::new(),
        floor: now.next(),
        kept: Vec::new(),
        blockers: Vec::new(),
        batch: reader.batch(),
    };
    for (key, commit_ts) in puts {
        let history = reader.history(key)?;
        let latest = reader.latest_change(key, &history)?;
        if let Some((_, put)) = latest.filter(|(ts, put)| ts == commit_ts && put.is_expiring()) {
            let end_ms = match put.is_lease() {
                true => downtime.end_ms(put.start_ts.physical_ms(), put.expires_at_ms),
                false => put.expires_at_ms,
            };
            let is_due = end_ms <= now.physical_ms();
            // A transaction may have seen the value, unless it has locked the key after the expiry.
            let lock = reader.lock(key)?.filter(|lock| {
                !lock.is_pessimistic() || !put.has_expired(lock.for_update_ts.physical_ms())
            });
            if lock.is_some() || !is_due {
                // A holder can die during a renewal or a fenced write. Waiters only read the key, so
                // they would not resolve that transaction.
                let blocker = lock.filter(|lock| is_due && put.is_lease() && lock.is_expired(now));
                (expired.blockers).extend(blocker.map(|lock| lock.into_summary(key.clone())));
                expired.kept.push(((key.clone(), *commit_ts), end_ms));
                continue;
            }
            expired.floor = expired.floor.max(history.newest_ts.next());
            expired.keys.push((key.clone(), put));
        }
        expired.batch.delete_expiry(key, *commit_ts);
    }
    Ok(expired)
}

impl Expired {
    /// Builds the changes. `commit_ts` must be above the timestamp of every read so far.
    pub(crate) fn finish(mut self, start_ts: Timestamp, commit_ts: Timestamp) -> Batch {
        assert!(
            commit_ts >= self.floor,
            "keys expire at {commit_ts}, below the floor {}",
            self.floor
        );
        for (key, put) in self.keys {
            let deletion = Write {
                kind: WriteKind::Delete,
                expires_at_ms: put.expires_at_ms,
                mark: put.mark,
                ..Write::rollback(start_ts)
            };
            self.batch.put_write(&key, commit_ts, &deletion);
        }
        self.batch
    }
}
