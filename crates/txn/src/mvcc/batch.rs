//! The changes of one command, which are replicated and written atomically.

use bytes::Bytes;
use strata_proto::stratapb::{ChangedFamily, EngineChange};
use strata_storage::keys::mvcc_key;

use super::{Api, Lock, Span, Write};
use crate::timestamp::Timestamp;

#[derive(Debug)]
pub(crate) struct Batch {
    pub api: Api,
    pub changes: Vec<EngineChange>,
    /// The total size of the keys and values.
    pub bytes: usize,
    /// Whether the batch writes a lock. If so, the region is later searched for abandoned locks.
    pub adds_locks: bool,
    /// The keys whose locks the batch removes. Requests that wait for these locks are woken.
    pub unlocked: Vec<Bytes>,
    /// The lowest timestamp of a new write record. GC has work in the region once the safe point
    /// reaches this timestamp.
    pub oldest_write_ts: Option<Timestamp>,
    /// The engine keys and expiry times of the puts that expire. The region's timers must learn them.
    pub expiring: Vec<(Vec<u8>, u64)>,
    /// What the batch adds, which decides whether a nearly full disk refuses it.
    pub growth: Growth,
}

/// What a batch adds to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// The batch only finishes transactions or removes data, and is never refused.
    None,
    /// Locks and deletions. They are refused unless the client asks to use the disk's reserve, as it
    /// does to release an application's lock.
    Records,
    /// New values, which are always refused.
    Values,
}

impl Batch {
    pub(crate) fn new(api: Api) -> Self {
        Batch {
            api,
            changes: Vec::new(),
            bytes: 0,
            adds_locks: false,
            unlocked: Vec::new(),
            oldest_write_ts: None,
            expiring: Vec::new(),
            growth: Growth::None,
        }
    }

    pub(crate) fn put_lock(&mut self, key: &[u8], lock: Lock) {
        self.adds_locks = true;
        self.push(
            self.api.locks(),
            mvcc_key(key, None),
            Some(lock.encode().into()),
        );
    }

    pub(crate) fn unlock(&mut self, key: &Bytes) {
        self.push(self.api.locks(), mvcc_key(key, None), None);
        self.unlocked.push(key.clone());
    }

    pub(crate) fn put_write(&mut self, key: &[u8], ts: Timestamp, write: &Write) {
        self.push(
            self.api.writes(),
            mvcc_key(key, Some(ts.0)),
            Some(write.encode().into()),
        );
        self.oldest_write_ts = Some(self.oldest_write_ts.map_or(ts, |oldest| oldest.min(ts)));
        if write.is_expiring() {
            let (engine_key, time) = (mvcc_key(key, Some(ts.0)), write.expires_at_ms);
            let stored = Bytes::copy_from_slice(&time.to_be_bytes());
            self.push(self.api.expiries(), engine_key.clone(), Some(stored));
            self.expiring.push((engine_key, time));
        }
    }

    /// Removes a put from the index of those that expire.
    pub(crate) fn delete_expiry(&mut self, key: &[u8], ts: Timestamp) {
        self.push(self.api.expiries(), mvcc_key(key, Some(ts.0)), None);
    }

    /// Deletes a write record, and what the other column families hold for it.
    pub(crate) fn delete_write(&mut self, key: &[u8], ts: Timestamp, write: &Write) {
        self.push(self.api.writes(), mvcc_key(key, Some(ts.0)), None);
        if write.has_long_value() {
            self.delete_value(key, write.start_ts);
        }
        if write.is_expiring() {
            self.delete_expiry(key, ts);
        }
    }

    pub(crate) fn put_value(&mut self, key: &[u8], start_ts: Timestamp, value: Bytes) {
        self.push(
            self.api.values(),
            mvcc_key(key, Some(start_ts.0)),
            Some(value),
        );
    }

    pub(crate) fn delete_value(&mut self, key: &[u8], start_ts: Timestamp) {
        self.push(self.api.values(), mvcc_key(key, Some(start_ts.0)), None);
    }

    /// Deletes all records of a span. The index of expiring puts is named only if it has any,
    /// because stores below its cluster level do not know it.
    pub(crate) fn delete_span(&mut self, span: &Span, has_expiring: bool) {
        let index = has_expiring.then_some(self.api.expiries());
        let families = self.api.families().into_iter().chain(index);
        self.changes.extend(families.map(|family| EngineChange {
            family: family.into(),
            key: span.start.clone().into(),
            value: None,
            end_key: span.end.clone().into(),
        }));
    }

    fn push(&mut self, family: ChangedFamily, key: Vec<u8>, value: Option<Bytes>) {
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.changes.push(EngineChange {
            family: family.into(),
            key: key.into(),
            value,
            end_key: Bytes::new(),
        });
    }
}
