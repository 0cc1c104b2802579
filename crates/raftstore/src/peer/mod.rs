//! One replica of one region on this store.
//!
//! A peer owns the Raft core with its storage, and all pending requests: those that wait for a leader,
//! queued writes, proposals, reads, a leader transfer. This file creates the peer from the parts in `state/`.
//! Each operation has a file of its own with methods of [`Peer`]: in `peer/` what a replica does by itself,
//! in `region/` what changes the region. Imports point from the operations to this file, and from here to
//! `state/`.
//!
//! Invariants
//! * Every request is in exactly one queue, or its reply is in the outbox.
//! * `leader` and `term` are those of the last Ready, which are also the published ones.
//!
//! Elsewhere: `events` (dispatch), `propose` (writes), `replicate` (messages, Readys, persisted, applied),
//! `read_index` (reads), `send`, `transfer_leader`, `report`.

mod compact_log;
pub(crate) mod context;
mod events;
mod hibernate;
mod log_room;
mod propose;
mod read_index;
mod replicate;
mod report;
mod send;
pub(crate) mod state;
mod transfer_leader;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use strata_proto::eraftpb::HardState;
use strata_proto::metapb::{self, Region};
use strata_proto::stratapb::RaftApplyState;
use strata_raft::{Config, Counts, RawNode, Storage as _};
use strata_storage::bootstrap::BOOTSTRAP_TERM;
use strata_storage::{Engine, PeerStorage};

use crate::error::Error;
use crate::local_regions::{PeerNumbers, PeerView, find_peer, range_version};
use crate::message::apply::Proposal;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::peer::context::StepContext;
use crate::peer::state::addresses::Addresses;
use crate::peer::state::admin::{PeerChanges, Transfer};
use crate::peer::state::hibernation::Hibernation;
use crate::peer::state::install::Install;
use crate::peer::state::log_gc::LogGc;
use crate::peer::state::reads::Reads;
use crate::peer::state::ready::{FreshProposal, UnsyncedReady};
use crate::peer::state::size::RegionSize;
use crate::peer::state::snapshot_sends::SnapshotSends;
use crate::peer::state::write_queue::WriteQueue;
use crate::peer::state::write_window::WriteWindow;
use crate::request::pending::{PendingRequest, ReadTask};
use crate::time::Now;

/// Bytes of committed entries that are taken from the Raft core, or from the log, in one
/// step.
pub(crate) const MAX_COMMITTED_BYTES_PER_READY: u64 = 1 << 20;

/// A replica of a region.
pub struct Peer<E: Engine> {
    /// Ticks that the shard may skip for this peer.
    pub(crate) hibernation: Hibernation,
    /// True if it has handled an event since the last flush.
    pub(crate) touched: bool,
    pub(crate) region: Arc<Region>,
    /// New regions of the last split, as they were then. Errors name them to clients that still send their
    /// keys here.
    pub(crate) split_off: Arc<[Region]>,
    pub(crate) peer: metapb::Peer,
    pub(crate) raft: RawNode<PeerStorage<E>>,
    pub(crate) view: Arc<PeerView>,
    /// Term as of the last Ready.
    pub(crate) term: u64,
    /// Peer id of the leader as of the last Ready; 0: none.
    pub(crate) leader: u64,
    pub(crate) committed: u64,
    pub(crate) apply_state: RaftApplyState,
    /// Encoded bytes of the entries above the applied index and up to `applying_index`.
    pub(crate) apply_backlog_bytes: usize,
    /// Index of the last entry handed to apply.
    pub(crate) applying_index: u64,
    /// Index of the last entry that may be applied: committed, and synced here. Invariant: not below
    /// `applying_index`; above it only while the backlog is full, a snapshot is installed, or entries are
    /// fetched.
    pub(crate) applicable_index: u64,
    /// Commit index on disk at the start. Until it is applied again, the region may lack changes that are
    /// known to be committed.
    replay_to: u64,
    /// Readys that are not synced yet, oldest first.
    pub(crate) unsynced: VecDeque<UnsyncedReady>,
    /// Writes that are not proposed yet.
    pub(crate) writes: WriteQueue,
    /// Writes that are proposed and not applied, and their recent rate.
    pub(crate) window: WriteWindow,
    /// Proposals since the last Ready. The next one tells their terms.
    pub(crate) fresh: Vec<FreshProposal>,
    /// Reads that need a clock entry, which is not proposed yet.
    pub(crate) needs_clock_entry: Vec<ReadTask>,
    /// The next flush proposes a clock entry even if no read needs one.
    pub(crate) advance_clock: bool,
    /// Proposals whose entries are not handed to apply yet, by ascending index.
    pub(crate) proposals: VecDeque<Proposal>,
    pub(crate) reads: Reads,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) changes: PeerChanges,
    /// Stores of peers that are not in the region's peer list.
    pub(crate) addresses: Addresses,
    /// Requests that wait for a leader.
    pub(crate) parked: VecDeque<PendingRequest>,
    /// When this peer lost its leadership with proposals pending. They are answered after `park_time` at
    /// the latest.
    pub(crate) lost_leadership_at: Option<Duration>,
    pub(crate) reported_at: Option<Duration>,
    /// The pending peers in that report.
    pub(crate) reported_pending: Vec<u64>,
    pub(crate) clock_proposed_at: Option<Duration>,
    /// When it last heard from a leader, or last asked the other members whether it still is one.
    pub(crate) leader_heard_at: Option<Duration>,
    /// Time without a leader before that, since the other members were last asked.
    pub(crate) leaderless_for: Duration,
    /// True: the next flush begins to destroy this peer.
    pub(crate) destroy_scheduled: bool,
    pub(crate) log_gc: LogGc,
    pub(crate) size: RegionSize,
    pub(crate) snapshots: SnapshotSends,
    /// A snapshot that is being installed here.
    pub(crate) install: Option<Install>,
    /// The store FSM has not answered the reservation of a snapshot's range.
    pub(crate) reservation_pending: bool,
    /// True: this peer campaigns with its first tick, as its region never had a leader: the first peer of a
    /// new cluster's region, or after a split the one beside the old leader.
    campaign_first: bool,
    /// Counts of the Raft core that are already in the metrics.
    counted: Counts,
}

