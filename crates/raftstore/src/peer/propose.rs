//! Queues writes, proposes them and responds to them.
//!
//! 1. Writes that arrive before the next `Shard::flush` accumulate in the region's queue. A write
//!    is refused if the disks lack space for it (`space`). `state::writes` has all other limits.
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
use crate::peer::state::writes::{Turn, Writes, is_exempt};
use crate::peer::{Peer, refuse_expired};
use crate::request::RequestBody;
use crate::request::limits::attach_limits;
use crate::request::pending::{Expiry, PendingRequest, ReadTask};
use crate::request::timeline::Stage;

/// Minimum interval between two entries that only advance the region clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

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
            context.out.refuse(pending.reply, error);
            return;
        }
        let now = context.now.monotonic;
        let is_throttled = context.throttle.is_active() && !is_exempt(&pending);
        let wait = is_throttled.then(|| context.throttle.wait(now));
        if let Err(error) = self.writes.admit(now, context.options, &pending, wait) {
            context.metrics.requests_busy.increment();
            context.out.refuse(pending.reply, error);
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
        {
            let (now, term) = (context.now.monotonic, self.raft.hard_state().term);
            let turn = (self.writes).turn(now, context.options, context.throttle, term);
            let (position, group) = match turn {
                Turn::Held => return,
                Turn::Oldest => (0, self.take_group(context)),
                Turn::Passing(position) => (position, vec![self.writes.remove(position)]),
            };
            if group.is_empty() {
                return;
            }
            if let Err(refused) = self.propose_group(context, &turn, group) {
                return self.writes.put_back(position, refused);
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
            let pending = self.writes.remove(0);
            let refusal = pending.abort_reason(context.now.monotonic);
            if let Some(error) = refusal.or_else(|| self.check_term(&pending)) {
                context.metrics.requests_dropped.increment();
                context.out.refuse(pending.reply, error);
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
    fn check_term(&self, pending: &PendingRequest) -> Option<Error> {
        let RequestBody::Changes(changes) = &pending.request.body else {
            return None;
        };
        let is_stale =
            changes.term != self.raft.hard_state().term && !planted!(ChangesInAnotherTerm);
        is_stale.then_some(Error::StaleCommand {
            region_id: self.region.id,
        })
    }

    /// Proposes one entry, or returns its writes if the Raft core refuses it.
    fn propose_group(
        &mut self,
        context: &mut StepContext<'_>,
        turn: &Turn,
        mut group: Vec<PendingRequest>,
    ) -> Result<(), Vec<PendingRequest>> {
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
                self.writes.on_proposed(now, turn, index, &group);
                let waiting = group
                    .into_iter()
                    .zip(counts)
                    .map(|(pending, commands)| wait_for(pending, commands, now))
                    .collect();
                self.fresh.push(FreshProposal { index, waiting });
                Ok(())
            }
            Err(_) => {
                // There are too many uncommitted bytes, a leader transfer is in progress, or this
                // peer is no longer the leader.
                let mut commands = entry.commands.into_iter();
                for (pending, count) in group.iter_mut().zip(counts) {
                    restore_commands(pending, commands.by_ref().take(count));
                }
                Err(group)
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
            context.out.refuse(read.reply, self.not_leader());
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
        let (max_wait, error) = Writes::expiry(context.options);
        let mut waiting = self.writes.take();
        refuse_expired(&mut waiting, context, max_wait, &error);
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
        let error = self.undetermined();
        let grace = context.options.park_time;
        if self.lost_leadership_at.is_some_and(|at| at + grace <= now) {
            self.lost_leadership_at = None;
            self.abandon_proposals(context);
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
        while let Some(overwritten) = self.proposals.pop_back_if(|last| last.id.index >= id.index) {
            for waiting in overwritten.waiting {
                waiting.refuse(self.undetermined(), &mut context.out.replies);
            }
        }
    }

    /// Fails all proposals with `Undetermined`, because this peer will not report their outcome.
    pub(crate) fn abandon_proposals(&mut self, context: &mut StepContext<'_>) {
        let error = self.undetermined();
        for waiting in self
            .proposals
            .drain(..)
            .flat_map(|proposal| proposal.waiting)
        {
            waiting.refuse(error.clone(), &mut context.out.replies);
        }
    }

    fn undetermined(&self) -> Error {
        Error::Undetermined {
            region_id: self.region.id,
            leader: self.known_leader(),
        }
    }
}

fn command_count(pending: &PendingRequest) -> usize {
    match &pending.request.body {
        RequestBody::Write(commands) => commands.len(),
        _ => 1,
    }
}

/// Counts the commands that may read, write or return far more bytes than they contain. An entry
/// is applied atomically, so the number of such commands per entry must be limited.
fn rewrite_count(pending: &PendingRequest) -> usize {
    let rewrites = |command: &&DataCommand| {
        let body = &command.body;
        matches!(
            body,
            Some(Body::Append(_) | Body::Add(_) | Body::CompareAndSwap(_))
        )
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
