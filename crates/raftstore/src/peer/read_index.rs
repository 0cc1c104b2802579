//! Linearizable reads that the gate could not serve.
//!
//! 1. If a majority has confirmed the read, or the leader holds a lease, the read only waits until
//!    the current commit index is applied locally. This wait is needed because followers may
//!    already have served reads that include the committed entries.
//! 2. Otherwise all waiting reads share one read index round. A leader confirms its leadership with
//!    a quorum, and a follower asks its leader.
//! 3. A Ready delivers the round's read index.
//! 4. Once that index is applied locally, the reads are served from a new engine snapshot. If the
//!    region's range has changed in the meantime, they are refused and the clients look up the
//!    region again.
//!
//! Invariants:
//! * A round's context is never reused, even after a restart, because a delayed response must not
//!   confirm a later read.
//! * A round starts after its reads have arrived, and a read is served after its index is applied.
//!   No read is served while a snapshot is being installed, because the install replaces the
//!   applied data.

use std::time::Duration;

use strata_raft::ReadState;
use strata_storage::Engine;

use crate::error::Error;
use crate::peer::context::StepContext;
use crate::peer::state::reads::Round;
use crate::peer::{Peer, refuse_expired};
use crate::request::pending::{Expiry, PendingRequest, ReadBody, ReadTask};
use crate::request::timeline::Stage;
use crate::request::{ReadCommand, RequestBody};

impl<E: Engine> Peer<E> {
    /// Accepts a read that this peer is allowed to serve.
    pub(crate) fn on_read(&mut self, context: &mut StepContext<'_>, pending: PendingRequest) {
        let now = context.now.monotonic;
        let leased = self.leads() && self.raft.lease_until().is_some_and(|until| now < until);
        if leased {
            self.view.note_lease_use();
        }
        let is_sure = leased || self.leads() && pending.confirmed_term == Some(self.term);
        // Even a leader that is sure of its role may serve the read only once it has applied all
        // committed entries. A follower may already have served reads that include those entries.
        if is_sure && self.committed <= self.apply_state.applied_index {
            pending.served_counter(context.metrics).increment();
            let task = self.read_task(context, pending);
            context.out.reads.push(task);
            return;
        }
        let waiting = self.reads.asking.len() + self.reads.confirmed.len();
        if waiting >= context.options.max_parked_requests {
            context.metrics.requests_busy.increment();
            let error = Error::ServerIsBusy {
                reason: "too many reads are waiting for a read index",
                backoff_ms: context.options.park_time.as_millis() as u64,
            };
            context.out.refuse(pending.reply, error);
            return;
        }
        if is_sure {
            pending.served_counter(context.metrics).increment();
            let task = self.read_task(context, pending);
            self.reads.confirmed.push((self.committed, task));
        } else {
            self.reads.asking.push_back(pending);
        }
    }

    /// Starts a read index round for all reads that are not in one yet.
    pub(crate) fn ask_reads(&mut self, context: &mut StepContext<'_>) {
        if !self.reads.needs_round() {
            return;
        }
        let round_context = self.reads.next_context();
        // `read_index` fails until the leader has committed an entry in its term. Until then, the
        // reads stay queued.
        if self.raft.read_index(round_context.clone()).is_ok() {
            context.metrics.read_index_rounds.increment();
            let reads = std::mem::take(&mut self.reads.asking);
            let asked_at = context.now.monotonic;
            self.reads.rounds.push_back(Round {
                context: round_context,
                asked_at,
                reads,
            });
        }
    }

    /// Handles the read index of a confirmed round.
    pub(crate) fn on_read_state(&mut self, context: &mut StepContext<'_>, state: &ReadState) {
        let found = self
            .reads
            .rounds
            .iter()
            .position(|round| round.context == state.request_context);
        // The round may be missing. This happens if its read index was requested twice, and the
        // first response has already completed the round.
        let Some(round) = found.and_then(|at| self.reads.rounds.remove(at)) else {
            return;
        };
        let count = round.reads.len() as u64;
        context.metrics.reads_index.add(count);
        if !self.leads() {
            context.metrics.reads_replica.add(count);
        }
        for pending in round.reads {
            let task = self.read_task(context, pending);
            if state.index <= self.apply_state.applied_index && !self.is_installing() {
                context.out.reads.push(task);
            } else {
                self.reads.confirmed.push((state.index, task));
            }
        }
    }

