//! One replica of one region on this store.
//!
//! A peer owns the Raft core with its storage, and all pending requests: requests that wait for a
//! leader, queued writes, proposals, reads and a leader transfer.
//!
//! This file defines the peer, using the types in `state/`. Each operation has its own file of
//! [`Peer`] methods. `peer/` contains the operations of a single replica, and `region/` and
//! `admin/` contain the operations that change the region. In all these files, a flush means
//! `Shard::flush`, which runs after each batch of events and is unrelated to engine flushes.
//!
//! Invariants:
//! * Every request is in exactly one queue, or its reply is in the outbox.
//! * `leader` and `term` are the values from the last Ready, and match the published view.
//! * `life_cycle` lists the states that exclude each other.
//!
//! See also: `events` (dispatch), `propose` (writes), `replicate` (messages, Readys,
//! persistence and apply results), `read_index` (reads), `send`, `sleep`, `space`, `stamp`,
//! `damage`, `transfer_leader` and `report`.

mod compact_log;
pub(crate) mod context;
mod damage;
mod events;
mod life_cycle;
mod log_capacity;
mod propose;
mod read_index;
mod replicate;
mod report;
mod send;
pub(crate) mod sleep;
mod space;
mod stamp;
pub(crate) mod state;
mod transfer_leader;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::eraftpb::HardState;
use strata_proto::errorpb::WriteStamp;
use strata_proto::metapb::{self, Region};
use strata_proto::stratapb::RaftApplyState;
use strata_raft::{Config, Counts, RawNode, Storage as _};
use strata_storage::bootstrap::BOOTSTRAP_TERM;
use strata_storage::{Engine, PeerStorage};

use crate::error::Error;
use crate::local_regions::{PeerNumbers, PeerView};
use crate::message::apply::Proposal;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::peer::context::StepContext;
use crate::peer::state::addresses::Addresses;
use crate::peer::state::admin::{AdminQueue, Transfer};
use crate::peer::state::apply_indexes::ApplyIndexes;
use crate::peer::state::install::Install;
use crate::peer::state::lag_marks::LagMarks;
use crate::peer::state::log_gc::LogGc;
use crate::peer::state::merge::Merging;
use crate::peer::state::reads::Reads;
use crate::peer::state::ready::{FreshProposal, UnsyncedReady};
use crate::peer::state::report::LastReport;
use crate::peer::state::size::RegionSize;
use crate::peer::state::sleep::Sleep;
use crate::peer::state::snapshot_sends::SnapshotSends;
use crate::peer::state::stale::StaleTimers;
use crate::peer::state::writes::Writes;
use crate::request::pending::{PendingRequest, ReadTask};
use crate::time::Now;

/// Maximum size of the committed entries that one step takes from the Raft core or from the log.
pub(crate) const MAX_COMMITTED_BYTES_PER_READY: u64 = 1 << 20;

