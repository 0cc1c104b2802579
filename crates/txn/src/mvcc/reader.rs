//! Reads locks, write records and values from a snapshot of one region.

use std::cell::Cell;
use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use strata_keys::{memcomparable, successor};
use strata_proto::metapb::Region;
use strata_proto::stratapb::ChangedFamily;
use strata_raftstore::family_cf;
use strata_storage::keys::{self, TIMESTAMP_BYTES, mvcc_key};
use strata_storage::{Cached, Direction, ReadView};

use super::{Api, Batch, Lock, Span, Write, WriteKind};
use crate::error::{Error, Result, shown};
use crate::timestamp::Timestamp;

/// A read steps over at most this many consecutive write records of kind `Lock`. It then jumps
/// directly to the last put or deletion.
const LOCK_RUN_MAX: usize = 8;
/// Maximum number of rollback records that [`Reader::holds_data`] steps over.
const SKIPPED_ROLLBACKS_MAX: usize = 100_000;
/// [`Reader::adjacent_histories`] needs this many keys. With fewer, a futile attempt would cost too large
/// a share of the command.
const ADJACENT_KEYS_MIN: usize = 32;
/// It gives up if it needs more steps than this from one key to the next, because a seek is then cheaper.
const ADJACENT_STEPS_MAX: usize = 16;

/// A transaction's status, according to one key's write records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TxnStatus {
    Committed(Timestamp),
    RolledBack,
    NotFound,
}

/// The newest records of a key.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The timestamp of the newest record of any kind, or zero if there is none.
    pub newest_ts: Timestamp,
    /// The newest record that is not a rollback, with its commit timestamp.
    pub last_commit: Option<(Timestamp, Write)>,
    /// The timestamp of the newest rollback record that points back to `last_commit`, or zero.
    pub pointer_ts: Timestamp,
    /// The number of rollback records that are newer than both `last_commit` and `pointer_ts`.
    pub rollbacks: usize,
}

impl History {
    /// Returns the timestamp of the last commit, or zero if the key has none.
    pub(crate) fn last_commit_ts(&self) -> Timestamp {
        let last = self.last_commit.as_ref();
        last.map_or(Timestamp::ZERO, |(ts, _)| *ts)
    }
}

