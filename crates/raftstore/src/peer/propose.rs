//! Queues writes, proposes them and responds to them.
//!
//! 1. Writes that arrive before the next `Shard::flush` accumulate in the region's queue. A write
//!    is refused immediately if the queue is full, if the disks lack space for it (`space`), or if
//!    it would wait too long for earlier writes (`write_window`, `throttle`). A write stays queued
//!    for at most `park_time` or `max_write_wait`, whichever is longer. The `flood` limit only delays
//!    writes: it releases them before any of these limits would refuse them.
//! 2. Small writes are proposed together in one entry, which carries the leader's time and the
//!    region's epoch. Writes that were cancelled or have passed their deadline are refused before
//!    they enter the log.
//! 3. The next Ready reveals the entry's term. From then on, the term and index identify the
//!    proposal.
//! 4. The apply shard executes the entry and responds to its proposal. If a different entry was
//!    committed at that index, the writes were never executed and fail with `StaleCommand`.
//!
//! `Undetermined` means that the write may still be executed. It is returned in three cases: the
//! write's deadline has passed, `park_time` has passed since the peer lost leadership, or the peer
//! has become leader again and proposes a different entry at the write's index.
//!
//! Invariants:
//! * Only data commands share an entry.
//! * A write that fails with any error other than `Undetermined` was not executed and never will
//!   be.
//! * A Ready is taken right after proposing, before any other event. The Ready therefore contains
//!   the proposed entry at the index that the Raft core returned for it.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use strata_planted_faults::planted;
use strata_proto::stratapb::{DataCommand, EntryCommand, SystemCommand, data_command::Body};
use strata_raft::EntryId;
use strata_storage::Engine;

use crate::error::Error;
use crate::message::apply::Waiting;
use crate::metrics::write_stages::WriteTimes;
use crate::peer::context::StepContext;
use crate::peer::state::ready::FreshProposal;
use crate::peer::{Peer, refuse_expired};
use crate::request::RequestBody;
use crate::request::limits::attach_limits;
use crate::request::pending::{Expiry, PendingRequest, ReadTask};
use crate::request::timeline::Stage;

/// Minimum backoff that is suggested to a refused client.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Minimum interval between two entries that only advance the region clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// A write is accepted regardless of its deadline if its estimated wait is below this duration.
/// This allows for errors in the estimate.
const WAIT_ALWAYS_ACCEPTED: Duration = Duration::from_millis(500);

/// The deadline of a proposed [`Changes`](crate::Changes) request. Such a request never times out,
/// because its sender must hold its latches until it knows the outcome.
const NO_DEADLINE: Duration = Duration::MAX;

impl<E: Engine> Peer<E> {
    /// Queues a write to be proposed in the next `Shard::flush`, or refuses the write.
    pub(crate) fn on_write(&mut self, context: &mut StepContext<'_>, mut pending: PendingRequest) {
        assert!(
            self.leads(),
            "region {}: peer {} accepted a write, but the leader is peer {}",
            self.region.id,
            self.peer.id,
            self.leader
        );
        if let Some(error) = self.check_space(context, &pending.request.body) {
            context.metrics.requests_disk_full.increment();
            context.out.replies.push((pending.reply, Err(error)));
            return;
        }
        let options = context.options;
        let mut max_bytes = options.max_queued_write_bytes;
        self.writes.was_held &= !self.writes.is_empty();
        if self.writes.was_held
            && let Some(flood) = &self.window.flood
        {
            // Without the flood limit, this much more could have left the queue.
            let inflight_max =
                options.max_uncommitted_bytes as usize + options.max_apply_backlog_bytes;
            max_bytes += inflight_max.saturating_sub(flood.inflight_bytes());
        }
        let queued = self.writes.bytes();
        if self.writes.len() >= context.options.max_parked_requests
            || (queued > 0 && queued + pending.bytes > max_bytes)
        {
            context.metrics.requests_busy.increment();
            context
                .out
                .replies
                .push((pending.reply, Err(busy(context))));
            return;
        }
        let now = context.now.monotonic;
        // System writes are not throttled, because they are small and timestamp allocation waits
        // for them.
        let is_throttled = context.throttle.is_active()
            && !matches!(pending.request.body, RequestBody::SystemWrite(_));
        let mut wait = self.window.wait(now, self.writes.len());
        if is_throttled {
            wait = wait.max(context.throttle.wait(now));
        }
        // The write may wait for at most half of the time until its deadline. The other half leaves
        // time to execute the write, and a margin in case the wait was underestimated.
        let left = pending.request.header.deadline.saturating_sub(now) / 2;
        let max_wait = context
            .options
            .max_write_wait
            .min(left.max(WAIT_ALWAYS_ACCEPTED));
        if wait > max_wait {
            context.metrics.requests_busy.increment();
            let error = Error::ServerIsBusy {
                reason: "the region receives writes faster than it can execute them",
                backoff_ms: (wait - max_wait)
                    .min(context.options.max_write_wait)
                    .max(BACKOFF_MIN)
                    .as_millis() as u64,
            };
            context.out.replies.push((pending.reply, Err(error)));
            return;
        }
        if is_throttled {
            context.metrics.writes_throttled_total.increment();
            pending.ticket = context.throttle.admit(now, pending.bytes);
        }
        self.writes.push_back(pending);
    }

