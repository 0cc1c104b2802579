//! The state that a peer publishes to other threads.
//!
//! Invariants:
//! * `PeerView::generation` changes whenever the leader or region changes. It also changes before
//!   the peer sends any message that may let another peer accept writes (a new term or a leader
//!   transfer). If a reader sees the same generation before and after taking an engine snapshot,
//!   the state that it checked was still valid for that snapshot.
//! * The lease and the serving term in a view are valid only for the term and leader that were
//!   published with the same generation.
//! * When a key leaves the region, `PeerView::range_version` changes before another peer may serve
//!   that key. If the version is unchanged between validating a request and taking the engine
//!   snapshot, all keys that are read belong to the region.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::MergeStatus;

use super::CheckpointReaders;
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
    /// ID of the merge source that this region expects to absorb, or 0.
    expected_source: AtomicU64,
    /// Version of the region's range.
    range_version: AtomicU64,
    term: AtomicU64,
    /// Peer ID of the known leader, or 0 if there is none.
    leader: AtomicU64,
    /// The term, if this peer leads and has applied an entry of it. Otherwise 0.
    serving_term: AtomicU64,
    /// Version of the membership that the peer has applied.
    conf_ver: AtomicU64,
    /// When the gate last received a read, in seconds on the driver's clock.
    read_at_s: AtomicU64,
    /// End of the lease in nanoseconds on the driver's clock, or 0 if there is no lease.
    lease_until: AtomicU64,
    /// Whether a read has used the lease since it was last renewed.
    is_lease_used: AtomicBool,
    /// Whether this peer follows a quiet leader, which sends no periodic heartbeats.
    has_quiet_leader: AtomicBool,
    applied: AtomicU64,
    committed: AtomicU64,
    first: AtomicU64,
    last: AtomicU64,
    truncated: AtomicU64,
    truncated_term: AtomicU64,
    clock_ms: AtomicU64,
    /// The region clock's largest lead over the monotonic clock so far, in milliseconds.
    /// `region_time_ms` adds this offset to the monotonic clock to extrapolate the region clock.
    clock_lead_ms: AtomicU64,
    log_bytes: AtomicU64,
    size_bytes: AtomicU64,
    log_hold: Mutex<LogHold>,
    lagging: Mutex<Vec<LaggingPeer>>,
    containment: Mutex<Containment>,
    /// Other threads register here to receive the data as of a checkpoint entry.
    pub checkpoint_readers: CheckpointReaders,
    /// The store's shared change counters. Set when the view is added to the
    /// [`LocalRegions`](super::LocalRegions).
    pub(super) changes: OnceLock<Arc<ViewChanges>>,
}

/// Counts the changes to all views of a store. A counter is incremented only after the change has
/// been published.
#[derive(Debug, Default)]
pub(super) struct ViewChanges {
    pub leaders: AtomicU64,
    pub clocks: AtomicU64,
}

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

/// Describes why a leader retains its log beyond the normal limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogHold {
    /// The smallest log size limit among the stores of the region's replicas, or `None` if no
    /// follower needs the log.
    pub capacity_bytes: Option<u64>,
    /// The followers that are recovering from a snapshot and need the log. Empty if the log has
    /// exceeded `capacity_bytes`, because the leader then stops retaining the log for them.
    pub held_for: Vec<HeldFor>,
}

/// A follower for which the log is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldFor {
    /// The follower.
    pub peer: Peer,
    /// The follower needs the entries after this index.
    pub since_index: u64,
    /// Approximate size of the entries that the follower needs.
    pub bytes: u64,
}

