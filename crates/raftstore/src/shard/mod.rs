//! A Raft shard, which owns the peers of its regions and steps them.
//!
//! 1. [`Shard::handle`] takes one event and steps the peer that it is for. The driver passes in all
//!    waiting events before it flushes.
//! 2. [`Shard::flush`] visits each peer that has handled an event. It proposes the peer's queued
//!    writes and processes the peer's Readys. The flush returns [`ShardAction`]s, which the driver
//!    executes in order: first the messages that need no sync, then one log batch with the records
//!    of all peers.
//! 3. The log writer and the apply shards respond with events. Messages that require a synced log,
//!    such as votes and append responses, are sent by the log writer after its sync.
//!
//! Invariants:
//! * Each peer is owned by exactly one shard.
//! * Ticks and heartbeats never wait for a write. When the log writer or an apply shard has the
//!   maximum number of batches in flight (`emit`), work queues up in the shard, but messages are
//!   still sent. Other threads read the log entries for lagging followers and for deferred applies.
//! * A message that depends on this store's log is sent only after the log batch is synced.
//! * A peer's view is published before any message of the same flush is sent.
//!
//! See also: `peer::context` (effects that accumulate until a flush), `emit` (how they become
//! actions), `tick` (which peers get ticks), `peer` (how a peer handles an event) and `runtime`
//! (threads).

pub(crate) mod emit;
mod tick;
mod waits;

use std::collections::BTreeMap;
use std::sync::Arc;

use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::{Engine, Engines};

use crate::containment::Containment;
use crate::error::Error;
use crate::held_logs::HeldLogs;
use crate::liveness::Liveness;
use crate::message::apply::{Applied, ApplyTask, RegionChange};
use crate::message::job::{AfterFlush, JobDone, RegionJob};
use crate::message::shard::{Notice, ShardAction, ShardEvent, shard_of};
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::{Outbox, StepContext};
use crate::request::pending::{PendingRequest, ReadTask};
use crate::request::timeline::Stage;
use crate::request::{Reply, RequestBody};
use crate::shard::emit::{ApplyQueue, LogQueue};
use crate::shard::tick::Ticks;
use crate::space::Shortages;
use crate::throttle::Throttle;
use crate::time::Now;

/// Owns the peers of the regions assigned to it.
pub struct Shard<E: Engine> {
    pub(crate) index: usize,
    pub(crate) store_id: u64,
    pub(crate) options: StoreOptions,
    pub(crate) engines: Engines<E>,
    pub(crate) metrics: Arc<StoreMetrics>,
    pub(crate) held_logs: Arc<HeldLogs>,
    pub(crate) admitted: bool,
    pub(crate) shortages: Shortages,
    pub(crate) liveness: Liveness,
    containment: Containment,
    pub(crate) throttle: Throttle,
    /// The peers by region ID. They are boxed to keep the map's nodes small, which makes lookups
    /// cache-friendly.
    pub(crate) peers: BTreeMap<u64, Box<Peer<E>>>,
    /// Peers that are being destroyed, by region ID. None of them is in `peers`.
    pub(crate) destroying: BTreeMap<u64, Destroying>,
    /// Number of messages for unknown regions that the store FSM has not handled yet.
    pub(crate) unknown_in_flight: usize,
    /// The regions whose peers have handled an event since the last flush, without duplicates.
    dirty: Vec<u64>,
    ticks: Ticks,
    pub(crate) out: Outbox,
    pub(crate) log: LogQueue,
    pub(crate) apply: Vec<ApplyQueue>,
}

/// The current phase of a peer's destruction (`region::destroy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waiting for the tombstone to be synced.
    Tombstone,
    /// Waiting for the deletion of the log to be synced.
    Log,
    /// The region worker is clearing the data.
    Clear,
}

/// A peer that is being destroyed.
#[derive(Debug)]
pub(crate) struct Destroying {
    /// The region as recorded in its tombstone.
    pub region: Region,
    /// False if the peer was still waiting for its first snapshot.
    pub has_data: bool,
    pub phase: Phase,
}