    /// Proposes queued writes, and stops when too many writes are uncommitted or unapplied.
    pub(crate) fn propose_writes(&mut self, context: &mut StepContext<'_>) {
        self.propose_clock(context);
        while self.leads()
            && !self.writes.is_empty()
            // Hold writes back during a split or merge. If they were proposed now, they would
            // follow that change in the log and be refused when they are applied.
            && !self.admin.holds_writes()
            && self.applies_at_once(context)
            && !self.window.is_full(context.now.monotonic)
        {
            if self.holds_flood(context) {
                self.writes.was_held = true;
                if self.pass_flood(context) {
                    continue;
                }
                return;
            }
            let group = self.take_group(context);
            if group.is_empty() || !self.propose_group(context, group) {
                return;
            }
            if let Some(flood) = &mut self.window.flood {
                flood.start_probe_if_due(context.now.monotonic);
            }
        }
    }

    /// Dequeues as many writes as fit into one shared entry. The first write is taken regardless of
    /// its size.
    fn take_group(&mut self, context: &mut StepContext<'_>) -> Vec<PendingRequest> {
        let (mut bytes, mut commands, mut rewrites) = (0, 0, 0);
        let mut group = Vec::new();
        while let Some(next) = self.writes.front()
            && context.throttle.is_due(context.now.monotonic, next.ticket)
        {
            let (next_commands, next_rewrites) = (command_count(next), rewrite_count(next));
            let fits = bytes + next.bytes <= context.options.shared_entry_bytes
                && commands + next_commands <= context.options.shared_entry_commands
                && rewrites + next_rewrites <= context.options.shared_entry_rewrites;
            if !group.is_empty() && !fits {
                break;
            }
            let pending = self.writes.pop_front().expect("checked above");
            let refusal = pending.abort_reason(context.now.monotonic);
            if let Some(error) = refusal.or_else(|| self.check_term(&pending)) {
                context.metrics.requests_dropped.increment();
                context.out.replies.push((pending.reply, Err(error)));
                continue;
            }
            bytes += pending.bytes;
            commands += next_commands;
            rewrites += next_rewrites;
            group.push(pending);
        }
        group
    }

    /// Returns `StaleCommand` for a `Changes` request that was computed in an earlier term, because
    /// another leader may have written the same keys since.
    pub(super) fn check_term(&self, pending: &PendingRequest) -> Option<Error> {
        let RequestBody::Changes(changes) = &pending.request.body else {
            return None;
        };
        let is_stale =
            changes.term != self.raft.hard_state().term && !planted!(ChangesInAnotherTerm);
        is_stale.then_some(Error::StaleCommand {
            region_id: self.region.id,
        })
    }

    /// Proposes one entry. If the Raft core refuses it, requeues the writes and returns false.
    pub(super) fn propose_group(
        &mut self,
        context: &mut StepContext<'_>,
        mut group: Vec<PendingRequest>,
    ) -> bool {
        let mut commands = Vec::new();
        let counts: Vec<usize> = group
            .iter_mut()
            .map(|pending| take_commands(pending, &mut commands))
            .collect();
        let total = commands.len() as u64;
        attach_limits(&mut commands, context.options);
        let entry = self.entry(context, commands);
        match self
            .raft
            .propose(Bytes::new(), entry.encode_to_vec().into())
        {
            Ok(index) => {
                context.metrics.proposals.increment();
                context.metrics.proposed_commands.add(total);
                let now = context.now.monotonic;
                let bytes = group.iter().map(|pending| pending.bytes).sum();
                self.window.on_proposed(index, group.len(), bytes, now);
                let waiting = group
                    .into_iter()
                    .zip(counts)
                    .map(|(pending, commands)| wait_for(pending, commands, now))
                    .collect();
                self.fresh.push(FreshProposal { index, waiting });
                true
            }
            Err(_) => {
                // There are too many uncommitted bytes, a leader transfer is in progress, or this
                // peer is no longer the leader.
                let mut commands = entry.commands.into_iter();
                for (pending, count) in group.iter_mut().zip(counts) {
                    restore_commands(pending, commands.by_ref().take(count));
                }
                self.writes.put_back(group);
                false
            }
        }
    }

