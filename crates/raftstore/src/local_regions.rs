//! The regions of this store, and the published state of their peers.
//!
//! Only the store FSM changes the [`LocalRegions`]. All others read immutable copies, each with a generation.
//! State that changes often (leader, lease, indexes) is in a [`PeerView`]: the shard that owns the peer
//! publishes it, and any thread may read it.
//!
//! Invariants
//! * `PeerView::generation` changes before any message leaves that may let another peer accept writes (a new
//!   term, a leader transfer), and whenever leader or region change. If a reader finds the same generation
//!   before and after it takes an engine snapshot, the state that it has checked still held.
//! * The lease of a view belongs to the term and leader of the same generation.
//! * `PeerView::range_version` changes before another peer may serve a key that the region has given up. If
//!   it is still the version of the address check after the engine snapshot was taken, all keys read are the
//!   region's.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::{Mutex, RwLock};
use strata_proto::metapb::{Peer, Region};
pub use strata_storage::bootstrap::SYSTEM_REGION_ID;
use strata_storage::keys;
use strata_storage::snapshot::overlaps;

use crate::time::Now;

/// Published state of a peer.
#[derive(Debug, Default)]
pub struct PeerView {
    generation: AtomicU64,
    /// Raised whenever the region's data are about to be cleared.
    data_epoch: AtomicU64,
    /// A snapshot is being installed.
    installing: AtomicBool,
    /// Version of the region's range.
    range_version: AtomicU64,
    term: AtomicU64,
    /// Peer id of the known leader; 0: none.
    leader: AtomicU64,
    /// End of the lease in nanoseconds of the driver's clock; 0: none.
    lease_until: AtomicU64,
    applied: AtomicU64,
    committed: AtomicU64,
    first: AtomicU64,
    last: AtomicU64,
    truncated: AtomicU64,
    truncated_term: AtomicU64,
    clock_ms: AtomicU64,
    /// Most milliseconds by which an applied region clock was ahead of the driver's monotonic clock.
    clock_lead_ms: AtomicU64,
    log_bytes: AtomicU64,
    size_bytes: AtomicU64,
    log_hold: Mutex<LogHold>,
    lagging: Mutex<Vec<LaggingPeer>>,
}

/// A replica that lacks committed entries or is silent, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaggingPeer {
    /// The replica.
    pub peer: Peer,
    /// Committed entries that it lacks.
    pub entries: u64,
    /// False: it was not heard from lately.
    pub is_live: bool,
    /// The log no longer reaches back to what it has: only a snapshot helps.
    pub needs_snapshot: bool,
}

/// The log of a leader that is kept beyond the ordinary limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogHold {
    /// Most bytes that the log may have on every store with a replica; `None`: no follower needs it.
    pub room_bytes: Option<u64>,
    /// Followers that recover by a snapshot. Empty if the log has exceeded `room_bytes`.
    pub held_for: Vec<HeldFor>,
}

/// A follower for which the log is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldFor {
    /// The follower.
    pub peer: Peer,
    /// It needs the entries after this index.
    pub since_index: u64,
    /// Approximate bytes of these entries.
    pub bytes: u64,
}

/// Copy of the numbers of a view, for display. They may be of slightly different moments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerNumbers {
    /// Version of the region's range.
    pub range_version: u64,
    /// Term of the peer.
    pub term: u64,
    /// Peer id of the known leader; 0: none.
    pub leader: u64,
    /// Last applied index.
    pub applied: u64,
    /// Last committed index that the peer knows.
    pub committed: u64,
    /// First index of the log.
    pub first: u64,
    /// Last index of the log.
    pub last: u64,
    /// Index of the last entry that compaction removed.
    pub truncated: u64,
    /// Term of that entry.
    pub truncated_term: u64,
    /// The region's clock as applied.
    pub clock_ms: u64,
    /// Encoded bytes of the log.
    pub log_bytes: u64,
    /// Bytes of the region's data on disk when a leader last measured them; 0: not known.
    pub size_bytes: u64,
}

impl PeerView {
    /// The view of a peer that is about to be created.
    pub(crate) fn new(region: &Region) -> Self {
        PeerView {
            range_version: AtomicU64::new(range_version(region)),
            ..PeerView::default()
        }
    }

