//! The regions of this store, and the published state of their peers.
//!
//! Only the store FSM changes the [`LocalRegions`]. Everything else reads immutable copies, which
//! are numbered by a generation counter. Frequently changing state (leader, lease, indexes) is in a
//! [`PeerView`], which the peer's shard publishes and any thread may read.
//!
//! Invariants:
//! * `PeerView::generation` changes before any message is sent that may let another peer accept
//!   writes (a new term or a leader transfer), and whenever the leader or region changes. If a
//!   reader sees the same generation before and after taking an engine snapshot, the state that it
//!   checked was still valid for that snapshot.
//! * The lease in a view is valid only for the term and leader that were published with the same
//!   generation.
//! * `PeerView::range_version` changes before another peer may serve a key that has left the
//!   region. If the version is unchanged between validating a request and taking the engine
//!   snapshot, all keys that are read belong to the region.

use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::{Mutex, RwLock};
use strata_proto::metapb::{Peer, PeerRole, Region};
use strata_proto::stratapb::MergeStatus;
pub use strata_storage::bootstrap::SYSTEM_REGION_ID;
use strata_storage::keys;
use strata_storage::snapshot::overlaps;

use crate::containment::Containment;
use crate::time::Now;

/// The state of a peer that other threads may read: leader, term, lease and log indexes. Only the
/// peer's shard writes it.
#[derive(Debug, Default)]
pub struct PeerView {
    generation: AtomicU64,
    /// Incremented whenever the region's data is about to be cleared.
    data_epoch: AtomicU64,
    /// A snapshot is being installed.
    installing: AtomicBool,
    /// The region is the frozen source of a merge.
    frozen: AtomicBool,
    /// ID of the source that the region expects to absorb, or 0.
    expected_source: AtomicU64,
    /// Version of the region's range.
    range_version: AtomicU64,
    term: AtomicU64,
    /// Peer ID of the known leader, or 0 if there is none.
    leader: AtomicU64,
    /// End of the lease in nanoseconds on the driver's clock, or 0 if there is no lease.
    lease_until: AtomicU64,
    /// Whether a read has used the lease since it was last renewed.
    is_lease_used: AtomicBool,
    /// Whether this is a follower whose leader may send no more heartbeats.
    has_quiet_leader: AtomicBool,
    applied: AtomicU64,
    committed: AtomicU64,
    first: AtomicU64,
    last: AtomicU64,
    truncated: AtomicU64,
    truncated_term: AtomicU64,
    clock_ms: AtomicU64,
    /// How far the region clock is ahead of the monotonic clock, in milliseconds: the largest
    /// difference seen so far. `region_time_ms` adds it to the monotonic clock to extrapolate the
    /// region clock.
    clock_lead_ms: AtomicU64,
    log_bytes: AtomicU64,
    size_bytes: AtomicU64,
    log_hold: Mutex<LogHold>,
    lagging: Mutex<Vec<LaggingPeer>>,
    containment: Mutex<Containment>,
    /// Set when the view is added to the [`LocalRegions`].
    changes: OnceLock<Arc<ViewChanges>>,
}

/// Counts the changes to all views of a store. A counter is incremented after its change.
#[derive(Debug, Default)]
struct ViewChanges {
    leaders: AtomicU64,
    clocks: AtomicU64,
}

/// Identifies a state of a store's regions. Take it before visiting them: the result then stays
/// valid for as long as the stamp is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionsStamp(u64, u64);

/// A replica that lacks committed entries or is unresponsive, as seen by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaggingPeer {
    /// The replica.
    pub peer: Peer,
    /// Number of committed entries that the replica lacks.
    pub entries: u64,
    /// Whether the leader has heard from the replica recently.
    pub is_live: bool,
    /// Whether the entries that the replica needs have been compacted, so that it needs a snapshot.
    pub needs_snapshot: bool,
}

