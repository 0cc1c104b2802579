//! The regions of this store, and the published state of their peers.
//!
//! Only the store FSM changes the [`LocalRegions`]. Everything else reads immutable copies, which
//! are numbered by a generation counter. Frequently changing state (leader, lease, indexes) is in a
//! [`PeerView`], which the peer's shard publishes and any thread may read.

mod checkpoint;
mod view;

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::RwLock;
use strata_keys::{is_before, range_contains};
use strata_proto::metapb::{Peer, PeerRole, Region};
pub use strata_storage::bootstrap::SYSTEM_REGION_ID;
use strata_storage::snapshot::overlaps;

use crate::journal::Journal;
pub use checkpoint::{Checkpoint, CheckpointReaders, CheckpointSlot};
use view::ViewChanges;
pub use view::{HeldFor, LaggingPeer, LogHold, PeerNumbers, PeerView};

/// A version stamp for a store's regions, which tells whether a cached result is outdated. Take the
/// stamp before computing a result from the regions. The result then stays valid for as long as the
/// stamp is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionsStamp(u64, u64);

/// One region of this store.
#[derive(Debug)]
pub struct LocalRegion {
    /// The region.
    pub region: Arc<Region>,
    /// The region's peer on this store.
    pub peer: Peer,
    /// The Raft shard that owns the peer.
    pub shard: usize,
    /// Published state of the peer.
    pub view: Arc<PeerView>,
    /// The regions that were created by this region's last split, as they were right after the
    /// split.
    pub split_off: Arc<[Region]>,
}

impl LocalRegion {
    /// Returns the region's leader according to this store's peer.
    pub fn leader(&self) -> Option<Peer> {
        self.region.peer(self.view.leader())
    }

    /// Returns whether this store's peer is the leader, according to the peer's published state.
    pub fn leads(&self) -> bool {
        self.view.leader() == self.peer.id
    }
}

/// Returns the stores of a region's old and new voters. A decision needs a majority of both sets, which
/// differ only in a joint membership.
pub fn voter_sets(region: &Region) -> [impl Iterator<Item = u64> + Clone; 2] {
    [PeerRole::DemotingVoter, PeerRole::IncomingVoter].map(|role| {
        let votes = move |peer: &&Peer| [PeerRole::Voter, role].contains(&peer.role());
        region.peers.iter().filter(votes).map(|peer| peer.store_id)
    })
}

/// An immutable copy of all regions on this store, indexed by ID and by key.
#[derive(Clone, Debug, Default)]
pub struct LocalRegions {
    /// Version of this copy, which is incremented by every change.
    pub generation: u64,
    /// Peers that were created in response to a Raft message, by region ID. They have no range
    /// until they receive their first snapshot.
    pub creating: OrdMap<u64, Peer>,
    /// The journal of the regions' changes, which all copies share.
    pub journal: Arc<Journal>,
    // These maps are persistent data structures: a copy shares its unchanged parts with the
    // original, so a change stays cheap even with 50,000 regions.
    by_id: OrdMap<u64, Arc<LocalRegion>>,
    /// Region IDs by start key. Excludes the system region, which has no range.
    by_start: OrdMap<Bytes, u64>,
    changes: Arc<ViewChanges>,
}

impl LocalRegions {
    /// Creates a map of the given regions.
    pub fn new(generation: u64, entries: Vec<LocalRegion>) -> Self {
        let mut local_regions = LocalRegions {
            generation,
            ..LocalRegions::default()
        };
        for entry in entries {
            local_regions.insert(entry);
        }
        local_regions
    }

    fn insert(&mut self, entry: LocalRegion) {
        let id = entry.region.id;
        self.remove(id);
        entry.view.changes.get_or_init(|| self.changes.clone());
        if id != SYSTEM_REGION_ID {
            self.by_start.insert(entry.region.start_key.clone(), id);
        }
        self.by_id.insert(id, Arc::new(entry));
    }

    fn remove(&mut self, region_id: u64) {
        let Some(gone) = self.by_id.remove(&region_id) else {
            return;
        };
        let start = &gone.region.start_key;
        if self.by_start.get(start) == Some(&region_id) {
            self.by_start.remove(start);
        }
    }

