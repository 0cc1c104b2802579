//! Tracks the ranges that are known to contain no live key, even with concurrent writers.
//!
//! * A writer removes its keys from the ranges *before* RocksDB makes them visible.
//! * A reader notes the [`RangesEpoch`] *before* it takes its snapshot, and looks up ranges *after*. It
//!   uses only ranges that were recorded up to that epoch.
//! * To find a new empty range, a reader *probes*. First it registers a candidate range. Writers
//!   that start later remove their keys from the candidate, just as from a recorded range. The
//!   reader then waits for the writers that started earlier, and searches the candidate in a new
//!   snapshot.
//!
//! Invariant: a recorded range is empty in every state of the engine from its epoch until now.
//!
//! The ranges are kept only in memory. After a restart or a snapshot's installation, the first scan
//! therefore iterates over the tombstones twice. Random puts among tombstones defeat the
//! optimisation until the next compaction.
//!
//! RocksDB's triggers that flush when a scan skips many tombstones were rejected, because a queue
//! would flush all column families every few thousand jobs.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::range_map::RangeMap;
use crate::batch::{Change, WriteBatch};
use crate::engine::{Cf, Direction};
use crate::engine_range::EngineRange;

/// How long a probe (a search for a new empty range) waits for earlier writers. If they are
/// stalled, the probe is abandoned, and a later scan probes again.
const WRITER_WAIT: Duration = Duration::from_millis(10);

/// A version of the set of empty ranges: the number of ranges recorded so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RangesEpoch(u64);

/// An in-memory cache of the key ranges that hold only tombstones, which scans can skip.
#[derive(Default)]
pub(crate) struct EmptyRanges {
    state: Mutex<State>,
    /// The current `RangesEpoch`. It is changed only while `state` is locked.
    epoch: AtomicU64,
    writer_finished: Condvar,
}

#[derive(Default)]
struct State {
    families: BTreeMap<Cf, RangeMap>,
    /// The last ticket issued. A ticket is a sequence number that each write or probe gets when it
    /// starts.
    last_ticket: u64,
    /// Tickets of the writers in flight, in ascending order. Each thread has at most one entry
    /// here, and at most one in `candidates`.
    writers: Vec<u64>,
    candidates: BTreeMap<u64, Candidate>,
}

struct Candidate {
    cf: Cf,
    range: EngineRange,
    direction: Direction,
}

impl State {
    fn remove_puts(&mut self, batch: &WriteBatch) {
        if self.families.is_empty() && self.candidates.is_empty() {
            return;
        }
        for change in batch.changes() {
            let Change::Put { cf, key, .. } = change else {
                continue;
            };
            if let Some(map) = self.families.get_mut(cf) {
                map.remove_key(key);
            }
            for candidate in self.candidates.values_mut().filter(|c| c.cf == *cf) {
                candidate.range.stop_at(key, candidate.direction);
            }
        }
    }
}

impl EmptyRanges {
    pub fn epoch(&self) -> RangesEpoch {
        RangesEpoch(self.epoch.load(Ordering::SeqCst))
    }

    /// See [`RangeMap::next_part`].
    pub(super) fn next_part(
        &self,
        cf: Cf,
        rest: &mut EngineRange,
        direction: Direction,
        epoch: RangesEpoch,
    ) -> Option<EngineRange> {
        match self.state.lock().families.get_mut(&cf) {
            Some(map) => map.next_part(rest, direction, epoch.0),
            None if rest.is_empty() => None,
            None => Some(std::mem::replace(rest, EngineRange::new(b"", b""))),
        }
    }