pub(crate) struct Reader<'a> {
    pub view: &'a dyn ReadView,
    api: Api,
    pub region: &'a Region,
    /// The number of records that scans may still visit. Once it reaches zero, a scan fails with
    /// `NotCached`, and the command is run again on a reader thread.
    steps_left: Cell<usize>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        view: &'a dyn ReadView,
        api: Api,
        region: &'a Region,
        steps_max: usize,
    ) -> Self {
        Reader {
            view,
            api,
            region,
            steps_left: Cell::new(steps_max),
        }
    }

    /// Returns the number of records that scans may still visit.
    pub(crate) fn steps_left(&self) -> usize {
        self.steps_left.get()
    }

    /// Returns a reader of the same snapshot for any API version.
    pub(crate) fn with_api(&self, api: Api) -> Self {
        Reader::new(self.view, api, self.region, self.steps_left.get())
    }

    pub(crate) fn batch(&self) -> Batch {
        Batch::new(self.api)
    }

    /// Returns the part of `[start, end)` that is in the region. An empty `end` is unbounded.
    pub(crate) fn span(&self, start: &[u8], end: &[u8]) -> Span {
        let (first, last) = keys::data_range(&self.region.start_key, &self.region.end_key);
        Span {
            start: first.max(mvcc_key(start, None)),
            end: if end.is_empty() {
                last
            } else {
                last.min(mvcc_key(end, None))
            },
        }
    }

    pub(crate) fn lock(&self, key: &[u8]) -> Result<Option<Lock>> {
        let stored = self
            .view
            .get(family_cf(self.api.locks()), &mvcc_key(key, None))?;
        stored
            .map(|stored| Lock::decode(stored).ok_or_else(|| Error::corrupt("lock", key)))
            .transpose()
    }

    /// Returns the key's lock if this transaction holds it.
    pub(crate) fn own_lock(&self, key: &[u8], start_ts: Timestamp) -> Result<Option<Lock>> {
        Ok(self.lock(key)?.filter(|lock| lock.start_ts == start_ts))
    }

    /// Visits the locks in a span. For a corrupt lock, `visit` receives an error.
    pub(crate) fn locks(
        &self,
        span: &Span,
        direction: Direction,
        mut visit: impl FnMut(Bytes, Result<Lock>) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        self.scan(self.api.locks(), span, direction, |engine_key, stored| {
            let key = user_key(engine_key)?;
            let lock = Lock::decode(Bytes::copy_from_slice(stored))
                .ok_or_else(|| Error::corrupt("lock", &key));
            visit(key, lock)
        })
    }

    /// Visits the write records in a span. `visit` receives the engine key without its timestamp,
    /// the timestamp, and the record.
    pub(crate) fn writes(
        &self,
        span: &Span,
        direction: Direction,
        mut visit: impl FnMut(&[u8], Timestamp, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        self.scan(self.api.writes(), span, direction, |engine_key, stored| {
            let (prefix, ts) = split_timestamp(engine_key)?;
            visit(prefix, ts, stored)
        })
    }

    /// Visits the puts in a span that expire. `visit` receives the engine key and the expiry time.
    pub(crate) fn expiries(
        &self,
        span: &Span,
        mut visit: impl FnMut(&[u8], u64) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let family = self.api.expiries();
        self.scan(family, span, Direction::Forward, |engine_key, stored| {
            // A corrupt time counts as due. The write record then decides, and corrects the timer.
            visit(engine_key, stored.try_into().map_or(0, u64::from_be_bytes))
        })
    }

    /// Returns whether a span holds a put that expires.
    pub(crate) fn holds_expiring(&self, span: &Span) -> Result<bool> {
        let mut found = false;
        self.expiries(span, |_, _| {
            found = true;
            Ok(Break(()))
        })?;
        Ok(found)
    }

    /// Like [`Reader::writes`] in the forward direction, but seeks from record to record with
    /// [`ReadView::seek_each`]. `visit` returns the engine key to seek to next.
    pub(crate) fn seek_writes(
        &self,
        span: &Span,
        mut visit: impl FnMut(&[u8], Timestamp, &[u8]) -> Result<Option<Vec<u8>>>,
    ) -> Result<()> {
        let (family, mut outcome) = (family_cf(self.api.writes()), Ok(()));
        self.view
            .seek_each(family, &span.start, &span.end, &mut |engine_key, stored| {
                let next =
                    split_timestamp(engine_key).and_then(|(prefix, ts)| visit(prefix, ts, stored));
                next.unwrap_or_else(|error| {
                    outcome = Err(error);
                    None
                })
            })?;
        outcome
    }

    /// Visits a key's write records, newest first, from timestamp `from` down to `to`, both
    /// inclusive.
    pub(crate) fn versions(
        &self,
        key: &[u8],
        (from, to): (Timestamp, Timestamp),
        mut visit: impl FnMut(Timestamp, Write) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut span = Span {
            start: mvcc_key(key, Some(from.0)),
            end: mvcc_key(key, Some(to.0)),
        };
        span.end.push(0);
        self.writes(&span, Direction::Forward, |_, ts, stored| {
            Ok(visit(
                ts,
                Write::decode(stored).ok_or_else(|| Error::corrupt("write record", key))?,
            ))
        })
    }

    /// Returns the write record at exactly this timestamp.
    pub(crate) fn write_at(&self, key: &[u8], ts: Timestamp) -> Result<Option<Write>> {
        let stored = self
            .view
            .get(family_cf(self.api.writes()), &mvcc_key(key, Some(ts.0)))?;
        stored
            .map(|stored| Write::decode(&stored).ok_or_else(|| Error::corrupt("write record", key)))
            .transpose()
    }

    /// Returns the last put or deletion committed at or before `ts`, with its commit timestamp.
    pub(crate) fn last_change(
        &self,
        key: &[u8],
        ts: Timestamp,
    ) -> Result<Option<(Timestamp, Write)>> {
        let (mut found, mut from, mut locks) = (None, Some(ts), 0);
        while let Some(ts) = from.take() {
            self.versions(key, (ts, Timestamp::ZERO), |commit_ts, write| {
                if write.is_change() {
                    found = Some((commit_ts, write));
                    return Break(());
                }
                locks += 1;
                let is_long_run = locks > LOCK_RUN_MAX || write.kind == WriteKind::Rollback;
                from = write
                    .last_change_ts
                    .filter(|last| is_long_run && *last < commit_ts);
                stop_if(from.is_some())
            })?;
        }
        Ok(found)
    }

    /// Like [`Reader::versions`], but starts at the newest record, and follows pointers to skip
    /// runs of rollback records.
    fn follow_pointers(
        &self,
        key: &[u8],
        to: Timestamp,
        mut visit: impl FnMut(Timestamp, Write) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut from = Some(Timestamp::MAX);
        while let Some(ts) = from.take() {
            self.versions(key, (ts, to), |ts, write| {
                let pointer = write.pointer().filter(|last| *last < ts);
                visit(ts, write)?;
                from = pointer;
                stop_if(from.is_some())
            })?;
        }
        Ok(())
    }

    pub(crate) fn history(&self, key: &[u8]) -> Result<History> {
        let mut history = History::default();
        self.follow_pointers(key, Timestamp::ZERO, |ts, write| {
            history.newest_ts = history.newest_ts.max(ts);
            if write.kind != WriteKind::Rollback {
                history.last_commit = Some((ts, write));
                return Break(());
            }
            if write.pointer().is_some() {
                history.pointer_ts = history.pointer_ts.max(ts);
            }
            history.rollbacks += usize::from(history.pointer_ts == Timestamp::ZERO);
            Continue(())
        })?;
        Ok(history)
    }

    /// Returns the histories of keys of this region with one scan, which is much cheaper than a seek for each.
    /// That works only for many ascending keys that lie close together, are cached, and have no rollback
    /// as their newest record. Otherwise, the caller must use [`Reader::history`].
    pub(crate) fn adjacent_histories(&self, keys: &[&Bytes]) -> Option<Vec<History>> {
        if keys.len() < ADJACENT_KEYS_MIN || !keys.is_sorted() {
            return None;
        }
        let span = self.span(keys[0], &successor(keys[keys.len() - 1]));
        let mut wanted = keys.iter().map(|key| mvcc_key(key, None)).peekable();
        let (cached, mut found) = (Cached(self.view), Vec::new());
        let reader = Reader::new(&cached, self.api, self.region, ADJACENT_STEPS_MAX);
        let scanned = reader.writes(&span, Direction::Forward, |prefix, ts, stored| {
            while let Some(key) = wanted.next_if(|key| **key <= *prefix) {
                let mut history = History::default();
                if key == prefix {
                    let commit = Write::decode(stored).filter(|it| it.kind != WriteKind::Rollback);
                    history.last_commit = Some((ts, commit.ok_or(Error::NotCached)?));
                    history.newest_ts = ts;
                }
                found.push(history);
                reader.steps_left.set(ADJACENT_STEPS_MAX);
            }
            Ok(stop_if(found.len() == keys.len()))
        });
        // The keys after the last record have no history.
        found.resize(keys.len(), History::default());
        scanned.is_ok().then_some(found)
    }

    /// Like [`Reader::last_change`] at the latest timestamp. `history` usually contains the result
    /// already, which saves a read.
    pub(crate) fn latest_change(
        &self,
        key: &[u8],
        history: &History,
    ) -> Result<Option<(Timestamp, Write)>> {
        match &history.last_commit {
            Some((ts, write)) if !write.is_change() => {
                self.last_change(key, write.last_change_ts.unwrap_or(*ts))
            }
            last => Ok(last.clone()),
        }
    }

    pub(crate) fn is_rolled_back(&self, key: &[u8], ts: Timestamp) -> Result<bool> {
        Ok(self
            .write_at(key, ts)?
            .is_some_and(|write| write.marks_rollback()))
    }

    pub(crate) fn txn_status(&self, key: &[u8], start_ts: Timestamp) -> Result<TxnStatus> {
        if self.is_rolled_back(key, start_ts)? {
            return Ok(TxnStatus::RolledBack);
        }
        let mut status = TxnStatus::NotFound;
        self.follow_pointers(key, start_ts, |commit_ts, write| {
            if write.start_ts != start_ts {
                return Continue(());
            }
            status = TxnStatus::Committed(commit_ts);
            Break(())
        })?;
        Ok(status)
    }

    /// Returns the value that a put record has written, or `None` for a deletion record.
    pub(crate) fn value_of(&self, key: &[u8], write: Write) -> Result<Option<Bytes>> {
        match write.has_long_value() {
            true => self.long_value(key, write.start_ts).map(Some),
            false => Ok(write.short_value),
        }
    }

    pub(crate) fn long_value(&self, key: &[u8], start_ts: Timestamp) -> Result<Bytes> {
        let stored = self.view.get(
            family_cf(self.api.values()),
            &mvcc_key(key, Some(start_ts.0)),
        )?;
        stored.ok_or_else(|| {
            Error::abort(format!(
                "the value that transaction {start_ts} wrote to key {} is missing",
                shown(key)
            ))
        })
    }

    /// Returns whether a span holds any record.
    pub(crate) fn holds_records(&self, span: &Span) -> Result<bool> {
        self.holds_more_than_rollbacks(span, 0)
    }

    /// Like [`Reader::holds_records`], but ignores rollback records, because they do not affect
    /// what reads return. To bound the scan, a span with more than [`SKIPPED_ROLLBACKS_MAX`]
    /// rollback records counts as holding data.
    pub(crate) fn holds_data(&self, span: &Span) -> Result<bool> {
        self.holds_more_than_rollbacks(span, SKIPPED_ROLLBACKS_MAX)
    }

    /// Returns true if the span holds any record other than a rollback. Also returns true if the
    /// number of rollback records in the span exceeds `rollbacks`.
    fn holds_more_than_rollbacks(&self, span: &Span, mut rollbacks: usize) -> Result<bool> {
        let mut found = false;
        for family in self.api.families() {
            if !found {
                self.scan(family, span, Direction::Forward, |_, stored| {
                    if rollbacks > 0
                        && family == self.api.writes()
                        && Write::decode(stored)
                            .is_some_and(|write| write.kind == WriteKind::Rollback)
                    {
                        rollbacks -= 1;
                        return Ok(Continue(()));
                    }
                    found = true;
                    Ok(Break(()))
                })?;
            }
        }
        Ok(found)
    }

    fn scan(
        &self,
        family: ChangedFamily,
        span: &Span,
        direction: Direction,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        if span.start >= span.end {
            return Ok(());
        }
        let mut outcome = Ok(());
        self.view.scan(
            family_cf(family),
            &span.start,
            Some(&span.end),
            direction,
            &mut |key, stored| {
                let flow = match self.steps_left.get().checked_sub(1) {
                    None => Err(Error::NotCached),
                    Some(left) => {
                        self.steps_left.set(left);
                        visit(key, stored)
                    }
                };
                flow.unwrap_or_else(|error| {
                    outcome = Err(error);
                    Break(())
                })
            },
        )?;
        outcome
    }
}

pub(crate) fn split_timestamp(engine_key: &[u8]) -> Result<(&[u8], Timestamp)> {
    let split = engine_key.split_last_chunk::<TIMESTAMP_BYTES>();
    let (prefix, inverted) = split.ok_or_else(|| Error::corrupt("engine key", engine_key))?;
    Ok((prefix, Timestamp(!u64::from_be_bytes(*inverted))))
}

/// Decodes the client's key from `engine_key`, which must not include a timestamp.
pub(crate) fn user_key(engine_key: &[u8]) -> Result<Bytes> {
    let encoded = keys::parse_data_key(engine_key).unwrap_or_default();
    match memcomparable::decode_exact(encoded) {
        Some(key) => Ok(key.into()),
        None => Err(Error::corrupt("engine key", engine_key)),
    }
}

/// Tells a scan to stop if `is_done`, and otherwise to continue.
pub(crate) fn stop_if(is_done: bool) -> ControlFlow<()> {
    if is_done { Break(()) } else { Continue(()) }
}