/// A replica of a region.
pub struct Peer<E: Engine> {
    pub(crate) sleep: Sleep,
    /// Whether the peer has handled an event since the last `Shard::flush`.
    pub(crate) touched: bool,
    pub(crate) region: Arc<Region>,
    /// The regions that were created by this region's last split, as they were right after the
    /// split. They are listed in the `EpochNotMatch` error that a client with an outdated epoch
    /// receives.
    pub(crate) split_off: Arc<[Region]>,
    pub(crate) peer: metapb::Peer,
    pub(crate) raft: RawNode<PeerStorage<E>>,
    pub(crate) view: Arc<PeerView>,
    /// Term as of the last Ready.
    pub(crate) term: u64,
    /// Peer ID of the leader as of the last Ready, or 0 if there is none.
    pub(crate) leader: u64,
    pub(crate) committed: u64,
    pub(crate) apply_state: RaftApplyState,
    pub(crate) applying: ApplyIndexes,
    /// Readys that are not synced yet, oldest first.
    pub(crate) unsynced: VecDeque<UnsyncedReady>,
    pub(crate) writes: Writes,
    /// The highest stamp that this peer has accepted as a leader.
    stamp: WriteStamp,
    /// Proposals made since the last Ready. Their terms are unknown until their entries appear in
    /// the next Ready.
    pub(crate) fresh: Vec<FreshProposal>,
    /// Reads that wait for this leader to propose a clock entry, which is an entry that only
    /// advances the region clock.
    pub(crate) needs_clock_entry: Vec<ReadTask>,
    /// Whether to propose an entry that advances the region clock, even if no read is waiting for
    /// such an entry.
    pub(crate) advance_clock: bool,
    /// Proposals whose entries have not been passed to the apply shard yet, in index order.
    pub(crate) proposals: VecDeque<Proposal>,
    pub(crate) reads: Reads,
    pub(crate) transfer: Option<Box<Transfer>>,
    pub(crate) admin: AdminQueue,
    /// The merge state. Set while the region is a merge target that expects a source, or is itself
    /// a frozen source.
    pub(crate) merge: Option<Box<Merging>>,
    /// The key range in the Raft message that created this peer. Set only while the peer is waiting
    /// for its first snapshot.
    pub(crate) expected_range: Option<Box<(Bytes, Bytes)>>,
    /// Store IDs of the peers that are not in the region's peer list. They are needed to address
    /// messages to those peers.
    pub(crate) addresses: Addresses,
    /// Requests that wait for a leader, or for a frozen region to thaw.
    pub(crate) parked: VecDeque<PendingRequest>,
    /// When this peer lost leadership while it had pending proposals. Once `park_time` has passed
    /// since then, the remaining proposals fail with `Undetermined`.
    lost_leadership_at: Option<Duration>,
    last_report: LastReport,
    lag_marks: LagMarks,
    clock_proposed_at: Option<Duration>,
    pub(crate) stale: StaleTimers,
    /// Whether the shard will start destroying this peer in its next flush.
    pub(crate) destroy_scheduled: bool,
    /// Whether this follower has fallen behind for lack of disk space, and so withholds its
    /// heartbeat responses.
    is_paused: bool,
    pub(crate) log_gc: LogGc,
    pub(crate) size: RegionSize,
    pub(crate) snapshots: SnapshotSends,
    /// The snapshot that this peer is installing, if any.
    pub(crate) install: Option<Install>,
    /// Set while the peer cannot apply its next entry, because the entry needs data in a damaged
    /// file.
    pub(crate) halt: Option<Box<damage::Halt>>,
    /// Whether the peer is waiting for the store FSM to reserve a snapshot's range.
    pub(crate) reservation_pending: bool,
    /// Whether this peer campaigns on its first tick, because its region has never had a leader.
    /// The flag is set for the first peer of a bootstrapped region. After a split, it is also set
    /// for the new peer on the old leader's store.
    campaign_first: bool,
    /// The values of the Raft core's counters when they were last added to the metrics.
    counted: Counts,
}