/// Describes a log that a leader retains beyond the normal limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogHold {
    /// Maximum log size that every store with a replica can hold, or `None` if no follower needs
    /// the log.
    pub capacity_bytes: Option<u64>,
    /// The followers that are recovering from a snapshot and need the log. Empty if the log has
    /// exceeded `capacity_bytes`, because it is then no longer retained.
    pub held_for: Vec<HeldFor>,
}

/// A follower for which the log is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldFor {
    /// The follower.
    pub peer: Peer,
    /// The follower needs the entries after this index.
    pub since_index: u64,
    /// Approximate size of those entries.
    pub bytes: u64,
}

/// A copy of the values in a `PeerView`, for display. The values are not read atomically, so they
/// may be slightly inconsistent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerNumbers {
    /// Version of the region's range.
    pub range_version: u64,
    /// Term of the peer.
    pub term: u64,
    /// Peer ID of the known leader, or 0 if there is none.
    pub leader: u64,
    /// Last applied index.
    pub applied: u64,
    /// The peer's commit index.
    pub committed: u64,
    /// First index of the log.
    pub first: u64,
    /// Last index of the log.
    pub last: u64,
    /// Index of the last entry that compaction removed.
    pub truncated: u64,
    /// Term of that entry.
    pub truncated_term: u64,
    /// The region clock as of the applied index.
    pub clock_ms: u64,
    /// Encoded size of the log.
    pub log_bytes: u64,
    /// Size of the region's data on disk when a leader last measured it, or 0 if unknown.
    pub size_bytes: u64,
}

impl PeerView {
    /// Creates the view for a peer that is about to be created.
    pub(crate) fn new(region: &Region) -> Self {
        PeerView {
            range_version: AtomicU64::new(range_version(region)),
            ..PeerView::default()
        }
    }

    /// Returns a counter that changes whenever the leader, term or region changes, or a lease ends
    /// early. A reader compares it before and after a read to detect such changes.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Returns a counter that is incremented before the region's data is cleared, by a snapshot
    /// install or by destroying the peer. A read is refused if the counter changes before the read
    /// takes its engine snapshot.
    pub fn data_epoch(&self) -> u64 {
        self.data_epoch.load(Ordering::SeqCst)
    }

    /// Returns the `version` of the region's epoch.
    pub fn range_version(&self) -> u64 {
        self.range_version.load(Ordering::SeqCst)
    }

    /// Returns whether a snapshot is being installed. During an install, the region's data does not
    /// match its region clock.
    pub fn is_installing(&self) -> bool {
        self.installing.load(Ordering::SeqCst)
    }

    pub(crate) fn set_installing(&self, installing: bool) {
        self.installing.store(installing, Ordering::SeqCst);
        self.count_change(|changes| &changes.clocks);
    }

    fn count_change(&self, counter: fn(&ViewChanges) -> &AtomicU64) {
        if let Some(changes) = self.changes.get() {
            counter(changes).fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Returns whether the region is frozen for a merge. A read must check this after taking its
    /// engine snapshot, because the target may write the same keys at any time after the freeze.
    pub fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::SeqCst)
    }

    pub(crate) fn expected_source(&self) -> u64 {
        self.expected_source.load(Ordering::SeqCst)
    }

    pub(crate) fn set_merge(&self, status: &MergeStatus) {
        let source_id = status.expects.map_or(0, |attempt| attempt.source_id);
        self.expected_source.store(source_id, Ordering::SeqCst);
        self.frozen.store(status.frozen.is_some(), Ordering::SeqCst);
    }

