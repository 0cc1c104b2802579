//! KvResolveLock and KVPessimisticRollback: commit or remove the locks of transactions whose
//! outcome the caller claims to know.
//!
//! A request without keys covers the whole region. Such a request runs in steps: each step calls
//! [`find`] to get some locks, and [`resolve`] to resolve them under their latches. This keeps Raft
//! entries small, and lets other commands run between the steps.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::LockInfo;
use strata_storage::Direction;

use super::commit::commit_lock;
use super::guard::Guard;
pub(crate) use super::guard::Resolution;
use super::rollback::rollback_lock;
use crate::error::Result;
use crate::mvcc::{Batch, Lock, Reader, SHORT_VALUE_BYTES_MAX};
use crate::timestamp::{SafePoints, Timestamp};

/// Maximum number of locks per step.
pub(crate) const STEP_LOCKS: usize = 256;
/// Once the keys in a step total this many bytes, no more locks are added to the step.
const STEP_KEY_BYTES: usize = 64 << 10;

/// Maps each transaction's start timestamp to its resolution.
pub(crate) type Resolutions = BTreeMap<Timestamp, Resolution>;

/// Who asked for the locks to be resolved. This determines how far the requested outcomes are
/// trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The store itself, after it has determined the transactions' outcomes.
    Store,
    /// An ordinary client. It may be wrong about a transaction's outcome.
    Client,
    /// A client that is running GC. It may be wrong about the outcome, and may also wrongly assume
    /// that the transactions have ended.
    ClientGc,
    /// A client that has only read permission for the keys. It must not abort a live transaction.
    ReadOnlyClient,
}

/// The locks that one step of a region-wide request has found.
pub(crate) struct Found {
    pub locks: Vec<LockInfo>,
    /// The key at which the next step starts, or `None` at the end of the region.
    pub next: Option<Bytes>,
}

/// Finds the first locks at or after `start` that `select` accepts. Corrupt locks are passed to
/// `select` as errors.
pub(crate) fn find(
    reader: &Reader<'_>,
    start: &[u8],
    select: impl Fn(Result<Lock>) -> Result<Option<Lock>>,
) -> Result<Found> {
    let (mut found, mut bytes) = (
        Found {
            locks: Vec::new(),
            next: None,
        },
        0,
    );
    reader.locks(&reader.span(start, b""), Direction::Forward, |key, lock| {
        if found.locks.len() >= STEP_LOCKS || bytes >= STEP_KEY_BYTES {
            found.next = Some(key);
            return Ok(Break(()));
        }
        if let Some(lock) = select(lock)? {
            bytes += key.len();
            found.locks.push(lock.into_summary(key));
        }
        Ok(Continue(()))
    })?;
    Ok(found)
}

/// Returns how many leading keys of `keys` fit in one step. A step must stay within the per-step
/// size limit, and must fit in a Raft entry of `entry_bytes`. The first key is always included.
pub(crate) fn step_len(keys: &[Bytes], entry_bytes: usize) -> usize {
    let mut bytes = 0;
    let fits = |key: &&Bytes| {
        // Estimate the bytes that resolving a key writes: up to three encoded keys, and a write
        // record with a short value.
        bytes += 4 * key.len() + 2 * SHORT_VALUE_BYTES_MAX;
        bytes < entry_bytes.min(8 * STEP_KEY_BYTES)
    };
    keys.iter().take(STEP_LOCKS).take_while(fits).count().max(1)
}

/// Resolves the locks on the sorted `keys`. A key is skipped unless it is locked by a transaction
/// in `resolutions`.
pub(crate) fn resolve(
    reader: &Reader<'_>,
    keys: &[Bytes],
    (resolutions, source): (&Resolutions, Source),
    safe: SafePoints,
) -> Result<Batch> {
    let (mut batch, mut guard) = (reader.batch(), Guard::new(reader, keys));
    for key in keys {
        let Some(mut lock) = reader.lock(key)? else {
            continue;
        };
        let Some(&resolution) = resolutions.get(&lock.start_ts) else {
            continue;
        };
        let is_rollback = resolution == Resolution::Rollback;
        let is_allowed = match (source, resolution) {
            (Source::ReadOnlyClient, _) => {
                guard.defer(key, &lock);
                false
            }
            (Source::Store, _) | (_, Resolution::Release(_)) => true,
            _ if is_rollback && planted!(ResolveTrustsCaller) => true,
            (Source::ClientGc, Resolution::Rollback) => {
                guard.defer(key, &lock);
                false
            }
            _ => guard.allows(key, &lock, resolution)?,
        };
        if !is_allowed {
            continue;
        }
        // Ignore `min_commit_ts` if another key has already decided the outcome. That key is the
        // primary or, in an async commit, a committed secondary. Refusing the commit would leave
        // this lock in place and block GC rounds forever.
        if lock.use_async_commit || lock.primary != key {
            lock.min_commit_ts = Timestamp::ZERO;
        }
        match resolution {
            // Release a pessimistic lock without writing a commit record. The transaction never
            // prewrote this key, and a record here could be mistaken for the transaction's outcome.
            Resolution::Commit(_) if lock.is_pessimistic() => batch.unlock(key),
            Resolution::Commit(commit_ts) => commit_lock(reader, &mut batch, key, lock, commit_ts)?,
            Resolution::Rollback => rollback_lock(reader, &mut batch, key, &lock, safe)?,
            Resolution::Release(up_to) if lock.is_pessimistic() && lock.for_update_ts <= up_to => {
                batch.unlock(key)
            }
            Resolution::Release(_) => {}
        }
    }
    guard.finish(batch)
}