impl<E: Engine> Peer<E> {
    /// Starts the replica from its storage.
    ///
    /// # Errors
    /// The stored state is inconsistent, and the process must stop.
    pub fn new(
        options: &StoreOptions,
        region: Arc<Region>,
        peer: metapb::Peer,
        storage: PeerStorage<E>,
        view: Arc<PeerView>,
        now: Now,
    ) -> Result<Self, strata_raft::Error> {
        let apply_state = *storage.apply_state();
        let hard_state = *storage.hard_state();
        // A replica with the bootstrap state, or with no state, has never voted or acknowledged a
        // leader, so no leader's lease depends on this replica. The replica may therefore vote or
        // campaign right after startup, without waiting for an election timeout.
        let never_led = hard_state.term == BOOTSTRAP_TERM && hard_state.vote == 0;
        let fresh = never_led || hard_state == HardState::default();
        let install = storage
            .is_applying()
            .then(|| Install::resumed(apply_state.applied_index, apply_state.applied_term));
        view.set_installing(install.is_some());
        let config = raft_config(options, &region, &peer, apply_state.applied_index, !fresh);
        let raft = RawNode::new(&config, storage, now.monotonic)?;
        let campaign_first = never_led
            && region
                .peers
                .first()
                .is_some_and(|first| first.id == peer.id);
        let nonce =
            u128::from(options.seed) << 64 | now.monotonic.as_nanos() & u128::from(u64::MAX);
        let mut this = Peer {
            sleep: Sleep::default(),
            touched: false,
            split_off: Arc::default(),
            peer,
            raft,
            view,
            term: hard_state.term,
            leader: 0,
            committed: hard_state.commit.max(apply_state.applied_index),
            apply_state,
            applying: ApplyIndexes::new(apply_state.applied_index, hard_state.commit),
            unsynced: VecDeque::new(),
            writes: Writes::default(),
            stamp: WriteStamp::default(),
            fresh: Vec::new(),
            needs_clock_entry: Vec::new(),
            advance_clock: false,
            proposals: VecDeque::new(),
            reads: Reads::new(nonce),
            transfer: None,
            admin: AdminQueue::default(),
            merge: None,
            expected_range: None,
            addresses: Addresses::default(),
            parked: VecDeque::new(),
            lost_leadership_at: None,
            last_report: LastReport::default(),
            lag_marks: LagMarks::default(),
            clock_proposed_at: None,
            stale: StaleTimers::default(),
            destroy_scheduled: false,
            is_paused: false,
            log_gc: LogGc::new(apply_state.truncated_index),
            size: RegionSize::default(),
            snapshots: SnapshotSends::default(),
            install,
            halt: None,
            reservation_pending: false,
            campaign_first,
            counted: Counts::default(),
            region,
        };
        this.sleep.follower.timer_at = now.monotonic;
        this.publish(now.monotonic);
        Ok(this)
    }

    /// Returns the region's ID.
    pub fn region_id(&self) -> u64 {
        self.region.id
    }

    /// Returns false for a peer that was created by a message and is waiting for its first
    /// snapshot.
    pub fn is_initialized(&self) -> bool {
        !self.region.peers.is_empty()
    }

    /// Returns the Raft core, for inspection.
    pub fn raft(&self) -> &RawNode<PeerStorage<E>> {
        &self.raft
    }

    /// Returns the applied index, truncated index and region clock.
    pub fn apply_state(&self) -> &RaftApplyState {
        &self.apply_state
    }

    /// Returns whether the peer is still replaying entries whose effects were lost in a crash.
    pub(crate) fn is_replaying(&self) -> bool {
        self.apply_state.applied_index < self.applying.replay_to()
    }

    /// Returns whether this peer is the leader, as of the last Ready.
    pub fn leads(&self) -> bool {
        self.leader == self.peer.id
    }

    /// Sets whether this peer campaigns on its first tick.
    pub(crate) fn set_campaign_first(&mut self, campaigns: bool) {
        self.campaign_first = campaigns;
    }

    /// Returns the leader as of the last Ready.
    pub(crate) fn known_leader(&self) -> Option<metapb::Peer> {
        self.region.peer(self.leader)
    }

    /// Adds the growth of the Raft core's counters since the last call to the metrics.
    pub(crate) fn note_counts(&mut self, metrics: &StoreMetrics) {
        let counts = self.raft.counts();
        let before = std::mem::replace(&mut self.counted, counts);
        if counts != before {
            let withheld = counts.votes_withheld - before.votes_withheld;
            metrics.votes_withheld.add(withheld);
            metrics
                .log_conflicts
                .add(counts.conflicts - before.conflicts);
        }
    }