    /// Revalidates the reads that have no read index yet, after the region's range has changed.
    /// These reads are refused if a snapshot is being installed. Reads that already have a read
    /// index are validated later, when they are served.
    pub(crate) fn recheck_reads(&mut self, context: &mut StepContext<'_>) {
        for pending in self.reads.take_unconfirmed() {
            self.on_request(context, pending);
        }
    }

    /// Serves the reads whose read index has been applied.
    pub(crate) fn serve_reads_up_to_applied(&mut self, context: &mut StepContext<'_>) {
        let applied = self.apply_state.applied_index;
        assert!(
            !self.is_installing(),
            "region {}: reads at {applied} are served while {:?} is in progress",
            self.region.id,
            self.install
        );
        let waiting = self
            .reads
            .confirmed
            .extract_if(.., |(index, _)| *index <= applied);
        context.out.reads.extend(waiting.map(|(_, task)| task));
    }

    /// Refuses reads that were cancelled or have waited too long. On a follower, also repeats
    /// unanswered read index requests, because their messages may have been lost.
    pub(crate) fn expire_reads(&mut self, context: &mut StepContext<'_>) {
        if self.reads.is_empty() {
            return;
        }
        let (now, park_time) = (context.now.monotonic, context.options.park_time);
        let region_id = self.region.id;
        let error = if self.leads() {
            Error::ReadIndexNotReady { region_id }
        } else {
            self.not_leader()
        };
        refuse_expired(&mut self.reads.asking, context, park_time, &error);
        for round in &mut self.reads.rounds {
            // `park_time` does not apply to reads that are already in a round. They expire only at
            // their own deadline.
            refuse_expired(&mut round.reads, context, Duration::MAX / 2, &error);
        }
        self.reads.rounds.retain(|round| !round.reads.is_empty());
        for (_, task) in self
            .reads
            .confirmed
            .extract_if(.., |(_, task)| task.abort_reason(now).is_some())
        {
            context.metrics.requests_dropped.increment();
            let error = task.abort_reason(now).unwrap_or(Error::DeadlineExceeded);
            context.out.refuse(task.reply, error);
        }
        self.repeat_rounds(context);
    }

    fn repeat_rounds(&mut self, context: &mut StepContext<'_>) {
        if self.leads() {
            // A leader does not need to repeat a round, because each heartbeat asks for
            // confirmation again.
            return;
        }
        let now = context.now.monotonic;
        let timeout = context.options.tick_interval * (2 * context.options.heartbeat_ticks) as u32;
        for round in &mut self.reads.rounds {
            if round.asked_at + timeout <= now
                && self.raft.read_index(round.context.clone()).is_ok()
            {
                round.asked_at = now;
            }
        }
    }

    fn read_task(&self, context: &StepContext<'_>, pending: PendingRequest) -> ReadTask {
        pending
            .cancellation
            .timeline
            .enter(Stage::Read, context.now.monotonic);
        let header = pending.request.header;
        let body = match pending.request.body {
            RequestBody::Read(command) => ReadBody::Raw(command),
            RequestBody::SystemRead => ReadBody::System,
            // The Ready that confirmed the round may also have ended this peer's leadership. In
            // that case, use term 0, so that the read is refused.
            RequestBody::Snapshot { .. } => ReadBody::Snapshot {
                term: if self.leads() { self.term } else { 0 },
            },
            other => unreachable!("a read queue holds {other:?}"),
        };
        // A follower's checksum is used to compare replicas, so it must depend only on the log.
        let is_checksum = matches!(body, ReadBody::Raw(ReadCommand::Checksum { .. }));
        let expiry = if self.leads() || !is_checksum {
            Expiry::Local {
                time_ms: self.view.region_time_ms(context.now),
            }
        } else {
            Expiry::RegionClock
        };
        ReadTask {
            region: self.region.clone(),
            shard: context.shard,
            body,
            expiry,
            response_bytes_max: context.options.max_response_bytes,
            deadline: header.deadline,
            cancellation: pending.cancellation,
            view: self.view.clone(),
            data_epoch: self.view.data_epoch(),
            reply: pending.reply,
        }
    }
}