    fn entry(&self, context: &StepContext<'_>, commands: Vec<DataCommand>) -> EntryCommand {
        EntryCommand {
            leader_clock_ms: self.view.region_time_ms(context.now),
            region_epoch: self.region.region_epoch,
            commands,
            admin: None,
        }
    }

    /// Handles a read whose value has expired by this store's time but not yet by the region clock.
    ///
    /// The read waits for a clock entry, which advances the region clock. At most one such entry is
    /// proposed per second. If it is too soon for another entry, the read is served using the
    /// current region clock. A follower cannot advance the clock, so it redirects the client.
    pub(crate) fn on_needs_clock_entry(
        &mut self,
        context: &mut StepContext<'_>,
        mut read: ReadTask,
    ) {
        read.expiry = Expiry::RegionClock;
        let now = context.now.monotonic;
        let recent = self
            .clock_proposed_at
            .is_some_and(|at| now < at + CLOCK_INTERVAL);
        if !self.leads() {
            let error = Error::NotLeader {
                region_id: self.region.id,
                leader: self.known_leader(),
            };
            context.out.replies.push((read.reply, Err(error)));
        } else if recent {
            context.out.reads.push(read);
        } else {
            self.needs_clock_entry.push(read);
        }
    }

    fn propose_clock(&mut self, context: &mut StepContext<'_>) {
        let reads = std::mem::take(&mut self.needs_clock_entry);
        let is_requested =
            std::mem::take(&mut self.advance_clock) && self.leads() && !self.is_frozen();
        if reads.is_empty() && !is_requested {
            return;
        }
        let entry = self.entry(context, Vec::new());
        match self
            .raft
            .propose(Bytes::new(), entry.encode_to_vec().into())
        {
            Ok(index) => {
                context.metrics.clock_proposals.increment();
                self.clock_proposed_at = Some(context.now.monotonic);
                let waiting = reads.into_iter().map(Waiting::Clock).collect();
                self.fresh.push(FreshProposal { index, waiting });
            }
            // The Raft core refused the entry, for one of the reasons listed in `propose_group`.
            // Serve the reads without advancing the region clock.
            Err(_) => context.out.reads.extend(reads),
        }
    }

    /// Refuses writes that have been in the queue for too long.
    pub(crate) fn expire_writes(&mut self, context: &mut StepContext<'_>) {
        if self.writes.is_empty() {
            return;
        }
        let error = busy(context);
        let now = context.now.monotonic;
        let max_wait = context
            .options
            .park_time
            .max(context.options.max_write_wait);
        let mut waiting = self.writes.take();
        refuse_expired(&mut waiting, context, now, max_wait, &error);
        waiting
            .into_iter()
            .for_each(|pending| self.writes.push_back(pending));
    }

    /// Fails each proposal with `Undetermined` at its deadline. Also fails all proposals once
    /// `park_time` has passed since this peer lost leadership, so that clients look for the new
    /// leader.
    pub(crate) fn expire_proposals(&mut self, context: &mut StepContext<'_>) {
        if self.proposals.is_empty() && self.lost_leadership_at.is_none() {
            return;
        }
        let now = context.now.monotonic;
        let error = Error::Undetermined {
            region_id: self.region.id,
            leader: self.known_leader(),
        };
        let grace = context.options.park_time;
        if self.lost_leadership_at.is_some_and(|at| at + grace <= now) {
            self.lost_leadership_at = None;
            for waiting in self
                .proposals
                .drain(..)
                .flat_map(|proposal| proposal.waiting)
            {
                waiting.refuse(error.clone(), &mut context.out.replies);
            }
        }
        let leads = self.leads();
        for proposal in &mut self.proposals {
            // A proposal from an earlier term may have been overwritten. In an idle region, the log
            // might never reach the proposal's index again, so a write without a deadline could
            // wait forever. Fail such writes immediately.
            let is_of_past_term = leads && proposal.id.term < self.term;
            for waiting in &mut proposal.waiting {
                let ends = is_of_past_term
                    && matches!(
                        waiting,
                        Waiting::Write {
                            deadline: NO_DEADLINE,
                            ..
                        }
                    );
                let late = waiting.take_late(if ends { NO_DEADLINE } else { now });
                context
                    .out
                    .replies
                    .extend(late.map(|reply| (reply, Err(error.clone()))));
            }
        }
    }

