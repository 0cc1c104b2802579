//! Lock records, and which reads they block.

use bytes::Bytes;
use prost::Message;
use strata_proto::kvrpcpb::{LockInfo, Op, StrataMark};
use strata_proto::stratapb::LockRecord;

use crate::timestamp::Timestamp;

/// A transaction's claim on a key.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Lock {
    /// `Put`, `Del` or `Lock` once the key is prewritten, and `PessimisticLock` until then.
    pub kind: Op,
    /// The key whose record decides the transaction's outcome.
    pub primary: Bytes,
    pub start_ts: Timestamp,
    /// The TTL, counted from the start timestamp.
    pub ttl_ms: u64,
    /// The value of a put, or `None` if the value is long and stored separately.
    pub short_value: Option<Bytes>,
    /// Nonzero in a pessimistic transaction.
    pub for_update_ts: Timestamp,
    pub txn_size: u64,
    /// The lowest timestamp at which the transaction may commit. If it is nonzero, readers can push
    /// it forward.
    pub min_commit_ts: Timestamp,
    pub use_async_commit: bool,
    /// The transaction's other keys. Set only in the primary lock of an async commit.
    pub secondaries: Vec<Bytes>,
    /// See [`Write::last_change_ts`](super::Write::last_change_ts).
    pub last_change_ts: Option<Timestamp>,
    /// Some of the key's rollback records after `start_ts` may have a pointer. This is an upper
    /// bound on the timestamps of those records.
    ///
    /// A pointer is a field of a rollback record that lets reads jump to the preceding commit. If
    /// this lock commits below the bound, a pointer could make reads jump over the new commit. The
    /// commit must therefore remove such pointers.
    pub pointer_ts: Timestamp,
    /// When a put's value expires, in milliseconds since 1970, or 0 if it never does.
    pub expires_at_ms: u64,
    /// See [`Write::mark`](super::Write::mark).
    pub mark: StrataMark,
}

/// A read's timestamp, and what its client knows about other transactions.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadAt {
    pub ts: Timestamp,
    /// Values that have expired by this time count as absent. It is the time of `ts`, unless that
    /// is `Timestamp::MAX`.
    pub clock_ms: u64,
    /// If set, locks never block the read. Read-committed isolation uses this.
    pub ignores_locks: bool,
    /// Start timestamps of transactions that were rolled back or will commit after `ts`, in
    /// ascending order.
    pub resolved: Vec<u64>,
    /// Start timestamps of transactions that committed at or before `ts`, in ascending order.
    pub committed: Vec<u64>,
}

/// How a lock affects a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// The lock cannot affect what the read sees.
    Ignored,
    /// The lock's transaction is committed, so the read returns the lock's value.
    Committed,
    /// The read is blocked, because the lock's transaction may commit at or before the read's
    /// timestamp.
    Blocks,
}

impl Lock {
    /// Decodes a lock. Returns `None` if the record is corrupt.
    pub(crate) fn decode(stored: Bytes) -> Option<Lock> {
        let record = LockRecord::decode(stored).ok()?;
        let kind = Op::try_from(record.kind).ok()?;
        let mark = StrataMark::try_from(record.mark).ok()?;
        let is_valid = matches!(kind, Op::Put | Op::Del | Op::Lock | Op::PessimisticLock)
            && (kind == Op::Put || record.expires_at_ms == 0)
            && record.start_ts != 0
            && !record.primary.is_empty();
        is_valid.then(|| Lock {
            kind,
            primary: record.primary,
            start_ts: Timestamp(record.start_ts),
            ttl_ms: record.ttl_ms,
            short_value: record.short_value,
            for_update_ts: Timestamp(record.for_update_ts),
            txn_size: record.txn_size,
            min_commit_ts: Timestamp(record.min_commit_ts),
            use_async_commit: record.use_async_commit,
            secondaries: record.secondaries,
            last_change_ts: record.last_change_ts.map(Timestamp),
            pointer_ts: Timestamp(record.pointer_ts),
            expires_at_ms: record.expires_at_ms,
            mark,
        })
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let record = LockRecord {
            kind: self.kind.into(),
            primary: self.primary,
            start_ts: self.start_ts.0,
            ttl_ms: self.ttl_ms,
            short_value: self.short_value,
            for_update_ts: self.for_update_ts.0,
            txn_size: self.txn_size,
            min_commit_ts: self.min_commit_ts.0,
            use_async_commit: self.use_async_commit,
            secondaries: self.secondaries,
            last_change_ts: self.last_change_ts.map(|ts| ts.0),
            pointer_ts: self.pointer_ts.0,
            expires_at_ms: self.expires_at_ms,
            mark: self.mark.into(),
        };
        record.encode_to_vec()
    }

