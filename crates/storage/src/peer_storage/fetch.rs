//! Reads old log entries on another thread, so that Raft does not wait for the disk.
//!
//! 1. A reader needs entries that the cache has evicted. The reader is either a lagging follower,
//!    or this replica when it applies entries. The request is recorded, and the reader pauses.
//! 2. The driver (the code that steps the replica) takes the [`LogFetch`], runs it on another
//!    thread, and passes the resulting [`FetchedLog`] back.
//! 3. The fetched entries serve reads until the driver next calls `take_fetches`, at the end of its
//!    step. They are then dropped, so no memory stays allocated for a follower that stops
//!    responding.
//!
//! Invariants
//! * A reader has at most one fetch in flight, and the completion of every fetch is reported.
//! * The result of a fetch is discarded if any log entry was overwritten after the request, or if
//!   the fetched entries have been compacted.

use std::collections::BTreeSet;

use strata_proto::eraftpb::Entry;
use strata_raft::{StorageError, entry_bytes};

use super::PeerStorage;
use super::read::{other, read_entries, read_entry};
use crate::engine::{Engine, ReadView};
use crate::error::Error;

/// Maximum size of one fetch, unless its first entry is larger. The limit must exceed the amount
/// that the leader appends during a fetch, or a lagging follower would never catch up.
const FETCH_BYTES_MAX: u64 = 8 << 20;

/// A request to read log entries from the Raft engine.
#[derive(Clone, Copy, Debug)]
pub struct LogFetch {
    /// The region.
    pub region_id: u64,
    /// The replica whose log is read.
    pub peer_id: u64,
    /// The peer that needs the entries.
    pub reader: u64,
    range: (u64, u64),
    bytes_max: u64,
    generation: u64,
}

/// The result of a [`LogFetch`].
#[derive(Debug)]
pub struct FetchedLog {
    /// The request.
    pub fetch: LogFetch,
    result: Result<Run, Error>,
}

/// Consecutive entries.
#[derive(Debug)]
struct Run {
    low: u64,
    /// Term of the entry just before these entries, which an append message needs. `None` if that
    /// entry was deleted.
    previous_term: Option<u64>,
    entries: Vec<Entry>,
}

impl LogFetch {
    /// Reads the entries, blocking on the disk. That may take thousands of reads, so `on_entry`
    /// reports the progress.
    pub fn run(self, raft: &impl ReadView, on_entry: impl Fn()) -> FetchedLog {
        let (region_id, low) = (self.region_id, self.range.0);
        let result = read_entry(raft, region_id, low - 1).and_then(|previous| {
            on_entry();
            Ok(Run {
                low,
                previous_term: previous.map(|entry| entry.term),
                entries: read_entries(raft, region_id, self.range, self.bytes_max, on_entry)?.0,
            })
        });
        FetchedLog {
            fetch: self,
            result,
        }
    }
}

/// The fetches of one replica.
#[derive(Debug, Default)]
pub(super) struct Fetches {
    /// Incremented whenever log entries are overwritten, so that fetches requested earlier can be
    /// recognized as stale.
    generation: u64,
    /// IDs of the peers for which a fetch is requested or running.
    readers: BTreeSet<u64>,
    requested: Vec<LogFetch>,
    runs: Vec<Run>,
}

impl Fetches {
    pub fn invalidate(&mut self) {
        self.generation += 1;
        self.runs.clear();
    }

    /// Returns the fetched entries from `low` on, or `None` if there are none.
    fn starting_at(&self, low: u64) -> Option<&[Entry]> {
        self.runs.iter().find_map(|run| {
            let rest = run.entries.get(low.checked_sub(run.low)? as usize..)?;
            (!rest.is_empty()).then_some(rest)
        })
    }

    /// Returns the fetched entries in `[low, high)` that fit in `bytes_max`. The first entry is
    /// returned even if it exceeds the limit. Returns `None` if `low` was not fetched.
    pub fn entries(&self, (low, high): (u64, u64), bytes_max: u64) -> Option<Vec<Entry>> {
        let mut bytes = 0;
        let fitting = self.starting_at(low)?.iter().take_while(|entry| {
            bytes += entry_bytes(entry);
            entry.index == low || (entry.index < high && bytes <= bytes_max)
        });
        Some(fitting.cloned().collect())
    }

    pub fn term(&self, index: u64) -> Option<u64> {
        match self.starting_at(index) {
            Some(entries) => Some(entries[0].term),
            None => self.runs.iter().find(|r| r.low == index + 1)?.previous_term,
        }
    }
}

impl<E: Engine> PeerStorage<E> {
    /// Like [`Storage::prefetch`](strata_raft::Storage::prefetch), but the caller chooses the
    /// approximate size of the fetch with `bytes`.
    pub fn request_fetch(&self, reader: u64, low: u64, bytes: u64) -> bool {
        let truncated = self.apply_state.truncated_index;
        let high = self.cache.first_index().unwrap_or(self.last_index + 1);
        let mut fetches = self.fetches.borrow_mut();
        if low <= truncated || low >= high || fetches.starting_at(low).is_some() {
            return true;
        }
        if fetches.readers.insert(reader) {
            let generation = fetches.generation;
            fetches.requested.push(LogFetch {
                region_id: self.region.id,
                peer_id: self.peer_id,
                reader,
                range: (low, high),
                bytes_max: bytes.min(FETCH_BYTES_MAX),
                generation,
            });
        }
        false
    }

    /// Moves the new fetch requests to `requests`, and drops the entries of completed fetches. The
    /// driver calls this at the end of each step.
    pub fn take_fetches(&mut self, requests: &mut Vec<LogFetch>) {
        let fetches = self.fetches.get_mut();
        fetches.runs.clear();
        requests.append(&mut fetches.requested);
    }

    /// Handles the result of a fetch. The peer that needed the entries must then retry its read,
    /// even if the result was discarded as stale.
    ///
    /// # Errors
    /// If log entries are unreadable or missing. The process must stop.
    ///
    /// # Panics
    /// If the fetch is not in flight.
    pub fn on_fetched(&mut self, fetched: FetchedLog) -> Result<(), StorageError> {
        let FetchedLog { fetch, result } = fetched;
        let mut fetches = self.fetches.borrow_mut();
        assert!(
            fetches.readers.remove(&fetch.reader),
            "{fetch:?} is not in flight; pending readers: {:?}",
            fetches.readers
        );
        let low = fetch.range.0;
        if fetch.generation != fetches.generation || low <= self.apply_state.truncated_index {
            return Ok(());
        }
        let run = result.map_err(other)?;
        if run.entries.is_empty() {
            return Err(self.missing(low));
        }
        fetches.runs.push(run);
        Ok(())
    }
}
