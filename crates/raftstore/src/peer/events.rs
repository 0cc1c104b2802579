//! Dispatches a peer's events: requests, ticks, flushes and leader changes.

use std::time::Duration;

use strata_raft::Role;
use strata_storage::Engine;

use crate::error::Error;
use crate::peer::context::StepContext;
use crate::peer::state::sleep::Quiet;
use crate::peer::{Peer, refuse_expired};
use crate::request::check::{PeerFacts, Route, check_address};
use crate::request::pending::PendingRequest;
use crate::request::{Request, RequestBody, admin_request};

impl<E: Engine> Peer<E> {
    /// Validates a request, and then queues or refuses it.
    pub(crate) fn on_request(&mut self, context: &mut StepContext<'_>, pending: PendingRequest) {
        if let Some(error) = pending.abort_reason(context.now.monotonic) {
            context.metrics.requests_dropped.increment();
            context.out.refuse(pending.reply, error);
            return;
        }
        if self.is_installing() {
            let error = Error::NotLeader {
                region_id: self.region.id,
                leader: self.known_leader(),
            };
            context.out.refuse(pending.reply, error);
            return;
        }
        // If the known leader has stopped, make the request wait for an election instead of
        // redirecting the client to that leader.
        let has_leader = self.leads() || self.vouches_for_leader(context);
        let facts = PeerFacts {
            region: &self.region,
            split_off: &self.split_off,
            peer_id: self.peer.id,
            term: self.term,
            leader: self.known_leader().filter(|_| has_leader),
        };
        let Request { header, body } = &pending.request;
        let route = check_address(context.store_id, header, body, &facts);
        let route = route.and_then(|route| match route {
            Route::Here => {
                header
                    .stamp
                    .map_or(Ok(()), |stamp| self.check_stamp(stamp))?;
                self.refusal_for_damage(body).map_or(Ok(route), Err)
            }
            Route::NoLeader => Ok(route),
        });
        match route {
            Err(error) => context.out.refuse(pending.reply, error),
            Ok(Route::NoLeader) => self.park(context, pending),
            Ok(Route::Here) => match &pending.request.body {
                RequestBody::Read(_)
                | RequestBody::Snapshot { .. }
                | RequestBody::Write(_)
                | RequestBody::Changes(_)
                    if self.is_frozen() =>
                {
                    self.park(context, pending);
                }
                RequestBody::Read(_) | RequestBody::SystemRead | RequestBody::Snapshot { .. } => {
                    self.on_read(context, pending)
                }
                RequestBody::Write(_) | RequestBody::SystemWrite(_) | RequestBody::Changes(_) => {
                    self.on_write(context, pending);
                }
                RequestBody::TransferLeader { to_store_id } => {
                    let to_store_id = *to_store_id;
                    self.on_transfer(context, pending, to_store_id);
                }
                admin_request!() => self.on_admin_request(context, pending),
            },
        }
    }

    fn park(&mut self, context: &mut StepContext<'_>, pending: PendingRequest) {
        if self.parked.len() >= context.options.max_parked_requests {
            context.metrics.requests_busy.increment();
            let error = match self.is_frozen() {
                // Avoid `ServerIsBusy`: some clients show it to the user, and a merge must be
                // invisible to users.
                true => Error::NotLeader {
                    region_id: self.region.id,
                    leader: None,
                },
                false => Error::ServerIsBusy {
                    reason: "too many requests are waiting for a leader",
                    backoff_ms: context.options.park_time.as_millis() as u64,
                },
            };
            context.out.refuse(pending.reply, error);
            return;
        }
        context.metrics.requests_parked.increment();
        self.parked.push_back(pending);
    }

    /// Handles one tick: elections and heartbeats first, then expired requests and periodic work.
    /// Returns whether the peer may have a Ready or something to propose.
    pub(crate) fn on_tick(&mut self, context: &mut StepContext<'_>, admitted: bool) -> bool {
        if admitted && !self.is_installing() {
            self.tick_raft(context);
            let is_asking = self.raft.soft_state().role == Role::Candidate;
            if std::mem::take(&mut self.campaign_first) && self.leader == 0 && !is_asking {
                // Ignore errors. Campaigning fails if another peer may already be the leader, and
                // the normal election timeout still applies.
                let _ = self.raft.campaign(context.now.monotonic);
            }
        } else {
            self.sleep.follower.timer_at = context.now.monotonic;
        }
        self.tick_halted(context);
        self.expire_parked(context);
        self.expire_writes(context);
        self.expire_proposals(context);
        self.expire_reads(context);
        self.expire_transfer(context);
        self.tick_admin(context);
        if admitted {
            self.tick_stale(context);
            self.wake_removed(context);
            self.tick_merge(context);
        }
        self.expire_snapshots(context);
        self.maybe_compact_log(context);
        self.maybe_generate(context);
        self.maybe_measure(context);
        self.maybe_report(context);
        self.raft.has_ready()
            || !self.writes.is_empty()
            || self.reads.needs_round()
            || self.admin.is_due()
            || self.is_merging()
    }