    /// Increments the data epoch and the generation, and ends the lease. Must be called before the
    /// shard emits the batch that clears data.
    pub(crate) fn bump_data_epoch(&self) {
        self.lease_until.store(0, Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.data_epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Increments the generation after the region has changed.
    pub(crate) fn bump_generation(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the peer ID of the known leader, or 0 if there is none.
    pub fn leader(&self) -> u64 {
        self.leader.load(Ordering::SeqCst)
    }

    /// Returns the peer's term.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::SeqCst)
    }

    /// Returns whether the peer's lease is valid at `now`.
    pub fn holds_lease(&self, now: Duration) -> bool {
        (now.as_nanos() as u64) < self.lease_until.load(Ordering::SeqCst)
    }

    /// Asks the leader to renew its lease, because a read has used it.
    pub(crate) fn note_lease_use(&self) {
        // Most reads only load the flag, so that threads do not contend for its cache line.
        if !self.is_lease_used.load(Ordering::Relaxed) {
            self.is_lease_used.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn take_lease_use(&self) -> bool {
        self.is_lease_used.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn has_quiet_leader(&self) -> bool {
        self.has_quiet_leader.load(Ordering::Relaxed)
    }

    pub(crate) fn set_quiet_leader(&self, is_quiet: bool) {
        self.has_quiet_leader.store(is_quiet, Ordering::Relaxed);
    }

    /// Returns whether the peer has applied every entry that it knows to be committed. Followers
    /// apply only entries that their leader knows to be committed. So if this is true on the
    /// leader, its data is at least as new as any read that a follower has served.
    pub fn is_applied_to_commit(&self) -> bool {
        let committed = self.committed.load(Ordering::SeqCst);
        self.applied.load(Ordering::SeqCst) >= committed
    }

    /// Returns the time that a leader writes into entries and compares with expiry times, in
    /// milliseconds since 1970. This is normally the wall clock. If an applied entry's timestamp
    /// was ahead of the wall clock, the time continues from that timestamp at the rate of the
    /// monotonic clock. Otherwise the region clock would stand still until the wall clock caught
    /// up, and values would expire late.
    pub fn region_time_ms(&self, now: Now) -> u64 {
        let lead = self.clock_lead_ms.load(Ordering::Relaxed);
        now.wall_ms
            .max(lead.saturating_add(whole_ms(now.monotonic)))
    }

    /// Returns a copy of the view's values, for display.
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

    /// Returns the followers for which the log is retained, if this peer is the leader.
    pub fn log_hold(&self) -> LogHold {
        self.log_hold.lock().clone()
    }

    pub(crate) fn set_log_hold(&self, hold: LogHold) {
        *self.log_hold.lock() = hold;
    }

    /// Returns the lagging replicas as of the last report to the scheduler, if this peer is the
    /// leader.
    pub fn lagging(&self) -> Vec<LaggingPeer> {
        self.lagging.lock().clone()
    }

    pub(crate) fn set_lagging(&self, peers: Vec<LaggingPeer>) {
        let mut lagging = self.lagging.lock();
        if *lagging != peers {
            *lagging = peers;
            self.count_change(|changes| &changes.leaders);
        }
    }

    pub(crate) fn containment(&self) -> Containment {
        *self.containment.lock()
    }

    pub(crate) fn set_containment(&self, containment: Containment) {
        *self.containment.lock() = containment;
    }

    /// Publishes the peer's term, leader, indexes and lease to other threads. If the term or leader
    /// has changed or the lease was lost, the generation is incremented first, so that concurrent
    /// readers notice.
    pub(crate) fn publish(
        &self,
        numbers: &PeerNumbers,
        lease_until: Option<Duration>,
        now: Duration,
    ) {
        // These values must never decrease. The range version is not checked, because it can: a
        // peer created by a message starts with the sender's version, and may then receive an older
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
            self.count_change(|changes| &changes.clocks);
        }
        let has_new_leader = self.term.load(Ordering::Relaxed) != numbers.term
            || self.leader.load(Ordering::Relaxed) != numbers.leader;
        if has_new_leader || (lease == 0 && old_lease != 0) {
            self.lease_until.store(0, Ordering::SeqCst);
            self.generation.fetch_add(1, Ordering::SeqCst);
            self.term.store(numbers.term, Ordering::SeqCst);
            self.leader.store(numbers.leader, Ordering::SeqCst);
        }
        if has_new_leader {
            self.count_change(|changes| &changes.leaders);
        }
        let set = |target: &AtomicU64, value: u64| target.store(value, Ordering::Relaxed);
        // Only this shard writes the view. Skip unchanged values, because sequentially consistent
        // stores are slow.
        let set_ordered = |target: &AtomicU64, value: u64| {
            if target.load(Ordering::Relaxed) != value {
                target.store(value, Ordering::SeqCst);
            }
        };
        // The commit index must be published before any message tells a follower about it.
        // `is_applied_to_commit` relies on this order.
        set_ordered(&self.committed, numbers.committed);
        set_ordered(&self.applied, numbers.applied);
        set(&self.first, numbers.first);
        set(&self.last, numbers.last);
        set(&self.truncated, numbers.truncated);
        set(&self.truncated_term, numbers.truncated_term);
        if self.clock_ms.load(Ordering::Relaxed) != numbers.clock_ms {
            set(&self.clock_ms, numbers.clock_ms);
            self.count_change(|changes| &changes.clocks);
        }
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
    /// The Raft shard that owns the peer.
    pub shard: usize,
    /// Published state of the peer.
    pub view: Arc<PeerView>,
    /// The regions that the last split created, as they were at that time.
    pub split_off: Arc<[Region]>,
}

impl LocalRegion {
    /// Returns the region's leader according to this store's peer.
    pub fn leader(&self) -> Option<Peer> {
        find_peer(&self.region, self.view.leader())
    }

    /// Returns whether this store's peer is the leader, according to its view.
    pub fn leads(&self) -> bool {
        self.view.leader() == self.peer.id
    }
}

/// Returns the `version` of a region's epoch.
pub(crate) fn range_version(region: &Region) -> u64 {
    region.region_epoch.map_or(0, |epoch| epoch.version)
}

/// Returns the region's peer with the given ID, or `None` if the ID is 0 or unknown.
pub fn find_peer(region: &Region, peer_id: u64) -> Option<Peer> {
    region.peers.iter().find(|peer| peer.id == peer_id).cloned()
}

/// Returns the region's peer on the given store.
pub fn find_peer_on(region: &Region, store_id: u64) -> Option<&Peer> {
    region.peers.iter().find(|peer| peer.store_id == store_id)
}

/// Returns whether a region has a joint membership.
pub fn is_joint(region: &Region) -> bool {
    region.peers.iter().any(|peer| {
        matches!(
            peer.role(),
            PeerRole::IncomingVoter | PeerRole::DemotingVoter
        )
    })
}

/// An immutable copy of all regions on this store, indexed by ID and by key.
#[derive(Clone, Debug, Default)]
pub struct LocalRegions {
    /// Version of this copy, which is incremented by every change.
    pub generation: u64,
    /// Peers that were created by a message, by region ID. They have no range until their first
    /// snapshot.
    pub creating: OrdMap<u64, Peer>,
    // Persistent maps share unchanged parts with their copies, so a change stays cheap with 50,000 regions.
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

    /// Returns a copy with the given regions added, replacing any that have the same ID.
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
        // Check only after inserting all entries, because the old version of a split region
        // overlaps its new parts.
        for region in changed.iter().filter(|one| one.id != SYSTEM_REGION_ID) {
            if let Some(other) = next.overlapping(region).next() {
                panic!("two regions share keys: {region:?} and {other:?}");
            }
        }
        next
    }

    /// Returns a copy with a different set of peers that are waiting for their first snapshot.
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
        keys::range_contains(&entry.region.start_key, &entry.region.end_key, compared)
            .then_some(entry)
    }

    /// Returns the regions that overlap `[start, end)`. Both keys must be encoded like region
    /// boundaries. An empty `end` is unbounded.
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

    /// Returns a stamp that changes with the regions, their terms, leaders and lagging replicas.
    pub fn leaders_stamp(&self) -> RegionsStamp {
        RegionsStamp(self.generation, self.changes.leaders.load(Ordering::SeqCst))
    }

    /// Returns a stamp that changes with the regions and their clocks.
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