impl<E: Engine> Shard<E> {
    /// Creates a shard with no peers. `index` is its position among the store's shards.
    pub fn new(
        index: usize,
        store_id: u64,
        options: StoreOptions,
        engines: Engines<E>,
        metrics: Arc<StoreMetrics>,
        held_logs: Arc<HeldLogs>,
    ) -> Self {
        let apply = (0..options.apply_shards)
            .map(|_| ApplyQueue::default())
            .collect();
        Shard {
            index,
            store_id,
            // Planted fault: a store that may have lost its log takes part in Raft before the
            // cluster has admitted it.
            admitted: options.admitted || planted!(WipedStoreVotes),
            shortages: Shortages::default(),
            liveness: Liveness::default(),
            containment: Containment::default(),
            throttle: Throttle::default(),
            options,
            engines,
            metrics,
            held_logs,
            peers: BTreeMap::new(),
            destroying: BTreeMap::new(),
            unknown_in_flight: 0,
            dirty: Vec::new(),
            ticks: Ticks::default(),
            out: Outbox::default(),
            log: LogQueue::default(),
            apply,
        }
    }

    /// Adds a peer. If a crash interrupted the install of a snapshot, the install is resumed.
    ///
    /// # Panics
    /// If the region belongs to another shard, or already has a peer in this shard.
    pub fn add_peer(&mut self, mut peer: Peer<E>) {
        let owner = shard_of(peer.region_id(), self.options.raft_shards);
        assert_eq!(
            owner,
            self.index,
            "region {}: its peer was added to shard {}, but belongs to shard {owner}",
            peer.region_id(),
            self.index
        );
        let job = peer.install.as_ref().map(|i| i.job(peer.region_id()));
        self.out.jobs.extend(job);
        peer.view.set_containment(self.containment);
        peer.touched = true;
        self.dirty.push(peer.region_id());
        let region_id = peer.region_id();
        let before = self.peers.insert(region_id, Box::new(peer));
        assert!(before.is_none(), "region {region_id}: already has a peer");
    }

    /// Returns the peers in region ID order.
    pub fn peers(&self) -> impl Iterator<Item = &Peer<E>> {
        self.peers.values().map(Box::as_ref)
    }

    /// Handles one event. The next flush returns its effects.
    pub fn handle(&mut self, now: Now, event: ShardEvent) {
        match event {
            ShardEvent::Message(message) => self.on_message(now, *message),
            ShardEvent::Request(request) => self.on_request(now, *request),
            ShardEvent::NeedsClockEntry(read) => self.on_needs_clock_entry(now, *read),
            ShardEvent::Tick => self.on_tick(now),
            ShardEvent::LogPersisted { number } => self.on_log_persisted(now, number),
            ShardEvent::Applied {
                apply_shard,
                batches,
                regions,
            } => {
                self.on_applied(now, apply_shard, batches, regions);
            }
            ShardEvent::Compacted { region_id } => {
                self.step(now, region_id, |peer, _| peer.size.has_shrunk = true);
            }
            ShardEvent::LogFetched(log) => {
                self.step(now, log.fetch.region_id, |peer, context| {
                    peer.on_log_fetched(context, *log)
                });
            }
            ShardEvent::Notice(notice) => self.on_notice(now, notice),
            ShardEvent::UnknownHandled => self.on_unknown_handled(),
            ShardEvent::Create {
                region,
                peer,
                view,
                message,
            } => self.on_create(now, *region, peer, view, *message),
            ShardEvent::New(new) => self.on_new_peer(now, new),
            ShardEvent::Absorbed { region_id } => {
                self.step(now, region_id, Peer::schedule_destroy);
            }
            ShardEvent::Withdraw { region_id } => self.on_withdraw(region_id),
            ShardEvent::SendMessage(message) => self.on_send_message(*message),
            ShardEvent::JobDone(JobDone::Cleared { region_id }) => self.on_cleared(region_id),
            ShardEvent::JobDone(JobDone::Flushed { region_id, then }) => {
                self.on_flushed(now, region_id, then);
            }
            ShardEvent::JobDone(done) => {
                self.step(now, done.region_id(), |peer, context| {
                    peer.on_job_done(context, done)
                });
            }
            ShardEvent::Reserved { message, result } => {
                self.step(now, message.region_id, |peer, context| {
                    peer.on_reserved(context, *message, result)
                });
            }
        }
    }

    fn on_notice(&mut self, now: Now, notice: Notice) {
        match notice {
            Notice::AdvanceClock { region_id } => {
                self.step(now, region_id, |peer, _| peer.advance_clock = true);
            }
            Notice::Unreachable { store_id } => self.on_unreachable(now, store_id),
            Notice::Admitted(admitted) => self.admitted = admitted,
            Notice::Liveness(liveness) => self.on_liveness(now, *liveness),
            Notice::Wake(region) => self.on_wake(now, &region),
            Notice::Shortages(shortages) => self.shortages = *shortages,
            Notice::WriteRate(rate) => self.throttle.set_rate(now.monotonic, rate),
            Notice::Containment(mode) => {
                self.containment = mode;
                self.peers().for_each(|p| p.view.set_containment(mode));
            }
            Notice::ReportAll => self.on_report_all(now),
            Notice::SnapshotProgress {
                region_id,
                to_peer_id,
                held_bytes,
            } => {
                self.step(now, region_id, |peer, context| {
                    peer.on_snapshot_progress(context, to_peer_id, held_bytes)
                });
            }
            Notice::SnapshotSent {
                region_id,
                to_peer_id,
                ok,
            } => {
                self.step(now, region_id, |peer, context| {
                    peer.on_snapshot_sent(context, to_peer_id, ok)
                });
            }
        }
    }