    fn expire_parked(&mut self, context: &mut StepContext<'_>) {
        if self.parked.is_empty() {
            return;
        }
        let park_time = context.options.park_time;
        let error = Error::NotLeader {
            region_id: self.region.id,
            leader: None,
        };
        refuse_expired(&mut self.parked, context, park_time, &error);
    }

    /// Proposes queued writes, starts read index rounds, processes Readys until none is left, and
    /// publishes the peer's state. Called once per `Shard::flush`, after all events.
    pub(crate) fn collect(&mut self, context: &mut StepContext<'_>) {
        self.propose_queued_admin(context);
        self.propose_writes(context);
        self.ask_reads(context);
        while self.raft.has_ready() && self.may_take_ready() {
            if let Some(messages) = self.raft.take_unsynced_messages() {
                for message in messages {
                    self.send(context, message);
                }
                break;
            }
            self.on_ready(context);
            // After a role change, requests that were waiting for a leader can be proposed.
            self.propose_queued_admin(context);
            self.propose_writes(context);
            self.ask_reads(context);
            if self.applying.has_deferred() && self.fresh.is_empty() && !self.raft.has_messages() {
                // Apply is lagging, so there is no hurry to take more committed entries. Take only
                // one Ready per `Shard::flush`, so that the shard's other peers are not delayed.
                break;
            }
        }
        self.raft
            .storage_mut()
            .take_fetches(&mut context.out.fetches);
        self.maybe_generate(context);
        self.assert_life_cycle(context);
        self.publish(context.now.monotonic);
    }

    /// Handles a new leader or the loss of the old one. All requests that have not been proposed
    /// are revalidated and queued again.
    pub(crate) fn on_leader_change(&mut self, context: &mut StepContext<'_>, led_before: bool) {
        let now = context.now.monotonic;
        if led_before && !self.leads() && !self.proposals.is_empty() {
            self.lost_leadership_at = Some(now);
        }
        // Stop counting the writes in flight, because they were proposed in an earlier term.
        self.writes.on_leader_change();
        self.sleep.leader = Quiet::default();
        self.sleep.follower.timer_at = now;
        self.sleep.turn_until = self.sleep.turn_until.filter(|_| !led_before);
        if led_before && self.leader == 0 && context.liveness.own_boot != 0 {
            // Report that this peer has stepped down. Otherwise the scheduler would rely
            // indefinitely on the last report that the peer sent as leader.
            self.report_no_leader(context, Duration::ZERO);
        }
        self.admin.release_writes(None);
        if let Some(merge) = &mut self.merge {
            merge.thaw_at = None;
        }
        if self.leads() {
            self.lost_leadership_at = None;
            // Clear the list of lagging followers, because no follower has responded to this leader
            // yet.
            self.view.set_lagging(Vec::new());
            self.snapshots.leads_since = Some(now);
            self.size.forget();
            context.metrics.elections_won.increment();
        }
        self.finish_transfer(context);
        let mut waiting: Vec<PendingRequest> = self.parked.drain(..).collect();
        waiting.extend(self.take_queued());
        for pending in waiting {
            self.on_request(context, pending);
        }
        self.report_if_leader(context);
    }

    /// Takes the requests that wait to be proposed or confirmed.
    pub(crate) fn take_queued(&mut self) -> Vec<PendingRequest> {
        let mut queued = Vec::from_iter(self.writes.take());
        queued.extend(self.reads.take_unconfirmed());
        queued.extend(self.admin.waiting.take().map(|boxed| *boxed));
        queued
    }

    /// Reports to the Raft core that messages to a store could not be delivered.
    pub(crate) fn on_unreachable(&mut self, store_id: u64) {
        if let Some(peer) = self.region.peer_on(store_id)
            && self.leads()
        {
            self.raft.report_unreachable(peer.id);
        }
    }
}