/// A copy of the values in a `PeerView`, for display. The values are not read atomically, so they
/// may be slightly inconsistent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerNumbers {
    /// Version of the region's range.
    pub range_version: u64,
    /// Version of the region's membership.
    pub conf_ver: u64,
    /// Term of the peer.
    pub term: u64,
    /// The term, if the peer leads and has applied an entry of it. Otherwise 0.
    pub serving_term: u64,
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
    /// Term of the last entry that compaction removed.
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
            range_version: AtomicU64::new(region.range_version()),
            ..PeerView::default()
        }
    }

    /// Returns a counter that changes whenever the leader, term or region changes, or a lease ends
    /// early. A reader compares it before and after a read to detect such changes.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Returns the data epoch, a counter that is incremented before the region's data is cleared.
    /// Installing a snapshot and destroying the peer both clear the data. A read is refused if the
    /// counter changes before the read takes its engine snapshot.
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
    /// engine snapshot, because the merge target may start writing this region's keys at any time
    /// after the freeze.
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
        self.serving_term.store(0, Ordering::SeqCst);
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

    /// Returns the last index of the log, which is published before it is acknowledged.
    pub fn last_index(&self) -> u64 {
        self.last.load(Ordering::SeqCst)
    }

    /// Returns the term if this peer leads, and has applied an entry of its own term. Until then, a
    /// leader may lack entries that its predecessor has committed.
    pub(crate) fn serving_term(&self) -> Option<u64> {
        Some(self.serving_term.load(Ordering::SeqCst)).filter(|term| *term != 0)
    }

    /// Returns whether `region` has the membership that the peer has applied.
    pub(crate) fn has_membership_of(&self, region: &Region) -> bool {
        region.epoch().conf_ver == self.conf_ver.load(Ordering::SeqCst)
    }

    pub(crate) fn note_read(&self, now: Duration) {
        // Write only a new value, so that threads do not contend for its cache line.
        if self.read_at_s.load(Ordering::Relaxed) != now.as_secs() {
            self.read_at_s.store(now.as_secs(), Ordering::Relaxed);
        }
    }

    /// Returns whether the peer has received a read in this second or the one before.
    pub fn is_being_read(&self, now: Duration) -> bool {
        now.as_secs() <= self.read_at_s.load(Ordering::Relaxed) + 1
    }

    /// Returns whether the peer's lease is valid at `now`.
    pub fn holds_lease(&self, now: Duration) -> bool {
        (now.as_nanos() as u64) < self.lease_until.load(Ordering::SeqCst)
    }

    /// Records that a read has used the lease, so that the leader renews the lease.
    pub(crate) fn note_lease_use(&self) {
        // Write the flag only if it is not set yet, so that threads do not contend for its cache
        // line.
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
    /// apply only entries that their leader knows to be committed. So if this function returns true
    /// on the leader, the leader's data is at least as new as any data that a follower has served.
    pub fn is_applied_to_commit(&self) -> bool {
        let committed = self.committed.load(Ordering::SeqCst);
        self.applied.load(Ordering::SeqCst) >= committed
    }

    /// Returns the current time for this region, in milliseconds since 1970. A leader writes this
    /// time into entries and compares it with expiry times.
    ///
    /// The result is normally the wall-clock time. However, an applied entry's timestamp may have
    /// been ahead of the wall clock. The result then advances from that timestamp at the rate of
    /// the monotonic clock. Without this extrapolation, the region clock would stand still until
    /// the wall clock caught up, and values would expire late.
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
            conf_ver: get(&self.conf_ver),
            term: get(&self.term),
            serving_term: get(&self.serving_term),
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

    /// If this peer is the leader, returns the followers for which it retains the log.
    pub fn log_hold(&self) -> LogHold {
        self.log_hold.lock().clone()
    }

    pub(crate) fn set_log_hold(&self, hold: LogHold) {
        *self.log_hold.lock() = hold;
    }

    /// If this peer is the leader, returns the replicas that were lagging at the time of its last
    /// report to the scheduler.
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
        // These values must never decrease. The range version is not checked, because it can
        // decrease: a peer that is created by a message starts with the sender's version, and may
        // then receive a snapshot with an older version.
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
            self.serving_term.store(0, Ordering::SeqCst);
            self.lease_until.store(0, Ordering::SeqCst);
            self.generation.fetch_add(1, Ordering::SeqCst);
            self.term.store(numbers.term, Ordering::SeqCst);
            self.leader.store(numbers.leader, Ordering::SeqCst);
        }
        if has_new_leader {
            self.count_change(|changes| &changes.leaders);
        }
        let set = |target: &AtomicU64, value: u64| target.store(value, Ordering::Relaxed);
        // Skip values that have not changed, because sequentially consistent atomic stores are
        // slow. The comparison is safe, because only this shard writes the view.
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
        // A survey must see every entry that this peer has acknowledged.
        set_ordered(&self.last, numbers.last);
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
        set_ordered(&self.conf_ver, numbers.conf_ver);
        set_ordered(&self.serving_term, numbers.serving_term);
        set_ordered(&self.lease_until, lease);
    }
}

fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