impl<E: Engine> Peer<E> {
    /// Starts the replica from its storage.
    ///
    /// # Errors
    /// The stored state contradicts itself; the process must not go on.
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
        // A replica with the bootstrap's state, or with none, has not voted or acknowledged anything.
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
        let this = Peer {
            hibernation: Hibernation::awake(0),
            touched: false,
            split_off: Arc::default(),
            peer,
            raft,
            view,
            term: hard_state.term,
            leader: 0,
            committed: hard_state.commit.max(apply_state.applied_index),
            apply_state,
            apply_backlog_bytes: 0,
            applying_index: apply_state.applied_index,
            applicable_index: apply_state.applied_index,
            replay_to: hard_state.commit,
            unsynced: VecDeque::new(),
            writes: WriteQueue::default(),
            window: WriteWindow::default(),
            fresh: Vec::new(),
            needs_clock_entry: Vec::new(),
            advance_clock: false,
            proposals: VecDeque::new(),
            reads: Reads::new(nonce),
            transfer: None,
            changes: PeerChanges::default(),
            addresses: Addresses::default(),
            parked: VecDeque::new(),
            lost_leadership_at: None,
            reported_at: None,
            reported_pending: Vec::new(),
            clock_proposed_at: None,
            leader_heard_at: None,
            leaderless_for: Duration::ZERO,
            destroy_scheduled: false,
            log_gc: LogGc::new(apply_state.truncated_index),
            size: RegionSize::default(),
            snapshots: SnapshotSends::default(),
            install,
            reservation_pending: false,
            campaign_first,
            counted: Counts::default(),
            region,
        };
        this.publish(now.monotonic);
        Ok(this)
    }

    /// Id of the region.
    pub fn region_id(&self) -> u64 {
        self.region.id
    }

    /// False for a peer that a message created and that waits for its first snapshot.
    pub fn is_initialized(&self) -> bool {
        !self.region.peers.is_empty()
    }

    /// The Raft core, for inspection.
    pub fn raft(&self) -> &RawNode<PeerStorage<E>> {
        &self.raft
    }

    /// Applied and truncated index, and the region's clock.
    pub fn apply_state(&self) -> &RaftApplyState {
        &self.apply_state
    }

    /// True while entries are applied again whose effects a crash has lost.
    pub(crate) fn is_replaying(&self) -> bool {
        self.apply_state.applied_index < self.replay_to
    }

    /// True if this peer leads, as of the last Ready.
    pub fn leads(&self) -> bool {
        self.leader == self.peer.id
    }

    /// True if this peer campaigns with its first tick, which has not come yet.
    pub(crate) fn campaigns_first(&self) -> bool {
        self.campaign_first
    }

    /// Sets whether this peer campaigns with its first tick.
    pub(crate) fn campaigns_at_once(&mut self, campaigns: bool) {
        self.campaign_first = campaigns;
    }

    /// The leader as of the last Ready.
    pub(crate) fn known_leader(&self) -> Option<metapb::Peer> {
        find_peer(&self.region, self.leader)
    }

    /// Adds what the Raft core has counted since the last call to the metrics.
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
        let numbers = PeerNumbers {
            range_version: range_version(&self.region),
            term: self.term,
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
        let lease_until = if self.leads() {
            self.raft.lease_until()
        } else {
            None
        };
        self.view.publish(&numbers, lease_until, now);
    }
}

/// Removes and answers the requests that were cancelled, have passed their deadline, or have waited for
/// `park_time`; the last get `error`.
pub(crate) fn refuse_expired(
    queue: &mut VecDeque<PendingRequest>,
    context: &mut StepContext<'_>,
    now: Duration,
    park_time: Duration,
    error: &Error,
) {
    if queue.is_empty() {
        return;
    }
    for pending in std::mem::take(queue) {
        let refusal = pending
            .given_up(now)
            .or_else(|| (pending.arrived + park_time <= now).then(|| error.clone()));
        match refusal {
            None => queue.push_back(pending),
            Some(refusal) => {
                context.metrics.requests_dropped.increment();
                context.out.replies.push((pending.reply, Err(refusal)));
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
        // Without it half of all messages would only carry commit indices when writes come one by one.
        lazy_commit: true,
        // Apply writes them without a flush (rule `change-committed-for-good`).
        sync_changes: true,
        quiet_after_start,
        seed: options.seed ^ region.id.rotate_left(32),
    }
}
