//! One replica's log and state, stored in the engines and served to the Raft core.
//!
//! * Opening reads the hard state and log from the Raft engine and the apply state from the data
//!   engine. The startup check ([`start_check`]) verifies that they are consistent.
//! * Appending adds a Ready's entries and hard state to a Raft engine batch, and immediately to
//!   memory. The log writer syncs the batch later.
//! * When the log writer reports the sync, the persisted index advances and cached entries can be
//!   evicted.
//! * The apply shard writes the apply state together with the data, and then reports it here.
//! * Entries and terms are read from the cache, or from the Raft engine if they are older. Long
//!   ranges of old entries are first fetched on another thread ([`fetch`]).
//!
//! Invariants
//! * truncated <= applied <= persisted last index <= last index (`apply-after-sync`,
//!   `start-check`).
//! * A batch that appends entries also updates the last index in the `RaftLocalState`, and deletes
//!   any old entries after that index. The log and the last index therefore always agree.
//! * The stored hard state and log are read before anything is appended (rule `vote-read-first`).
//!
//! The rest of the work is done elsewhere. The region worker generates and installs snapshots, and
//! the log GC worker deletes compacted entries. `strata-raft` decides what to append, and raftstore
//! writes the batches.

mod fetch;
mod read;
mod snapshot;
mod start_check;

use std::cell::RefCell;
use std::collections::VecDeque;

use prost::Message;
use strata_planted_faults::planted;
use strata_proto::eraftpb::{ConfState, Entry, HardState};
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RaftLocalState};
use strata_proto::scattered::{SHARED_BYTES_MIN, Scattered};
use strata_proto::stratapb::RaftApplyState;
use strata_raft::EntryId;

use crate::batch::{PutValue, WriteBatch};
use crate::engine::{Cf, Engine, Engines};
use crate::entry_cache::EntryCache;
use crate::error::Error;
use crate::keys;
use crate::region_records::{conf_state_of, read_region_state, write_raft_state};

use fetch::Fetches;
pub use fetch::{FetchedLog, LogFetch};
use snapshot::SnapshotState;

/// Size limit of each replica's entry cache. Entries that are not yet applied may exceed it.
pub const ENTRY_CACHE_BYTES_MAX: u64 = 1 << 20;

/// Log and state of one replica of a region.
pub struct PeerStorage<E: Engine> {
    engines: Engines<E>,
    region: Region,
    peer_id: u64,
    hard_state: HardState,
    /// Last index of the log, including entries that are not yet written.
    last_index: u64,
    last_term: u64,
    apply_state: RaftApplyState,
    cache: EntryCache,
    /// [`ENTRY_CACHE_BYTES_MAX`], unless a test lowers it.
    cache_bytes_max: u64,
    /// The batches of entries that the log writer has not yet reported as synced, oldest first.
    /// Each element holds a batch's Ready number and the index of that batch's first entry.
    unpersisted: VecDeque<(u64, u64)>,
    /// Encoded size of the log.
    log_bytes: u64,
    /// Snapshot progress. It is in a `RefCell` because Raft requests snapshots through a shared
    /// reference.
    snapshot: RefCell<SnapshotState>,
    /// Background reads of old entries. They are in a `RefCell` because Raft requests them through
    /// a shared reference.
    fetches: RefCell<Fetches>,
}

impl<E: Engine> PeerStorage<E> {
    /// Opens a replica that is recorded in the data engine. Returns `None` if there is no record,
    /// or only a tombstone.
    ///
    /// # Errors
    /// The errors of [`PeerStorage::open`].
    pub fn load(engines: &Engines<E>, region_id: u64, peer_id: u64) -> Result<Option<Self>, Error> {
        let Some(state) = read_region_state(&engines.kv, region_id)? else {
            return Ok(None);
        };
        match (state.state(), state.region) {
            (PeerState::Tombstone, _) | (_, None) => Ok(None),
            (_, Some(region)) => Self::open(engines, region, peer_id).map(Some),
        }
    }

    /// Returns the data engine, which also holds the records of the store's other replicas.
    pub fn data_engine(&self) -> &E {
        &self.engines.kv
    }

    /// Opens a replica of `region` at startup, after a split, or when a Raft message creates the
    /// replica. If a Raft message creates it, `region` has no range or peers. Existing Raft engine
    /// records for the region are loaded, never reset.
    ///
    /// # Errors
    /// `StartCheck` if state is missing (rule `start-check`), `CorruptRecord`, `CorruptEntry`, or
    /// an engine error. The process must not continue to use the region.
    pub fn open(engines: &Engines<E>, region: Region, peer_id: u64) -> Result<Self, Error> {
        let checked = start_check::check(engines, region.id)?;
        Ok(Self {
            engines: engines.clone(),
            region,
            peer_id,
            hard_state: checked.hard_state,
            last_index: checked.last.index,
            last_term: checked.last.term,
            apply_state: checked.apply_state,
            cache: EntryCache::default(),
            cache_bytes_max: ENTRY_CACHE_BYTES_MAX,
            unpersisted: VecDeque::new(),
            log_bytes: checked.log_bytes,
            snapshot: RefCell::default(),
            fetches: RefCell::default(),
        })
    }

