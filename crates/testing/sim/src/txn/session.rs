//! Wraps a transaction of the production client, and records its reads, writes and outcome in the
//! history.
//!
//! Everything is recorded before the next await, because the future may be dropped at any await
//! point.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_client::txn::{CommitMode, Snapshot, TxnResult};
use strata_client::{Scan, Timestamp, Transaction, TxnClient, TxnError, TxnOptions};

use super::Journal;
use crate::checks::violation::Violation;
use crate::tasks::Port;
use strata_checker::txn_history::{Change, Outcome, Read, TxnRecord, Write};

/// Maximum length of a value that is stored inline in its write record.
const SHORT_VALUE_BYTES_MAX: usize = 255;

/// A client for one key space, which records its transactions in that space's history.
#[derive(Clone)]
pub(super) struct Recorder {
    pub client: TxnClient,
    pub port: Port,
    pub journal: Arc<Mutex<Journal>>,
    /// Position in [`Journal::spaces`].
    pub space: usize,
    /// All keys, sorted.
    pub keys: Arc<[Bytes]>,
}

enum Source {
    Transaction(Box<Transaction>),
    Snapshot(Snapshot),
}

pub(super) struct Session<'a> {
    recorder: &'a Recorder,
    source: Source,
    /// Index of this transaction's record in the history.
    pub position: usize,
}

impl Recorder {
    pub(super) async fn begin(&self, options: TxnOptions) -> TxnResult<Session<'_>> {
        let began = self.port.now();
        let transaction = self.client.begin_with(options.clone()).await?;
        let record = TxnRecord {
            start_ts: transaction.start_timestamp().version(),
            begin: Some((began, self.port.now())),
            is_pessimistic: options.pessimistic,
            has_strict_order: options.strict_commit_order
                || options.commit_mode == CommitMode::TwoPhase,
            ..TxnRecord::default()
        };
        Ok(self.open(record, Source::Transaction(Box::new(transaction))))
    }

    /// Opens a read-only session at a timestamp that is not in the future.
    pub(super) fn snapshot(&self, start_ts: u64) -> Session<'_> {
        let record = TxnRecord {
            start_ts,
            ..TxnRecord::default()
        };
        let snapshot = self.client.snapshot(Timestamp::from_version(start_ts));
        self.open(record, Source::Snapshot(snapshot))
    }

    fn open(&self, record: TxnRecord, source: Source) -> Session<'_> {
        let mut journal = self.journal.lock();
        let transactions = &mut journal.spaces[self.space].history.transactions;
        transactions.push(record);
        Session {
            recorder: self,
            source,
            position: transactions.len() - 1,
        }
    }

    pub(super) fn report(&self, detail: String) {
        let violation = Violation::UnexpectedResponse(detail);
        self.port
            .submit(move |cluster| cluster.checker.report(violation));
    }
}