    /// Registers a write. The guard must be held until the write is visible or has failed.
    pub fn begin_write(&self, batch: &WriteBatch) -> Writer<'_> {
        let mut state = self.state.lock();
        state.remove_puts(batch);
        self.writer(&mut state)
    }

    /// Like [`EmptyRanges::begin_write`], for ingesting a table. Its keys are unknown, so all empty
    /// ranges of the column family are forgotten.
    pub fn begin_ingest(&self, cf: Cf) -> Writer<'_> {
        let mut state = self.state.lock();
        state.families.remove(&cf);
        state.candidates.retain(|_, candidate| candidate.cf != cf);
        self.writer(&mut state)
    }

    fn writer(&self, state: &mut State) -> Writer<'_> {
        state.last_ticket += 1;
        state.writers.push(state.last_ticket);
        Writer {
            ranges: self,
            ticket: state.last_ticket,
        }
    }

    /// Records the ranges in `deleted` as empty, after `batch` has deleted them. Keys that the
    /// batch put after the deletion are excluded. No other thread writes to these ranges meanwhile:
    /// see [`Engine::write`](crate::Engine::write).
    pub fn record_deleted(&self, deleted: &[(Cf, EngineRange)], batch: &WriteBatch) {
        let mut state = self.state.lock();
        for (cf, range) in deleted {
            self.record(&mut state, *cf, range, Direction::Forward);
        }
        state.remove_puts(batch);
    }

    /// Finds the first live key in `range`, and records that the part before that key is empty.
    /// `find_key` does the search, and must take a new snapshot for it.
    pub(super) fn probe<E>(
        &self,
        cf: Cf,
        range: EngineRange,
        direction: Direction,
        find_key: impl FnOnce() -> Result<Option<bytes::Bytes>, E>,
    ) -> Result<(), E> {
        let mut state = self.state.lock();
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        let candidate = Candidate {
            cf,
            range,
            direction,
        };
        state.candidates.insert(ticket, candidate);
        let must_wait = |state: &mut State| state.writers.first().is_some_and(|w| *w < ticket);
        self.writer_finished
            .wait_while_for(&mut state, must_wait, WRITER_WAIT);
        if must_wait(&mut state) {
            state.candidates.remove(&ticket);
            return Ok(());
        }
        drop(state);
        let found = find_key();
        let mut state = self.state.lock();
        if let Some(Candidate { mut range, .. }) = state.candidates.remove(&ticket) {
            if let Some(key) = found? {
                range.stop_at(&key, direction);
            }
            self.record(&mut state, cf, &range, direction);
        }
        Ok(())
    }

    fn record(&self, state: &mut State, cf: Cf, range: &EngineRange, direction: Direction) {
        let epoch = self.epoch.fetch_add(1, Ordering::SeqCst) + 1;
        let map = state.families.entry(cf).or_default();
        map.insert(range, direction, epoch);
    }
}

/// A write in flight.
pub(crate) struct Writer<'a> {
    ranges: &'a EmptyRanges,
    ticket: u64,
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        let mut state = self.ranges.state.lock();
        state.writers.retain(|ticket| *ticket != self.ticket);
        self.ranges.writer_finished.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> WriteBatch {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, key, "");
        batch
    }

    /// Probes `[a, z)` with a search that finds no key. Returns the key at which a later scan of
    /// that range starts reading.
    fn scan_start_after_probe(ranges: &EmptyRanges, meanwhile: impl FnOnce()) -> Option<Vec<u8>> {
        let (mut all, forward) = (EngineRange::new(b"a", b"z"), Direction::Forward);
        let search = || {
            meanwhile();
            Ok::<_, ()>(None)
        };
        ranges.probe(Cf::Raw, all.clone(), forward, search).unwrap();
        let part = ranges.next_part(Cf::Raw, &mut all, forward, ranges.epoch());
        part.map(|part| part.start)
    }

    #[test]
    fn concurrently_written_key_is_never_recorded_as_an_empty_range() {
        let ranges = EmptyRanges::default();
        let earlier = ranges.begin_write(&put("m"));
        assert_eq!(scan_start_after_probe(&ranges, || ()).unwrap(), b"a");
        drop(earlier);
        let ingest = || drop(ranges.begin_ingest(Cf::Raw));
        assert_eq!(scan_start_after_probe(&ranges, ingest).unwrap(), b"a");
        let write = || drop(ranges.begin_write(&put("m")));
        assert_eq!(scan_start_after_probe(&ranges, write).unwrap(), b"m");
        assert_eq!(scan_start_after_probe(&ranges, || ()), None);
    }
}