    /// Returns the region's metadata as of the applied index.
    pub fn region(&self) -> &Region {
        &self.region
    }

    /// Returns the region's ID.
    pub fn region_id(&self) -> u64 {
        self.region.id
    }

    /// Returns this replica's peer ID.
    pub fn peer_id(&self) -> u64 {
        self.peer_id
    }

    /// Updates the region's range, peers and epoch after a change was applied.
    ///
    /// # Panics
    /// If the region ID differs, or the epoch decreases.
    pub fn set_region(&mut self, region: Region) {
        assert_eq!(region.id, self.region.id, "region id changed");
        let (old, new) = (self.region.epoch(), region.epoch());
        assert!(
            !new.is_behind(old),
            "region {}: epoch regression {old:?} -> {new:?}",
            region.id
        );
        self.region = region;
    }

    /// Returns whether the replica is initialized. A replica that was created by a Raft message is
    /// uninitialized until it receives a snapshot.
    pub fn is_initialized(&self) -> bool {
        !self.region.peers.is_empty()
    }

    /// Returns the membership as of the applied index.
    pub fn conf_state(&self) -> ConfState {
        conf_state_of(&self.region)
    }

    /// Returns the engines that store this replica.
    pub fn engines(&self) -> &Engines<E> {
        &self.engines
    }

    /// Returns the most recently appended hard state.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Returns the apply state: the applied index, truncated index and region clock.
    pub fn apply_state(&self) -> &RaftApplyState {
        &self.apply_state
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.apply_state.applied_index
    }

    /// Returns the index and term of the last truncated entry.
    pub fn truncated(&self) -> EntryId {
        EntryId {
            term: self.apply_state.truncated_term,
            index: self.apply_state.truncated_index,
        }
    }

    /// Returns the index and term of the last entry, which may not be persisted yet.
    pub fn last(&self) -> EntryId {
        EntryId {
            term: self.last_term,
            index: self.last_index,
        }
    }

    /// Returns the highest index up to which the log is synced in the Raft engine.
    pub fn persisted_index(&self) -> u64 {
        let first = self.unpersisted.iter().map(|(_, first)| *first).min();
        first.map_or(self.last_index, |first| first - 1)
    }

    /// Returns the size of the cached entries.
    pub fn cached_bytes(&self) -> u64 {
        self.cache.bytes()
    }

    /// Returns the index of the first cached entry, or `None` if the cache is empty.
    pub fn cached_first_index(&self) -> Option<u64> {
        self.cache.first_index()
    }

    /// Adds the entries and hard state of Ready `number` to a Raft engine batch, and makes them
    /// visible to reads immediately. Existing entries from the first new index on are replaced.
    /// Batches must be written in the order in which they were appended.
    ///
    /// # Panics
    /// Panics in the following cases, all of which the Raft core rules out:
    /// * The entries have a gap, or would replace applied or truncated entries.
    /// * The hard state's term or commit index decreases, or is inconsistent with the log.
    /// * `number` decreases.
    pub fn append(
        &mut self,
        number: u64,
        entries: &[Entry],
        hard_state: Option<&HardState>,
        batch: &mut WriteBatch,
    ) {
        if entries.is_empty() && hard_state.is_none() {
            return;
        }
        self.append_entries(number, entries, batch);
        if let Some(new) = hard_state {
            let old = &self.hard_state;
            assert!(new.term >= old.term, "term {} -> {}", old.term, new.term);
            assert!(
                new.commit >= old.commit,
                "commit regression {} -> {}",
                old.commit,
                new.commit
            );
            self.hard_state = *new;
        }
        // Before writing, run the same checks that startup runs (rule `start-check`). Otherwise the
        // node could store a state that prevents it from restarting.
        assert!(
            self.hard_state.term >= self.last_term && self.hard_state.commit <= self.last_index,
            "region {}: {:?} does not fit a log that ends in {:?}",
            self.region.id,
            self.hard_state,
            self.last()
        );
        write_raft_state(batch, self.region.id, &self.raft_state());
    }