    /// Publishes the state that other threads may read.
    pub(crate) fn publish(&self, now: Duration) {
        let storage = self.raft.storage();
        let first = storage.first_index().unwrap_or(0);
        let last = storage.last_index().unwrap_or(0);
        // Planted fault: a new leader serves before it has applied its predecessor's entries.
        let is_current =
            self.apply_state.applied_term == self.term || planted!(ServesBeforeOwnTerm);
        let numbers = PeerNumbers {
            range_version: self.region.range_version(),
            conf_ver: self.region.epoch().conf_ver,
            term: self.term,
            serving_term: if self.leads() && is_current {
                self.term
            } else {
                0
            },
            leader: self.leader,
            applied: self.apply_state.applied_index,
            committed: self.committed,
            first,
            last,
            truncated: self.apply_state.truncated_index,
            truncated_term: self.apply_state.truncated_term,
            clock_ms: self.apply_state.region_clock_ms,
            log_bytes: storage.log_bytes(),
            size_bytes: self.size.bytes.unwrap_or(0),
        };
        let lease_until = if planted!(QuietLeaderKeepsLease) && self.sleep.leader.is_on {
            Some(now + Duration::from_secs(3600))
        } else if self.leads() {
            self.raft.lease_until()
        } else {
            None
        };
        self.view.set_quiet_leader(self.has_quiet_leader());
        self.view.publish(&numbers, lease_until, now);
    }
}

/// Removes and fails the requests that were cancelled, have passed their deadline, or have waited
/// for `park_time`. A request that has waited for `park_time` fails with `error`.
pub(crate) fn refuse_expired(
    queue: &mut VecDeque<PendingRequest>,
    context: &mut StepContext<'_>,
    park_time: Duration,
    error: &Error,
) {
    if queue.is_empty() {
        return;
    }
    let now = context.now.monotonic;
    for pending in std::mem::take(queue) {
        let refusal = pending
            .abort_reason(now)
            .or_else(|| (pending.arrived + park_time <= now).then(|| error.clone()));
        match refusal {
            None => queue.push_back(pending),
            Some(refusal) => {
                context.metrics.requests_dropped.increment();
                context.out.refuse(pending.reply, refusal);
            }
        }
    }
}

fn raft_config(
    options: &StoreOptions,
    region: &Region,
    peer: &metapb::Peer,
    applied: u64,
    quiet_after_start: bool,
) -> Config {
    Config {
        id: peer.id,
        election_ticks: options.election_ticks,
        election_ticks_max: options.election_ticks_max,
        heartbeat_ticks: options.heartbeat_ticks,
        election_timeout: options.election_timeout(),
        max_clock_drift_percent: options.max_clock_drift_percent,
        leases: options.lease_reads,
        applied,
        max_bytes_per_message: options.max_message_bytes,
        max_inflight_messages: options.max_inflight_messages,
        max_uncommitted_bytes: options.max_uncommitted_bytes,
        max_committed_bytes_per_ready: MAX_COMMITTED_BYTES_PER_READY,
        check_quorum: true,
        pre_vote: true,
        // Send a new commit index with the next append or heartbeat, not in a message of its own.
        // Otherwise, with sequential writes, half of all messages would carry only a commit index.
        lazy_commit: true,
        // Sync the commit index whenever a region change is committed. The data engine is not
        // flushed when such a change is applied, so the change must be replayed from the log after
        // a crash (rule `commit-before-change`).
        sync_changes: true,
        quiet_after_start,
        seed: options.seed ^ region.id.rotate_left(32),
    }
}

#[cfg(test)]
mod tests {
    /// A store may have 100,000 peers, so their size matters. A `Peer` larger than 3 KiB would take
    /// 3,584 bytes, the allocator's next size class. If this test fails, move rarely used state
    /// into a `Box`.
    #[test]
    fn peer_fits_into_three_kibibytes() {
        let size = size_of::<super::Peer<strata_storage::DiskEngine>>();
        assert!(size <= 3072, "{size}");
    }
}
