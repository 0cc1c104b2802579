//! Checks the stored records of transactions. This module has its own decoder, so that it cannot
//! share a bug with the production readers.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::{Buf, Bytes};
use prost::Message;
use strata_client::txn::ApiVersion;
use strata_keys::{memcomparable, range_contains};
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::LockRecord;
use strata_raftstore::SYSTEM_REGION_ID;
use strata_storage::{
    Cf, Change, EngineError, Fault, MemEngine, ReadView, WriteBatch, keys, read_region_state,
};

use super::feed::FeedModel;
use super::feed::{AWAITED, ERASABLE, UNDOABLE};
use super::{conditions, expiry, key_prefix, neighbor};
use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use strata_checker::txn_history::{CommitKind, CommitRecord};

/// The `lock`, `write` and `default` column families of each API version.
const FAMILIES: [(ApiVersion, [Cf; 3]); 2] = [
    (ApiVersion::V1, [Cf::Lock, Cf::Write, Cf::Default]),
    (ApiVersion::V2, [Cf::Lock2, Cf::Write2, Cf::Default2]),
];
/// The flag that marks a write record with an inline value.
pub(super) const SHORT_VALUE: u8 = 2;
/// The flag that marks a write record with an expiry time.
const EXPIRY: u8 = 8;

/// Parses the key and timestamp from an engine key. The timestamp of a lock is 0.
pub(super) fn parse_key(engine_key: &[u8]) -> (Bytes, u64) {
    let encoded = keys::parse_data_key(engine_key).expect("a data key");
    let (key, length) = memcomparable::decode(encoded).expect("an encoded key");
    let ts = encoded[length..].try_into().map(u64::from_be_bytes);
    (key.into(), ts.map_or(0, |inverted| !inverted))
}

/// Parses the kind and start timestamp of a write record. The kind is `None` for a rollback.
pub(super) fn parse_write(stored: &[u8]) -> (Option<CommitKind>, u64) {
    let kind = match stored[0] {
        b'P' => Some(CommitKind::Put),
        b'D' => Some(CommitKind::Delete),
        b'L' => Some(CommitKind::Lock),
        _ => None,
    };
    let start_ts = stored[2..10].try_into().expect("eight bytes");
    (kind, u64::from_be_bytes(start_ts))
}

/// Parses the expiry time of a put or deletion, which is 0 if it has none, and its inline value.
pub(super) fn parse_content(stored: &Bytes) -> (u64, Bytes) {
    let mut rest = stored.slice(10..);
    let has_expiry = stored[1] & EXPIRY != 0;
    (if has_expiry { rest.get_u64() } else { 0 }, rest)
}

/// The data of a region's most up-to-date replica.
pub(super) struct Replica<'a> {
    kv: &'a MemEngine,
    range: (Vec<u8>, Vec<u8>),
}