    /// Returns a copy with `entries` added. Each entry replaces any existing region with the same
    /// ID.
    ///
    /// # Panics
    /// If two regions overlap afterwards.
    #[must_use]
    pub fn with(&self, generation: u64, entries: impl IntoIterator<Item = LocalRegion>) -> Self {
        let mut next = self.clone();
        next.generation = generation;
        let mut changed = Vec::new();
        for entry in entries {
            next.creating.remove(&entry.region.id);
            changed.push(entry.region.clone());
            next.insert(entry);
        }
        // Check for overlaps only after inserting all entries. Until a split region is replaced,
        // its old range overlaps the new regions.
        for region in changed.iter().filter(|one| one.id != SYSTEM_REGION_ID) {
            if let Some(other) = next.overlapping(region).next() {
                panic!("two regions share keys: {region:?} and {other:?}");
            }
        }
        next
    }

    /// Returns a copy in which `creating` replaces the set of peers that are waiting for their
    /// first snapshot.
    #[must_use]
    pub fn with_creating(&self, generation: u64, creating: OrdMap<u64, Peer>) -> Self {
        let mut next = self.clone();
        next.generation = generation;
        next.creating = creating;
        next
    }

    /// Returns a copy without the given region.
    #[must_use]
    pub fn without(&self, generation: u64, region_id: u64) -> Self {
        let mut next = self.clone();
        next.generation = generation;
        next.creating.remove(&region_id);
        next.remove(region_id);
        next
    }

    /// Returns the region with the given ID.
    pub fn get(&self, region_id: u64) -> Option<&Arc<LocalRegion>> {
        self.by_id.get(&region_id)
    }

    /// Returns this store's region that contains a key. The key must be encoded like a region
    /// boundary (`keys::compared_form`).
    pub fn covering(&self, compared: &[u8]) -> Option<&Arc<LocalRegion>> {
        let (_, id) = self
            .by_start
            .range::<_, [u8]>((Bound::Unbounded, Bound::Included(compared)))
            .next_back()?;
        let entry = self.by_id.get(id)?;
        range_contains(&entry.region.start_key, &entry.region.end_key, compared).then_some(entry)
    }

    /// Returns the regions that overlap `[start, end)`. Both keys must be encoded like region
    /// boundaries. An empty `end` is unbounded.
    pub fn between<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<LocalRegion>> {
        let later = self
            .by_start
            .range::<_, [u8]>((Bound::Excluded(start), Bound::Unbounded));
        let later = later.take_while(move |(start, _)| is_before(start, end));
        let later = later.filter_map(|(_, id)| self.by_id.get(id));
        self.covering(start).into_iter().chain(later)
    }

    /// Returns the other regions that overlap `region`.
    pub fn overlapping<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Region> + 'a {
        self.between(&region.start_key, &region.end_key)
            .map(|entry| &*entry.region)
            .filter(move |other| other.id != region.id && overlaps(region, other))
    }

    /// Returns the number of regions, not counting region 1.
    pub fn user_regions(&self) -> usize {
        self.by_start.len()
    }

    /// Returns a stamp that changes when the regions change, and when a region's term, leader or
    /// list of lagging replicas changes.
    pub fn leaders_stamp(&self) -> RegionsStamp {
        RegionsStamp(self.generation, self.changes.leaders.load(Ordering::SeqCst))
    }

    /// Returns a stamp that changes whenever the regions or their region clocks change.
    pub(crate) fn clocks_stamp(&self) -> RegionsStamp {
        RegionsStamp(self.generation, self.changes.clocks.load(Ordering::SeqCst))
    }

    /// Returns all regions in ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<LocalRegion>> {
        self.by_id.values()
    }
}

/// Holds the current `LocalRegions`, and is shared by all threads.
#[derive(Debug, Default)]
pub struct LocalRegionsCell {
    current: RwLock<Arc<LocalRegions>>,
}

impl LocalRegionsCell {
    /// Creates a cell with the given initial regions.
    pub fn new(local_regions: LocalRegions) -> Self {
        LocalRegionsCell {
            current: RwLock::new(Arc::new(local_regions)),
        }
    }

    /// Replaces the current regions. Only the store FSM calls this.
    pub(crate) fn swap(&self, local_regions: LocalRegions) {
        let mut current = self.current.write();
        assert!(
            local_regions.generation > current.generation,
            "the local regions went from generation {} to {}",
            current.generation,
            local_regions.generation
        );
        *current = Arc::new(local_regions);
    }

    /// Returns the current regions.
    pub fn load(&self) -> Arc<LocalRegions> {
        self.current.read().clone()
    }

    /// Returns the current entry for a region.
    pub fn entry(&self, region_id: u64) -> Option<Arc<LocalRegion>> {
        self.current.read().get(region_id).cloned()
    }
}

#[cfg(test)]
mod tests;