impl Session<'_> {
    fn record<T>(&self, act: impl FnOnce(&mut TxnRecord) -> T) -> T {
        let mut journal = self.recorder.journal.lock();
        act(&mut journal.spaces[self.recorder.space].history.transactions[self.position])
    }

    pub(super) fn start_ts(&self) -> u64 {
        self.record(|record| record.start_ts)
    }

    fn transaction(&mut self) -> &mut Transaction {
        match &mut self.source {
            Source::Transaction(transaction) => transaction,
            Source::Snapshot(_) => panic!("a snapshot is read-only"),
        }
    }

    fn on_read(&self, key: &Bytes, lock_ts: Option<u64>, value: Option<Bytes>) {
        let is_long = value
            .iter()
            .any(|value| value.len() > SHORT_VALUE_BYTES_MAX);
        self.recorder.journal.lock().counters.long_values += u64::from(is_long);
        self.record(
            |record| match record.writes.get(key).and_then(|own| own.change.value()) {
                Some(own) if own == value.as_ref() => {}
                Some(own) => self.recorder.report(format!(
                    "transaction {} wrote {own:?} to key {key:?}, and read {value:?}",
                    record.start_ts
                )),
                None => record.reads.push(Read {
                    key: key.clone(),
                    lock_ts,
                    value,
                }),
            },
        );
    }

    /// Records the result of a multi-key read. `covered` holds the requested keys, in the order in
    /// which they must be returned.
    fn on_pairs(&self, covered: &[Bytes], pairs: Vec<(Bytes, Bytes)>) {
        let returned = Vec::from_iter(pairs.iter().map(|(key, _)| key.clone()));
        let mut values = BTreeMap::from_iter(pairs);
        let expected = covered.iter().filter(|key| values.contains_key(*key));
        if !expected.eq(&returned) {
            let detail = format!("a read of {covered:?} returned {returned:?}");
            return self.recorder.report(detail);
        }
        for key in covered {
            self.on_read(key, None, values.remove(key));
        }
    }

    fn lock_ts(&mut self, key: &Bytes) -> Option<u64> {
        let locked = self.transaction().lock_timestamp(key);
        locked.map(Timestamp::version)
    }

    fn on_write(&mut self, key: &Bytes, change: Change, is_insert: bool) {
        let lock_ts = self.lock_ts(key);
        self.record(|record| {
            let write = record.writes.entry(key.clone()).or_insert(Write {
                change: Change::Lock,
                since_ts: Some(lock_ts.unwrap_or(record.start_ts)),
                is_insert: false,
            });
            write.is_insert |= is_insert && write.change == Change::Lock;
            if change != Change::Lock {
                write.change = change;
            }
        });
    }

    pub(super) async fn get(&self, key: &Bytes) -> TxnResult<Option<Bytes>> {
        let value = match &self.source {
            Source::Transaction(transaction) => transaction.get(key).await?,
            Source::Snapshot(snapshot) => snapshot.get(key).await?,
        };
        self.on_read(key, None, value.clone());
        Ok(value)
    }

    /// Reads several keys, which must be sorted and distinct.
    pub(super) async fn batch_get(&self, keys: &[Bytes]) -> TxnResult<()> {
        let pairs = match &self.source {
            Source::Transaction(transaction) => transaction.batch_get(keys).await?,
            Source::Snapshot(snapshot) => snapshot.batch_get(keys).await?,
        };
        self.on_pairs(keys, pairs);
        Ok(())
    }

    /// Scans a range of keys. `range` holds indexes into the sorted list of all keys. If it
    /// includes the first or last key, the scan is unbounded on that side.
    pub(super) async fn scan(
        &self,
        range: Range<usize>,
        reverse: bool,
        limit: Option<usize>,
    ) -> TxnResult<()> {
        let keys = &self.recorder.keys;
        let bound = |at: usize| keys.get(at).filter(|_| at > 0).cloned().unwrap_or_default();
        let end = match range.end == keys.len() {
            true => self.recorder.journal.lock().feed.end_of_workload(),
            false => bound(range.end),
        };
        let scan = Scan {
            start: bound(range.start),
            end,
            limit,
            reverse,
            keys_only: false,
        };
        let pairs = match &self.source {
            Source::Transaction(transaction) => transaction.scan(scan).await?,
            Source::Snapshot(snapshot) => snapshot.scan(scan).await?,
        };
        let mut covered = keys[range].to_vec();
        if reverse {
            covered.reverse();
        }
        // If the scan reached its limit, it did not read the keys after the last returned key. Do
        // not record reads of those keys.
        if let Some((last, _)) = limit.and_then(|limit| pairs.get(limit - 1)) {
            let place = covered.iter().position(|key| key == last);
            covered.truncate(place.map_or(0, |place| place + 1));
        }
        self.on_pairs(&covered, pairs);
        Ok(())
    }

    pub(super) async fn get_for_update(&mut self, key: &Bytes) -> TxnResult<Option<Bytes>> {
        let value = self.transaction().get_for_update(key).await?;
        let lock_ts = self.lock_ts(key);
        self.on_read(key, lock_ts, value.clone());
        self.on_write(key, Change::Lock, false);
        Ok(value)
    }

    pub(super) async fn lock_keys(&mut self, keys: &[Bytes]) -> TxnResult<()> {
        self.transaction().lock_keys(keys).await?;
        for key in keys {
            self.on_write(key, Change::Lock, false);
        }
        Ok(())
    }

    /// Writes a value, or deletes the key if `value` is `None`.
    pub(super) async fn set(&mut self, key: &Bytes, value: Option<Bytes>) -> TxnResult<()> {
        match &value {
            Some(value) => self.transaction().put(key, value.clone()).await?,
            None => self.transaction().delete(key).await?,
        }
        self.on_write(key, value.map_or(Change::Delete, Change::Put), false);
        Ok(())
    }

    /// Returns whether a pessimistic transaction may write `key` without locking it. This requires
    /// that the transaction already has a primary key, and has not locked `key` yet.
    pub(super) fn may_skip_lock(&mut self, key: &Bytes) -> bool {
        self.lock_ts(key).is_none() && self.record(|record| !record.writes.is_empty())
    }

    /// Records that the backend skipped the lock of a key that was just written.
    pub(super) fn on_lock_skipped(&self, key: &Bytes) {
        self.record(|record| record.writes.get_mut(key).expect("a write").since_ts = None);
    }

    pub(super) async fn insert(&mut self, key: &Bytes, value: Bytes) -> TxnResult<()> {
        self.transaction().insert(key, value.clone()).await?;
        self.on_write(key, Change::Put(value), true);
        Ok(())
    }

    pub(super) async fn rollback(self) {
        if let Source::Transaction(transaction) = self.source {
            transaction.rollback().await;
        }
    }

    pub(super) async fn commit(mut self) -> TxnResult<()> {
        let recorder = self.recorder;
        let snapshot = recorder
            .client
            .snapshot(self.transaction().start_timestamp());
        let Source::Transaction(transaction) =
            std::mem::replace(&mut self.source, Source::Snapshot(snapshot))
        else {
            unreachable!("checked by `transaction`");
        };
        let called = recorder.port.now();
        self.record(|record| record.outcome = Outcome::Unknown);
        let result = transaction.commit().await;
        let now = recorder.port.now();
        self.record(|record| match &result {
            Ok(ts) => {
                record.outcome = Outcome::Committed(ts.version());
                record.commit = Some((called, now));
            }
            Err(TxnError::Unknown(_)) => {}
            Err(_) => record.outcome = Outcome::Aborted,
        });
        result.map(drop)
    }
}