    /// Fails the earlier proposals whose index is `id.index` or higher, because this leader's log
    /// has different entries at those indexes.
    ///
    /// The error is `Undetermined`, because the proposals may still be executed. Until an entry of
    /// this term is committed, a replica with the old entries can win an election and commit them.
    pub(crate) fn drop_overwritten(&mut self, context: &mut StepContext<'_>, id: EntryId) {
        while self
            .proposals
            .back()
            .is_some_and(|last| last.id.index >= id.index)
        {
            let overwritten = self.proposals.pop_back().expect("checked above");
            let error = Error::Undetermined {
                region_id: self.region.id,
                leader: self.known_leader(),
            };
            for waiting in overwritten.waiting {
                waiting.refuse(error.clone(), &mut context.out.replies);
            }
        }
    }
}

fn busy(context: &StepContext<'_>) -> Error {
    Error::ServerIsBusy {
        reason: "the region has too many uncommitted or unapplied writes",
        backoff_ms: context.options.park_time.as_millis() as u64,
    }
}

fn command_count(pending: &PendingRequest) -> usize {
    match &pending.request.body {
        RequestBody::Write(commands) => commands.len(),
        _ => 1,
    }
}

/// Counts the commands that may write or return far more bytes than they contain. An entry is
/// applied atomically, so the number of such commands per entry must be limited.
fn rewrite_count(pending: &PendingRequest) -> usize {
    let rewrites = |command: &&DataCommand| {
        let body = &command.body;
        matches!(body, Some(Body::Append(_) | Body::CompareAndSwap(_)))
    };
    match &pending.request.body {
        RequestBody::Write(commands) => commands.iter().filter(rewrites).count(),
        _ => 0,
    }
}

/// Moves the commands of a request to the end of `commands` and returns their number.
fn take_commands(pending: &mut PendingRequest, commands: &mut Vec<DataCommand>) -> usize {
    match &mut pending.request.body {
        RequestBody::Write(own) => {
            let count = own.len();
            commands.append(own);
            count
        }
        RequestBody::Changes(changes) => {
            commands.push(std::mem::take(&mut changes.command));
            1
        }
        RequestBody::SystemWrite(request) => {
            let system = SystemCommand {
                request: std::mem::take(request),
            };
            commands.push(DataCommand {
                session: None,
                body: Some(Body::System(system)),
            });
            1
        }
        other => unreachable!("a write queue holds {other:?}"),
    }
}

/// Undoes [`take_commands`].
fn restore_commands(pending: &mut PendingRequest, commands: impl Iterator<Item = DataCommand>) {
    match &mut pending.request.body {
        RequestBody::Write(own) => own.extend(commands),
        RequestBody::Changes(changes) => changes.command = commands.last().unwrap_or_default(),
        RequestBody::SystemWrite(request) => {
            for command in commands {
                if let Some(Body::System(system)) = command.body {
                    *request = system.request;
                }
            }
        }
        other => unreachable!("a write queue holds {other:?}"),
    }
}

fn wait_for(pending: PendingRequest, commands: usize, now: Duration) -> Waiting {
    let deadline = match pending.request.body {
        RequestBody::Changes(_) if !planted!(LatchesReleasedAtDeadline) => NO_DEADLINE,
        _ => pending.request.header.deadline,
    };
    let times = WriteTimes::proposed(&pending, now);
    let mut reply = pending.reply.proposed(pending.request.header.region_id);
    reply.timeline = pending.cancellation.timeline;
    reply.timeline.enter(Stage::Commit, now);
    let reply = Some(reply);
    match pending.request.body {
        RequestBody::SystemWrite(_) => Waiting::System { reply, deadline },
        _ => Waiting::Write {
            commands,
            reply,
            deadline,
            times,
        },
    }
}
