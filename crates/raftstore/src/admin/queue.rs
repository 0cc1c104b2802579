//! Decides when a leader proposes each admin command.
//!
//! A region has at most one waiting request. The request is proposed once all earlier changes have
//! been applied and the region has left any joint membership. If that takes longer than
//! `park_time`, the request is refused.
//!
//! Invariant: commands that the leader initiates itself bypass the queue, so they neither wait for
//! the queued request nor replace it. There are two reasons. First, the queued request may be
//! waiting for the leader's command that exits a joint membership. Second, log compaction must
//! continue even while a change takes a long time.

use strata_planted_faults::planted;
use strata_storage::Engine;

use super::AdminCommand;
use crate::error::Error;
use crate::message::apply::Waiting;
use crate::message::job::RegionJob;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::ready::FreshProposal;
use crate::request::check::check_epoch;
use crate::request::pending::PendingRequest;
use crate::request::{Request, RequestBody};

impl<E: Engine> Peer<E> {
    /// Queues an admin request, or refuses it if another is already waiting.
    pub(crate) fn on_admin_request(
        &mut self,
        context: &mut StepContext<'_>,
        pending: PendingRequest,
    ) {
        if self.admin.waiting.is_some() {
            let busy = busy(context);
            context.out.refuse(pending.reply, busy);
            return;
        }
        self.admin.waiting = Some(Box::new(pending));
    }

    /// Runs on every tick. Schedules an attempt to leave any joint membership. Also refuses the
    /// queued request if it has waited too long for an earlier change to finish.
    pub(crate) fn tick_admin(&mut self, context: &mut StepContext<'_>) {
        self.admin.leave_due = self.leads() && self.region.is_joint();
        let now = context.now.monotonic;
        let park_time = context.options.park_time;
        if let Some(pending) = self.admin.waiting.take() {
            let late = pending.arrived + park_time <= now;
            match pending.abort_reason(now).or(late.then(|| busy(context))) {
                None => self.admin.waiting = Some(pending),
                Some(error) => {
                    context.metrics.requests_dropped.increment();
                    context.out.refuse(pending.reply, error);
                }
            }
        }
    }

    /// Proposes whichever of these is due: the exit from a joint membership, the next step of a
    /// merge, and the waiting request.
    pub(crate) fn propose_queued_admin(&mut self, context: &mut StepContext<'_>) {
        if !self.leads() {
            return;
        }
        if std::mem::take(&mut self.admin.leave_due) && self.region.is_joint() {
            // This proposal fails if the previous change has not been applied yet. The next tick
            // then retries the proposal.
            self.propose_admin(context, &AdminCommand::ChangePeers(Vec::new()));
        }
        self.propose_merge_step(context);
        // The request must wait until the region has left any joint membership.
        let ready = !self.region.is_joint();
        let Some(pending) = self.admin.waiting.take_if(|_| ready) else {
            return;
        };
        if let Some(error) = pending.abort_reason(context.now.monotonic) {
            context.metrics.requests_dropped.increment();
            context.out.refuse(pending.reply, error);
            return;
        }
        // Check the epoch again, because an earlier change may have been applied while the request
        // waited.
        let Request { header, body } = &pending.request;
        let fits = check_epoch(header, body, (&self.region, &self.split_off));
        let command = fits.and_then(|()| self.prepare_admin(context, body));
        match command.map(|command| self.propose_admin(context, &command?)) {
            Ok(Some(index)) => {
                let deadline = pending.request.header.deadline;
                let reply = Some(pending.reply.proposed(self.region.id));
                let waiting = vec![Waiting::Admin { reply, deadline }];
                self.fresh.push(FreshProposal { index, waiting });
            }
            // Keep the request queued and retry later. It waits for at most `park_time`.
            Ok(None) => self.admin.waiting = Some(pending),
            Err(error) => {
                if matches!(body, RequestBody::Merge(_)) {
                    // The merge step was refused. The scheduler may have requested it because
                    // region reports arrived out of order and left the scheduler with outdated
                    // state. Send a fresh report.
                    self.report_if_leader(context);
                }
                context.out.refuse(pending.reply, error);
            }
        }
    }

    /// Proposes a compaction if one is due. If proposing fails, the next check retries.
    pub(crate) fn maybe_compact_log(&mut self, context: &mut StepContext<'_>) {
        let Some(request) = self.due_compaction(context).filter(|_| !self.is_frozen()) else {
            return;
        };
        let proposed = self.propose_admin(context, &AdminCommand::CompactLog(request));
        if proposed.is_some() && planted!(CompactAboveApplied) {
            // Planted fault: deletes the whole log before the compaction is applied.
            let (region_id, to_index) = (self.region.id, self.raft.storage().last().index);
            context.out.jobs.push(RegionJob::GcLog {
                region_id,
                to_index,
            });
        }
    }
}

fn busy(context: &StepContext<'_>) -> Error {
    Error::ServerIsBusy {
        reason: "another change to the region is in progress",
        backoff_ms: context.options.park_time.as_millis() as u64,
    }
}
