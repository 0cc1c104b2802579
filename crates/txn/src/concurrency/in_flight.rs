//! Tracks `max_ts` and the in-flight locks, which together make async commit and 1PC safe. `max_ts`
//! is the highest timestamp of any read. A lock is in flight from when a prewrite prepares it until
//! it is applied.
//!
//! Async commit and 1PC take their commit timestamp from the store, not from region 1. A read at
//! `T` must not miss a commit at or before `T`. If the read comes first, it raises `max_ts`, and
//! the prewrite gets a later timestamp. If the prewrite comes first, it adds its locks to the table
//! of in-flight locks, and the read waits until they are applied. One mutex protects both `max_ts`
//! and the table, so these two steps never interleave.
//!
//! A client's timestamp may be ahead of region 1, and a commit above it is invisible until region 1
//! catches up. A client with grants therefore raises `max_ts` only for the keys that it may write.
//! For other keys, the service first raises `max_ts` with a timestamp from region 1.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;
use strata_keys::is_before;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::LockInfo;
use strata_raftstore::KeyRanges;

use crate::mvcc::Api;
use crate::timestamp::Timestamp;

/// The keys that a read covers.
pub(crate) enum KeySet<'a> {
    Keys(&'a [Bytes]),
    /// `[start, end)`; an empty end is unbounded.
    Range(&'a Bytes, &'a Bytes),
}

#[derive(Default)]
pub(crate) struct InFlight(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// The highest timestamp at which this store may have served a read of any key.
    max_ts: Timestamp,
    /// Higher timestamps that apply only to the writable keys of a user. Each timestamp from region
    /// 1 removes the entries that it covers, so only recently active users have one.
    confined: BTreeMap<(Api, KeyRanges), Timestamp>,
    /// The in-flight locks, by API, key and prewrite number. A key can have two entries only during
    /// a split. In that case, one entry belongs to a prewrite for the key's former region. That
    /// prewrite will be refused.
    locks: BTreeMap<(Api, Bytes, u64), Arc<Prewrite>>,
    last_number: u64,
}

struct Prewrite {
    region_id: u64,
    /// The lock's fields, except its key.
    lock: LockInfo,
    ended: Shared<oneshot::Receiver<()>>,
}

/// A guard for a prewrite's in-flight locks. Dropping it removes them from the table, and wakes the
/// reads that wait for them.
pub(crate) struct Entered {
    table: Arc<Mutex<Table>>,
    keys: Vec<(Api, Bytes, u64)>,
    /// The locks' `min_commit_ts`, which is above the timestamp of every read of their keys.
    pub min_commit_ts: Timestamp,
    _ended: oneshot::Sender<()>,
}

/// A lock that a read must wait for.
pub(crate) struct Blocker {
    pub lock: LockInfo,
    /// Completes when the lock is removed from the table. The result is always an error, because
    /// removal is signalled by dropping the sender.
    pub ended: Shared<oneshot::Receiver<()>>,
}

impl Table {
    fn raise(&mut self, api: Api, within: Option<&KeyRanges>, ts: Timestamp) {
        // Do not raise `max_ts` to `Timestamp::MAX`. A read at that timestamp asks for the latest
        // version, and need not be repeatable.
        if ts == Timestamp::MAX || ts <= self.max_ts {
            return;
        }
        let highest = match within.filter(|_| !planted!(MaxTsNotConfined)) {
            Some(ranges) => self.confined.entry((api, ranges.clone())).or_default(),
            None => &mut self.max_ts,
        };
        *highest = ts.max(*highest);
    }

    /// Returns the highest timestamp at which one of these keys may have been read.
    fn max_ts_of(&self, keys: &[(Api, Bytes, u64)]) -> Timestamp {
        let mut highest = self.max_ts;
        for ((api, ranges), ts) in &self.confined {
            if *ts > highest
                && keys
                    .iter()
                    .any(|(of, key, _)| of == api && ranges.contains(key))
            {
                highest = *ts;
            }
        }
        highest
    }
}

impl InFlight {
    /// Raises `max_ts` for the keys in `within`, or for all keys if it is `None`.
    pub(crate) fn raise(&self, api: Api, within: Option<&KeyRanges>, ts: Timestamp) {
        self.0.lock().raise(api, within, ts);
    }