impl Replica<'_> {
    /// Returns what is stored at an engine key, or `None` if the key is in another region.
    pub(super) fn get(&self, cf: Cf, key: &[u8]) -> Option<Option<Bytes>> {
        let mut found = None;
        let mut visit = |_: &[u8], value: &[u8]| {
            found = Some(Bytes::copy_from_slice(value));
            ControlFlow::Break(())
        };
        range_contains(&self.range.0, &self.range.1, key).then_some(())?;
        self.kv
            .inspect(cf, key, &[key, b"\0"].concat(), &mut visit)
            .ok()?;
        Some(found)
    }

    fn records(&self, cf: Cf) -> Vec<((Bytes, u64), Bytes)> {
        let mut records = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            records.push((parse_key(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        };
        let (start, end) = &self.range;
        self.kv
            .inspect(cf, start, end, &mut visit)
            .expect("no read fault is armed");
        records
    }

    fn lock_up_to(&self, safe_point: u64) -> Option<String> {
        let families = FAMILIES.iter();
        let mut locks = families.flat_map(|(_, [locks, ..])| self.records(*locks));
        locks.find_map(|((key, _), stored)| {
            let lock = LockRecord::decode(stored).expect("a lock record");
            (lock.start_ts <= safe_point).then(|| format!("key {key:?} has {lock:?}"))
        })
    }

    /// Describes a record that GC should have deleted, or returns `None` if there is none. For each
    /// key, only the latest put may remain: its write record and its value.
    fn garbage(&self) -> Option<String> {
        for (_, [_, writes, values]) in FAMILIES {
            let (mut previous, mut needed) = (None, BTreeSet::new());
            for ((key, ts), stored) in self.records(writes) {
                let (kind, start_ts) = parse_write(&stored);
                if kind != Some(CommitKind::Put) || previous.as_ref() == Some(&key) {
                    return Some(format!("key {key:?} still has {kind:?} at {ts}"));
                }
                if stored[1] & SHORT_VALUE == 0 {
                    needed.insert((key.clone(), start_ts));
                }
                previous = Some(key);
            }
            let stored = BTreeSet::from_iter(self.records(values).into_iter().map(|(key, _)| key));
            if stored != needed {
                return Some(format!("long values {stored:?} are stored for {needed:?}"));
            }
        }
        if let Some((put, _)) = self.records(Cf::Expiry2).first() {
            return Some(format!("{put:?} is still in the index of expiring puts"));
        }
        self.lock_up_to(u64::MAX)
    }
}

impl Cluster {
    /// Records the locks and commits in a batch that a store has applied, and checks its rollbacks.
    pub(crate) fn observe_commits(&mut self, batch: &WriteBatch) {
        if self.txn.is_none() {
            return;
        }
        FeedModel::observe(self, batch);
        for change in batch.changes() {
            let Change::Put { cf, key, value } = change else {
                continue;
            };
            let value = &value.joined();
            // The neighbor's records follow no protocol, and reuse the workload's timestamps.
            if matches!(cf, Cf::Lock | Cf::Lock2 | Cf::Write | Cf::Write2)
                && self.txn().settings.has_neighbor
                && neighbor::owns(&parse_key(key).0)
            {
                let kind = match cf {
                    Cf::Lock | Cf::Lock2 => "stored locks",
                    _ => parse_write(value)
                        .0
                        .map_or("stored rollbacks", |_| "stored commits"),
                };
                *self.journal().neighbor.entry(kind).or_default() += 1;
                continue;
            }
            if matches!(cf, Cf::Lock | Cf::Lock2) {
                let lock = LockRecord::decode(value.clone()).expect("a lock record");
                self.journal().live.on_lock(parse_key(key).0, &lock);
            }
            let Some((api, _)) = FAMILIES.iter().find(|(_, [_, writes, _])| writes == cf) else {
                continue;
            };
            let ((key, commit_ts), (kind, start_ts)) = (parse_key(key), parse_write(value));
            let Some(kind) = kind else {
                self.check_not_live(start_ts, &key, false);
                continue;
            };
            let mut journal = self.journal();
            journal.live.exempt(start_ts);
            if key.starts_with(conditions::KEYSPACE) {
                journal.conditions.on_commit(key, commit_ts, kind, value);
                continue;
            }
            if key.starts_with(expiry::KEYSPACE) {
                journal.expiry.on_commit(key, commit_ts, value);
                continue;
            }
            let foreign = [ERASABLE, UNDOABLE, AWAITED.as_bytes()];
            if foreign.iter().any(|prefix| key.starts_with(prefix)) {
                continue;
            }
            let space = journal.spaces.iter_mut().find(|space| space.api == *api);
            let history = &mut space.expect("only clients write").history;
            history.commits.insert(CommitRecord {
                start_ts,
                key: key.slice(key_prefix(*api).len()..),
                commit_ts,
                kind,
            });
        }
    }

    /// If a batch writes a lock at or below the GC safe point, checks the replicas for such locks
    /// immediately. A later check could miss the lock, because its client may remove it within
    /// milliseconds.
    pub(crate) fn observe_locks(&mut self, batch: &WriteBatch) {
        let Some(txn) = &self.txn else { return };
        let safe_point = txn.journal.lock().gc_safe_point;
        let is_old_lock = |change: &Change| match change {
            Change::Put {
                cf: Cf::Lock | Cf::Lock2,
                value,
                ..
            } => LockRecord::decode(value.joined()).is_ok_and(|lock| lock.start_ts <= safe_point),
            _ => false,
        };
        // An old lock in this batch is not a violation by itself, because the batch may belong to a
        // lagging replica. Search the most up-to-date replicas for old locks instead.
        if batch.changes().iter().any(is_old_lock) {
            self.check_old_locks();
        }
    }

    /// Records the safe points that region 1 has returned.
    pub(crate) fn on_safe_points(&mut self, txn: u64, gc: u64) {
        let mut journal = self.journal();
        journal.txn_safe_point = journal.txn_safe_point.max(txn);
        if gc > journal.gc_safe_point {
            journal.gc_safe_point = gc;
            journal.counters.gc_rounds += 1;
            drop(journal);
            self.check_old_locks();
        }
    }

    /// Checks that no lock is at or below the GC safe point. Such a lock might be impossible to
    /// resolve, because GC may delete the transaction's primary commit record at any time.
    fn check_old_locks(&mut self) {
        let safe_point = self.journal().gc_safe_point;
        let mut replicas = self.newest_replicas().flatten();
        let found = replicas.find_map(|replica| replica.lock_up_to(safe_point));
        drop(replicas);
        if let Some(lock) = found {
            let detail = format!("the safe point is {safe_point}, but {lock}");
            self.checker.report(Violation::GarbageCollection(detail));
        }
    }

    /// Describes any remaining garbage. Call this only after the GC safe point has passed all
    /// transactions.
    pub(super) fn garbage(&self) -> Option<String> {
        self.newest_replicas().find_map(|replica| match replica {
            Some(replica) => replica.garbage(),
            None => Some("a region has no current replica".to_owned()),
        })
    }

    pub(super) fn newest_replicas(&self) -> impl Iterator<Item = Option<Replica<'_>>> {
        let ids = self.regions.iter().map(|region| region.id);
        let ids = ids.filter(|id| *id != SYSTEM_REGION_ID);
        ids.map(|id| self.newest_replica(id))
    }

    fn newest_replica(&self, region_id: u64) -> Option<Replica<'_>> {
        let required = self.freshness.required(region_id);
        self.stores.iter().find_map(|(id, store)| {
            if !store.is_up() || store.wiped || self.freshness.applied(*id, region_id) < required {
                return None;
            }
            let kv = &store.engines.kv;
            if let Err(EngineError::ReadFailed { .. }) = kv.get(Cf::Raft, b"") {
                // This read consumed an injected error that was meant for the store. Inject the
                // error again.
                kv.fail_next(Fault::Read);
                return None;
            }
            let state = read_region_state(kv, region_id).ok()??;
            let is_normal = matches!(state.state(), PeerState::Normal | PeerState::Merging);
            let region = state.region.filter(|_| is_normal)?;
            let range = keys::data_range(&region.start_key, &region.end_key);
            Some(Replica { kv, range })
        })
    }
}