    /// Returns the actions that result from the events since the last flush. The driver must
    /// execute them in order.
    pub fn flush(&mut self, now: Now) -> Vec<ShardAction> {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.sort_unstable();
        for region_id in dirty.drain(..) {
            let Some((peer, mut context)) = self.peer_of(now, region_id) else {
                continue;
            };
            peer.collect(&mut context);
            peer.touched = false;
        }
        // Put the emptied vector back to reuse its allocation. `self.dirty` is still empty, because
        // the loop above does not mark any peer as dirty.
        self.dirty = dirty;
        self.begin_destroys(now);
        let mut actions = Vec::new();
        self.emit_messages(&mut actions);
        self.emit_log(&mut actions);
        self.emit_apply(&mut actions);
        self.emit_snapshots(now, &mut actions);
        let out = &mut self.out;
        actions.extend(out.store.drain(..).map(ShardAction::Store));
        actions.extend(out.jobs.drain(..).map(ShardAction::Job));
        actions.extend(out.splits.drain(..).map(ShardAction::ProposeSplit));
        actions.extend(out.fetches.drain(..).map(ShardAction::FetchLog));
        actions.extend(out.reads.drain(..).map(ShardAction::Read));
        actions.extend(
            out.replies
                .drain(..)
                .map(|(reply, result)| ShardAction::Reply { reply, result }),
        );
        if !out.reports.is_empty() {
            self.metrics.region_heartbeats.add(out.reports.len() as u64);
            actions.push(ShardAction::Report(std::mem::take(&mut out.reports)));
        }
        actions
    }

    /// Returns whether the shard must be woken for a [`ShardEvent::LogPersisted`]. That is the case
    /// if a flush is due or the event would unblock work. Otherwise the event only advances the
    /// persisted index, and can be delivered together with the next event. The result may change
    /// after every event.
    pub fn waits_for_log(&self) -> bool {
        let mut readys = self.log.in_flight.iter().flat_map(|(_, readys)| readys);
        self.out.log_sync
            || self.out.has_actions()
            || !self.dirty.is_empty()
            || readys.any(|(region_id, _)| {
                let peer = self.peers.get(region_id);
                peer.is_none_or(|peer| peer.waits_for_sync())
            })
    }

    /// Wakes a peer, and returns it with the context for a step.
    fn peer_of(&mut self, now: Now, region_id: u64) -> Option<(&mut Peer<E>, StepContext<'_>)> {
        let peers = self.peers.len();
        let peer = self.peers.get_mut(&region_id)?;
        let context = StepContext {
            now,
            store_id: self.store_id,
            shard: self.index,
            shortages: &self.shortages,
            liveness: &self.liveness,
            throttle: &mut self.throttle,
            peers,
            options: &self.options,
            held_logs: &self.held_logs,
            metrics: &self.metrics,
            out: &mut self.out,
        };
        if peer.is_asleep() {
            peer.sleep.is_awake = true;
            self.ticks.awake.insert(region_id);
            peer.refresh_contacts(&context);
        }
        Some((peer, context))
    }