    pub(crate) fn is_pessimistic(&self) -> bool {
        self.kind == Op::PessimisticLock
    }

    pub(crate) fn has_long_value(&self) -> bool {
        self.kind == Op::Put && self.short_value.is_none()
    }

    pub(crate) fn is_expired(&self, current_ts: Timestamp) -> bool {
        is_expired(self.start_ts, self.ttl_ms, current_ts)
    }

    pub(crate) fn visibility(&self, key: &[u8], read: &ReadAt) -> Visibility {
        let lists = |transactions: &[u64]| transactions.binary_search(&self.start_ts.0).is_ok();
        // A two-phase transaction is uncommitted as long as its primary key is locked. A read of
        // the latest version can therefore ignore the primary lock.
        let is_uncommitted =
            read.ts == Timestamp::MAX && self.primary == key && !self.use_async_commit;
        if read.ignores_locks
            || !matches!(self.kind, Op::Put | Op::Del)
            || self.start_ts > read.ts
            || self.min_commit_ts > read.ts
            || is_uncommitted
            || lists(&read.resolved)
        {
            Visibility::Ignored
        } else if lists(&read.committed) {
            Visibility::Committed
        } else {
            Visibility::Blocks
        }
    }

    /// Converts the lock to the form that clients see.
    pub(crate) fn into_info(self, key: Bytes) -> LockInfo {
        LockInfo {
            primary_lock: self.primary,
            lock_version: self.start_ts.0,
            key,
            lock_ttl: self.ttl_ms,
            txn_size: self.txn_size,
            lock_type: self.kind.into(),
            lock_for_update_ts: self.for_update_ts.0,
            use_async_commit: self.use_async_commit,
            min_commit_ts: self.min_commit_ts.0,
            secondaries: self.secondaries,
        }
    }

    /// Like [`Lock::into_info`], but the result is cheap to keep in bulk. It shares no memory with
    /// the record, and omits the secondary keys. A caller that needs those keys gets them from
    /// KvCheckTxnStatus.
    pub(crate) fn into_summary(self, key: Bytes) -> LockInfo {
        LockInfo {
            primary_lock: Bytes::copy_from_slice(&self.primary),
            secondaries: Vec::new(),
            ..self.into_info(key)
        }
    }
}

/// Returns whether a lock's TTL has elapsed. If `current_ts` is `Timestamp::MAX`, every lock counts
/// as expired.
pub(crate) fn is_expired(start_ts: Timestamp, ttl_ms: u64, current_ts: Timestamp) -> bool {
    current_ts == Timestamp::MAX
        || start_ts.physical_ms().saturating_add(ttl_ms) < current_ts.physical_ms()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_lock() -> Lock {
        Lock {
            kind: Op::Put,
            primary: "primary".into(),
            start_ts: Timestamp(1),
            ttl_ms: 2,
            short_value: Some("".into()),
            for_update_ts: Timestamp(3),
            txn_size: 4,
            min_commit_ts: Timestamp(5),
            use_async_commit: true,
            secondaries: vec!["".into(), "secondary".into()],
            last_change_ts: Some(Timestamp::ZERO),
            pointer_ts: Timestamp(17),
            expires_at_ms: 18,
            mark: StrataMark::Renewal,
        }
    }

    #[test]
    fn lock_encoding_round_trips() {
        for lock in [
            full_lock(),
            Lock {
                short_value: None,
                last_change_ts: None,
                ..full_lock()
            },
        ] {
            assert_eq!(Lock::decode(lock.clone().encode().into()), Some(lock));
        }
    }

    #[test]
    fn fuzz_decoded_locks_are_valid() {
        let valid = full_lock().encode();
        strata_mutator::run("lock records", 20_000, |random| {
            let damaged = if random.one_in(2) {
                random.bytes(&valid)
            } else {
                random.message(&valid)
            };
            if let Some(lock) = Lock::decode(damaged.into()) {
                assert!(lock.start_ts != Timestamp::ZERO && !lock.primary.is_empty());
                assert!(lock.is_expired(Timestamp::MAX) && !lock.is_expired(Timestamp::ZERO));
                assert_eq!(Lock::decode(lock.clone().encode().into()), Some(lock));
            }
        });
    }
}