    /// Raises `max_ts` for all keys to a timestamp that region 1 has allocated.
    pub(crate) fn raise_to_allocated(&self, ts: Timestamp) {
        let mut table = self.0.lock();
        table.max_ts = table.max_ts.max(ts);
        table.confined.retain(|_, highest| *highest > ts);
    }

    pub(crate) fn max_ts(&self) -> Timestamp {
        self.0.lock().max_ts
    }

    /// Returns the regions with a lock in flight that may commit at or before `ts`.
    pub(crate) fn regions_up_to(&self, ts: Timestamp) -> BTreeSet<u64> {
        let table = self.0.lock();
        let early = table
            .locks
            .values()
            .filter(|one| one.lock.min_commit_ts <= ts.0);
        early.map(|prewrite| prewrite.region_id).collect()
    }

    /// Like [`InFlight::raise`], but also returns the locks that the read must wait for. A prewrite
    /// blocks the read if it may commit any of these keys at or before `ts`. The result has one
    /// lock for each such prewrite.
    pub(crate) fn begin_read(
        &self,
        (api, region_id): (Api, u64),
        keys: &KeySet<'_>,
        within: Option<&KeyRanges>,
        ts: Timestamp,
    ) -> Vec<Blocker> {
        let mut table = self.0.lock();
        if !planted!(ReadWithoutMaxTs) {
            table.raise(api, within, ts);
        }
        if table.locks.is_empty() || planted!(ReadIgnoresInFlight) {
            return Vec::new();
        }
        let mut blockers = BTreeMap::new();
        let mut search = |start: &Bytes, contains: &dyn Fn(&Bytes) -> bool| {
            let later = table
                .locks
                .range((Bound::Included((api, start.clone(), 0)), Bound::Unbounded));
            for ((_, key, number), prewrite) in
                later.take_while(|((of, key, _), _)| *of == api && contains(key))
            {
                // Ignore the locks of other regions, because a scan's range may extend beyond its
                // region. After a split, this also ignores locks that were added under the key's
                // former region. Ignoring those locks is safe: their prewrites have either been
                // applied already or will be refused.
                if prewrite.region_id == region_id && prewrite.lock.min_commit_ts <= ts.0 {
                    blockers.entry(*number).or_insert_with(|| Blocker {
                        lock: LockInfo {
                            key: key.clone(),
                            ..prewrite.lock.clone()
                        },
                        ended: prewrite.ended.clone(),
                    });
                }
            }
        };
        match *keys {
            KeySet::Keys(keys) => keys
                .iter()
                .for_each(|key| search(key, &|other| other == key)),
            KeySet::Range(start, end) => search(start, &|key| is_before(key, end)),
        }
        blockers.into_values().collect()
    }

    /// Adds a prewrite's locks and computes their `min_commit_ts`, which is at least
    /// `lock.min_commit_ts`. `stale_max_ts` is set only by a planted fault, and is then used
    /// instead of `max_ts`.
    pub(crate) fn enter(
        &self,
        (api, region_id): (Api, u64),
        keys: impl Iterator<Item = Bytes>,
        lock: LockInfo,
        stale_max_ts: Option<Timestamp>,
    ) -> Entered {
        let (sender, ended) = oneshot::channel();
        let mut table = self.0.lock();
        table.last_number += 1;
        let keys: Vec<_> = keys.map(|key| (api, key, table.last_number)).collect();
        let max_ts = table.max_ts_of(&keys);
        let min_commit_ts = stale_max_ts
            .unwrap_or(max_ts)
            .next()
            .max(Timestamp(lock.min_commit_ts));
        assert!(
            min_commit_ts > max_ts || planted!(MaxTsBeforeInFlight),
            "a commit at {min_commit_ts} would change a read at {max_ts}"
        );
        let prewrite = Arc::new(Prewrite {
            region_id,
            lock: LockInfo {
                min_commit_ts: min_commit_ts.0,
                ..lock
            },
            ended: ended.shared(),
        });
        table
            .locks
            .extend(keys.iter().map(|key| (key.clone(), prewrite.clone())));
        Entered {
            table: self.0.clone(),
            keys,
            min_commit_ts,
            _ended: sender,
        }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        for key in &self.keys {
            table.locks.remove(key);
        }
    }
}