    /// Changes whenever leader, term or region do, and when a lease is given up early.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Changes before the region's data are cleared: when an install begins, and when the peer is destroyed.
    /// A read is refused if this has changed between its issue and its engine snapshot.
    pub fn data_epoch(&self) -> u64 {
        self.data_epoch.load(Ordering::SeqCst)
    }

    /// Version of the region's range, as its epoch has it.
    pub fn range_version(&self) -> u64 {
        self.range_version.load(Ordering::SeqCst)
    }

    /// True while a snapshot is being installed: data and region clock do not belong together.
    pub fn is_installing(&self) -> bool {
        self.installing.load(Ordering::SeqCst)
    }

    pub(crate) fn set_installing(&self, installing: bool) {
        self.installing.store(installing, Ordering::SeqCst);
    }

    /// Raises data epoch and generation, and ends the lease. Must be called before the batch that clears
    /// data leaves the shard.
    pub(crate) fn bump_data_epoch(&self) {
        self.lease_until.store(0, Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.data_epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Raises the generation, because the region has changed.
    pub(crate) fn move_generation(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Peer id of the known leader; 0: none.
    pub fn leader(&self) -> u64 {
        self.leader.load(Ordering::SeqCst)
    }

    /// Term of the peer.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::SeqCst)
    }

    /// True if the peer's lease covers `now`.
    pub fn holds_lease(&self, now: Duration) -> bool {
        (now.as_nanos() as u64) < self.lease_until.load(Ordering::SeqCst)
    }

    /// True if all entries that the peer knows to be committed are applied here. Followers apply only
    /// entries that their leader knows to be committed. So if this holds on the leader, it is not behind any
    /// read that a follower has served.
    pub fn is_applied_to_commit(&self) -> bool {
        let committed = self.committed.load(Ordering::SeqCst);
        self.applied.load(Ordering::SeqCst) >= committed
    }

    /// The time that a leader writes into entries and compares with expiry times, in milliseconds since
    /// 1970. It is the wall clock. If an applied entry was ahead of that, the time continues from there at
    /// the speed of the monotonic clock. Otherwise it would stand still until the wall clock has caught up,
    /// and values would expire too late.
    pub fn region_time_ms(&self, now: Now) -> u64 {
        let lead = self.clock_lead_ms.load(Ordering::Relaxed);
        now.wall_ms
            .max(lead.saturating_add(whole_ms(now.monotonic)))
    }

    /// The numbers for display.
    pub fn numbers(&self) -> PeerNumbers {
        let get = |value: &AtomicU64| value.load(Ordering::Relaxed);
        PeerNumbers {
            range_version: get(&self.range_version),
            term: get(&self.term),
            leader: get(&self.leader),
            applied: get(&self.applied),
            committed: get(&self.committed),
            first: get(&self.first),
            last: get(&self.last),
            truncated: get(&self.truncated),
            truncated_term: get(&self.truncated_term),
            clock_ms: get(&self.clock_ms),
            log_bytes: get(&self.log_bytes),
            size_bytes: get(&self.size_bytes),
        }
    }

    /// The followers for which the log is kept, if this peer leads.
    pub fn log_hold(&self) -> LogHold {
        self.log_hold.lock().clone()
    }

    pub(crate) fn set_log_hold(&self, hold: LogHold) {
        *self.log_hold.lock() = hold;
    }

    /// Replicas that lag, if this peer leads; as of its last report to the scheduler.
    pub fn lagging(&self) -> Vec<LaggingPeer> {
        self.lagging.lock().clone()
    }

    pub(crate) fn set_lagging(&self, peers: Vec<LaggingPeer>) {
        *self.lagging.lock() = peers;
    }

    /// Publishes numbers and lease. If term, leader or the loss of a lease make earlier checks invalid, the
    /// generation changes first.
    pub(crate) fn publish(
        &self,
        numbers: &PeerNumbers,
        lease_until: Option<Duration>,
        now: Duration,
    ) {
        // Not the range version: a peer that a message created has the sender's, and may get an older
        // snapshot.
        for (name, known, new) in [
            ("term", &self.term, numbers.term),
            ("commit index", &self.committed, numbers.committed),
            ("applied index", &self.applied, numbers.applied),
            ("truncated index", &self.truncated, numbers.truncated),
        ] {
            let known = known.load(Ordering::Relaxed);
            assert!(
                new >= known,
                "the {name} of a peer went from {known} to {new}"
            );
        }
        assert!(
            numbers.truncated <= numbers.applied && numbers.applied <= numbers.committed,
            "a peer has truncated {}, applied {} and committed {}",
            numbers.truncated,
            numbers.applied,
            numbers.committed
        );
        let lease = lease_until.map_or(0, |until| until.as_nanos() as u64);
        let old_lease = self.lease_until.load(Ordering::Relaxed);
        if self.range_version.load(Ordering::Relaxed) != numbers.range_version {
            self.range_version
                .store(numbers.range_version, Ordering::SeqCst);
        }
        let changed = self.term.load(Ordering::Relaxed) != numbers.term
            || self.leader.load(Ordering::Relaxed) != numbers.leader
            || (lease == 0 && old_lease != 0);
        if changed {
            self.lease_until.store(0, Ordering::SeqCst);
            self.generation.fetch_add(1, Ordering::SeqCst);
            self.term.store(numbers.term, Ordering::SeqCst);
            self.leader.store(numbers.leader, Ordering::SeqCst);
        }
        let set = |target: &AtomicU64, value: u64| target.store(value, Ordering::Relaxed);
        // Only this shard writes. An unchanged value is not stored again, as ordered stores are slow.
        let set_ordered = |target: &AtomicU64, value: u64| {
            if target.load(Ordering::Relaxed) != value {
                target.store(value, Ordering::SeqCst);
            }
        };
        // Before a message that carries the commit index leaves; see `is_applied_to_commit`.
        set_ordered(&self.committed, numbers.committed);
        set_ordered(&self.applied, numbers.applied);
        set(&self.first, numbers.first);
        set(&self.last, numbers.last);
        set(&self.truncated, numbers.truncated);
        set(&self.truncated_term, numbers.truncated_term);
        set(&self.clock_ms, numbers.clock_ms);
        let lead = numbers.clock_ms.saturating_sub(whole_ms(now));
        set(
            &self.clock_lead_ms,
            self.clock_lead_ms.load(Ordering::Relaxed).max(lead),
        );
        set(&self.log_bytes, numbers.log_bytes);
        set(&self.size_bytes, numbers.size_bytes);
        set_ordered(&self.lease_until, lease);
    }
}

fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// One region of this store.
#[derive(Debug)]
pub struct LocalRegion {
    /// The region.
    pub region: Arc<Region>,
    /// Its peer on this store.
    pub peer: Peer,
    /// The raft shard that owns the peer.
    pub shard: usize,
    /// Published state of the peer.
    pub view: Arc<PeerView>,
    /// New regions of the last split, as they were then.
    pub split_off: Arc<[Region]>,
}

impl LocalRegion {
    /// The leader of the region as the peer knows it.
    pub fn leader(&self) -> Option<Peer> {
        find_peer(&self.region, self.view.leader())
    }

    /// True if the own peer leads, as far as is published.
    pub fn leads(&self) -> bool {
        self.view.leader() == self.peer.id
    }
}

/// Version of a region's range.
pub(crate) fn range_version(region: &Region) -> u64 {
    region.region_epoch.map_or(0, |epoch| epoch.version)
}

/// The peer of a region with an id; 0 and unknown ids find none.
pub fn find_peer(region: &Region, peer_id: u64) -> Option<Peer> {
    region.peers.iter().find(|peer| peer.id == peer_id).cloned()
}

/// The peer of a region on a store.
pub fn find_peer_on(region: &Region, store_id: u64) -> Option<&Peer> {
    region.peers.iter().find(|peer| peer.store_id == store_id)
}

/// All regions of this store at one generation.
#[derive(Clone, Debug, Default)]
pub struct LocalRegions {
    /// Number of changes so far.
    pub generation: u64,
    /// Peers that messages have created, by region. They have no range before their first snapshot.
    pub creating: OrdMap<u64, Peer>,
    // Persistent maps share unchanged parts with their copies, so a change stays cheap with 50,000 regions.
    by_id: OrdMap<u64, Arc<LocalRegion>>,
    /// Region ids by start key. The system region has none.
    by_start: OrdMap<Bytes, u64>,
}

impl LocalRegions {
    /// A directory of the given regions.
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

    /// The directory with regions added or, if their ids are known, replaced.
    ///
    /// # Panics
    /// If two regions share a key then.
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
        // Checked when all are inserted, as a region that was split covered its parts before.
        for region in changed.iter().filter(|one| one.id != SYSTEM_REGION_ID) {
            if let Some(other) = next.overlapping(region).next() {
                panic!("two regions share keys: {region:?} and {other:?}");
            }
        }
        next
    }

    /// The directory with another set of peers that wait for their first snapshot.
    #[must_use]
    pub fn with_creating(&self, generation: u64, creating: OrdMap<u64, Peer>) -> Self {
        let mut next = self.clone();
        next.generation = generation;
        next.creating = creating;
        next
    }

    /// The directory without a region.
    #[must_use]
    pub fn without(&self, generation: u64, region_id: u64) -> Self {
        let mut next = self.clone();
        next.generation = generation;
        next.creating.remove(&region_id);
        next.remove(region_id);
        next
    }

    /// The region with an id.
    pub fn get(&self, region_id: u64) -> Option<&Arc<LocalRegion>> {
        self.by_id.get(&region_id)
    }

    /// The region of this store that covers a key, given in the form of boundaries.
    pub fn covering(&self, compared: &[u8]) -> Option<&Arc<LocalRegion>> {
        let (_, id) = self
            .by_start
            .range::<_, [u8]>((Bound::Unbounded, Bound::Included(compared)))
            .next_back()?;
        let entry = self.by_id.get(id)?;
        keys::range_contains(&entry.region.start_key, &entry.region.end_key, compared)
            .then_some(entry)
    }

    /// Regions with keys in `[start, end)`, in compared form. An empty `end` is the end of all keys.
    pub(crate) fn between<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<LocalRegion>> {
        let later = self
            .by_start
            .range::<_, [u8]>((Bound::Excluded(start), Bound::Unbounded));
        let later = later.take_while(move |(start, _)| end.is_empty() || &start[..] < end);
        let later = later.filter_map(|(_, id)| self.by_id.get(id));
        self.covering(start).into_iter().chain(later)
    }

    /// Regions that have keys in common with this one, other than itself.
    pub fn overlapping<'a>(&'a self, region: &'a Region) -> impl Iterator<Item = &'a Region> + 'a {
        self.between(&region.start_key, &region.end_key)
            .map(|entry| &*entry.region)
            .filter(move |other| other.id != region.id && overlaps(region, other))
    }

    /// All regions in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<LocalRegion>> {
        self.by_id.values()
    }
}

/// Holder of the present directory, shared by all threads.
#[derive(Debug, Default)]
pub struct LocalRegionsCell {
    current: RwLock<Arc<LocalRegions>>,
}

impl LocalRegionsCell {
    /// A cell that holds a directory.
    pub fn new(local_regions: LocalRegions) -> Self {
        LocalRegionsCell {
            current: RwLock::new(Arc::new(local_regions)),
        }
    }

    /// Replaces the directory. Only the store FSM calls this.
    pub(crate) fn swap(&self, local_regions: LocalRegions) {
        let mut current = self.current.write();
        assert!(
            local_regions.generation > current.generation,
            "the directory went from generation {} to {}",
            current.generation,
            local_regions.generation
        );
        *current = Arc::new(local_regions);
    }

    /// The present directory.
    pub fn load(&self) -> Arc<LocalRegions> {
        self.current.read().clone()
    }

    /// The present entry of a region.
    pub fn entry(&self, region_id: u64) -> Option<Arc<LocalRegion>> {
        self.current.read().get(region_id).cloned()
    }
}

#[cfg(test)]
#[path = "local_regions_tests.rs"]
mod tests;