    /// Runs `action` on a peer, and marks the peer for the next flush. Returns false if the region
    /// has no peer in this shard.
    pub(crate) fn step(
        &mut self,
        now: Now,
        region_id: u64,
        action: impl FnOnce(&mut Peer<E>, &mut StepContext<'_>),
    ) -> bool {
        let action = |peer: &mut Peer<E>, context: &mut StepContext<'_>, ()| action(peer, context);
        self.step_with(now, region_id, (), action).is_ok()
    }

    /// Like `step`, but also passes the argument `taken` to `action`. Returns `Err(taken)` if the
    /// region has no peer in this shard.
    fn step_with<T>(
        &mut self,
        now: Now,
        region_id: u64,
        taken: T,
        action: impl FnOnce(&mut Peer<E>, &mut StepContext<'_>, T),
    ) -> Result<(), T> {
        let Some((peer, mut context)) = self.peer_of(now, region_id) else {
            return Err(taken);
        };
        action(peer, &mut context, taken);
        if !std::mem::replace(&mut peer.touched, true) {
            self.dirty.push(region_id);
        }
        Ok(())
    }

    /// Takes a reverted store out of Raft. Its leaders step down, because without ticks they would
    /// lead indefinitely.
    fn stop_if_reverted(&mut self, now: Now) {
        let reverted = self.options.reverted.as_ref();
        if self.admitted && reverted.is_some_and(|reverted| reverted.evidence().is_some()) {
            self.admitted = false;
            for region_id in Vec::from_iter(self.peers().map(Peer::region_id)) {
                self.step(now, region_id, |peer, _| peer.raft.step_down());
            }
        }
    }

    fn on_message(&mut self, now: Now, message: RaftMessage) {
        self.metrics.messages_received.increment();
        self.stop_if_reverted(now);
        if !self.admitted {
            self.metrics.messages_dropped_not_admitted.increment();
            return;
        }
        let region_id = message.region_id;
        let stepped = self.step_with(now, region_id, message, Peer::on_raft_message);
        if let Err(message) = stepped {
            self.on_unknown_region(message);
        }
    }

    fn on_request(&mut self, now: Now, mut pending: PendingRequest) {
        pending.taken = now.monotonic;
        let stage = match pending.request.body {
            RequestBody::Read(_) | RequestBody::Snapshot { .. } | RequestBody::SystemRead => {
                Stage::ReadIndex
            }
            _ => Stage::Propose,
        };
        pending.cancellation.timeline.enter(stage, now.monotonic);
        let region_id = pending.request.header.region_id;
        let stepped = self.step_with(now, region_id, pending, Peer::on_request);
        if let Err(pending) = stepped {
            self.refuse_unknown(pending.reply, region_id);
        }
    }

    fn on_needs_clock_entry(&mut self, now: Now, read: ReadTask) {
        let region_id = read.region.id;
        let stepped = self.step_with(now, region_id, read, Peer::on_needs_clock_entry);
        if let Err(read) = stepped {
            self.refuse_unknown(read.reply, region_id);
        }
    }

    fn refuse_unknown(&mut self, reply: Reply, region_id: u64) {
        let error = Error::RegionNotFound { region_id };
        self.out.refuse(reply, error);
    }

    fn on_log_persisted(&mut self, now: Now, number: u64) {
        self.log.check_response(number);
        while let Some((_, readys)) = self.log.in_flight.pop_front_if(|(at, _)| *at <= number) {
            for (region_id, ready) in readys {
                let of_peer = self.step(now, region_id, |peer, context| {
                    peer.on_persisted(context, ready)
                });
                if !of_peer {
                    self.on_log_of_destroyed(region_id, ready);
                }
            }
        }
    }

    fn on_applied(&mut self, now: Now, lane: usize, batches: usize, regions: Vec<Applied>) {
        let in_flight = &mut self.apply[lane].in_flight;
        assert!(
            batches <= *in_flight,
            "apply shard {lane} completed {batches} batches, but {in_flight} are in flight"
        );
        *in_flight -= batches;
        self.apply[lane].waits_since = None;
        for applied in regions {
            let region_id = applied.region_id;
            for then in applied.changes.iter().filter_map(RegionChange::after_flush) {
                self.out.jobs.push(RegionJob::Flush { region_id, then });
            }
            let stepped = self.step_with(now, region_id, applied, Peer::on_applied);
            if let Err(left) = stepped {
                self.on_applied_without_peer(left);
            }
        }
    }

    fn on_flushed(&mut self, now: Now, region_id: u64, then: AfterFlush) {
        match then {
            AfterFlush::Install => {
                let exists = self.step(now, region_id, Peer::on_install_begun);
                assert!(exists, "region {region_id}: destroyed during an install");
            }
            AfterFlush::Destroy => self.on_tombstone_synced(region_id),
            AfterFlush::Resume => self.out.apply.push(ApplyTask::Resume { region_id }),
        }
    }

    fn on_unreachable(&mut self, now: Now, store_id: u64) {
        // Sleeping peers can be skipped. An unreachable store affects only appends in flight, and a
        // sleeping leader has no appends in flight to any live store.
        for region_id in Vec::from_iter(self.ticks.awake.iter().copied()) {
            self.step(now, region_id, |peer, _| peer.on_unreachable(store_id));
        }
    }

    fn on_report_all(&mut self, now: Now) {
        let leaders = self.peers().filter(|peer| peer.leads());
        for region_id in Vec::from_iter(leaders.map(Peer::region_id)) {
            self.step(now, region_id, Peer::report_if_leader);
        }
    }
}