    /// Handles the log writer's report that all batches up to Ready `number` are synced. Their
    /// entries must still be applied, so the cache may exceed its limit up to `pending_bytes_max`.
    pub fn on_persisted(&mut self, number: u64, pending_bytes_max: u64) {
        while self.unpersisted.front().is_some_and(|(n, _)| *n <= number) {
            self.unpersisted.pop_front();
        }
        let bytes_max = pending_bytes_max.max(self.cache_bytes_max);
        self.cache.shrink(bytes_max, self.persisted_index());
    }

    /// Evicts applied entries until the cache holds at most `bytes_max` and is within its limit.
    /// Such entries are needed only to catch up a lagging follower.
    pub fn evict_applied(&mut self, bytes_max: u64) {
        let applied = self.apply_state.applied_index.min(self.persisted_index());
        self.cache
            .shrink(bytes_max.min(self.cache_bytes_max), applied);
    }

    /// Frees the memory that an idle replica does not need, including the cached entries that are
    /// already applied.
    pub fn shrink_to_fit(&mut self) {
        self.evict_applied(0);
        self.unpersisted.shrink_to_fit();
    }

    /// Adopts the apply state that the apply shard has written. Truncated entries are dropped from
    /// the cache; the log GC worker deletes them from disk.
    ///
    /// # Panics
    /// If an index or the region clock decreases, or the applied index would exceed the persisted
    /// index (rule `apply-after-sync`).
    pub fn set_apply_state(&mut self, new: RaftApplyState) {
        let old = &self.apply_state;
        assert!(
            new.applied_index >= old.applied_index
                && new.truncated_index >= old.truncated_index
                && new.region_clock_ms >= old.region_clock_ms,
            "region {}: apply state regression {old:?} -> {new:?}",
            self.region.id
        );
        assert!(
            new.applied_index <= self.persisted_index() || planted!(AppliedBeforeOwnSync),
            "region {}: applied {} is above persisted {}",
            self.region.id,
            new.applied_index,
            self.persisted_index()
        );
        assert!(
            new.truncated_index <= new.applied_index,
            "region {}: truncated {} is above applied {}",
            self.region.id,
            new.truncated_index,
            new.applied_index
        );
        if !planted!(TruncatedKeptInMemory) {
            self.cache.compact_to(new.truncated_index);
        }
        let truncated = self.apply_state.truncated_index;
        let removed = new.truncated_index - truncated;
        self.shrink_log_bytes(self.last_index - truncated, removed);
        self.apply_state = new;
    }

    /// Returns the `RaftLocalState` to store in the Raft engine.
    pub fn raft_state(&self) -> RaftLocalState {
        RaftLocalState {
            hard_state: Some(self.hard_state),
            last_index: self.last_index,
        }
    }

    fn append_entries(&mut self, number: u64, entries: &[Entry], batch: &mut WriteBatch) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        let region_id = self.region.id;
        assert!(
            first.index > self.apply_state.applied_index && first.index <= self.last_index + 1,
            "region {region_id}: append at {} does not fit applied {} and last {}",
            first.index,
            self.apply_state.applied_index,
            self.last_index
        );
        for (at, entry) in entries.iter().enumerate() {
            assert_eq!(
                entry.index,
                first.index + at as u64,
                "region {region_id}: gap in appended entries"
            );
            let value = encode_entry(entry);
            batch.put(Cf::RaftLog, keys::raft_log(region_id, entry.index), value);
        }
        for index in last.index + 1..=self.last_index {
            batch.delete(Cf::RaftLog, keys::raft_log(region_id, index));
        }
        if let Some((before, _)) = self.unpersisted.back() {
            assert!(
                *before <= number,
                "region {region_id}: ready {number} after ready {before}"
            );
        }
        let truncated = self.apply_state.truncated_index;
        let replaced = self.last_index + 1 - first.index;
        if replaced > 0 {
            self.fetches.get_mut().invalidate();
        }
        self.shrink_log_bytes(self.last_index - truncated, replaced);
        self.grow_log_bytes(entries);
        self.cache.append(entries);
        self.last_index = last.index;
        self.last_term = last.term;
        self.unpersisted.push_back((number, first.index));
    }
}

fn encode_entry(entry: &Entry) -> PutValue {
    if entry.data.len() < SHARED_BYTES_MIN {
        return entry.encode_to_vec().into();
    }
    let mut encoded = Scattered::default();
    entry
        .encode(&mut encoded)
        .expect("the buffer grows as needed");
    PutValue::Scattered(encoded.into())
}

impl<E: Engine> std::fmt::Debug for PeerStorage<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerStorage")
            .field("region_id", &self.region.id)
            .field("peer_id", &self.peer_id)
            .field("truncated", &self.truncated())
            .field("applied", &self.applied_index())
            .field("persisted", &self.persisted_index())
            .field("last", &self.last())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
