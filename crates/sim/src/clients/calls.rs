//! Requests from clients to stores.
//!
//! A call is one attempt: a request travels to the store and through the production gate, and its
//! result travels back. Either may be lost. When a store crashes, the clients of its calls see a broken
//! connection, and the outcome is unknown.
//!
//! Tests can also send calls themselves ([`Cluster::call`]) and get the plain result.

use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use rand::Rng;
use strata_proto::metapb::RegionEpoch;
use strata_raftstore::{
    Error, RegionResponse, Reply, Request, RequestBody, RequestHeader, RequestToken, RequestWatch,
};

use crate::checks::violation::Violation;
use crate::clients::client::{AttemptResult, ClientId};
use crate::cluster::{Cluster, Event, Mailbox};

/// Latency between clients and stores.
const TRAVEL: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(600));
/// Timeout of requests with a short deadline.
const SHORT_DEADLINE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(150));

/// One attempt.
#[derive(Debug)]
pub(crate) struct Call {
    /// `None`: sent by the test itself.
    client: Option<ClientId>,
    store: u64,
    /// Time from the arrival of the request to its deadline.
    timeout: Duration,
    /// The request until it arrives.
    request: Option<Request>,
    /// For a read of the system region: the key of the record. The value is read from the store's view
    /// before the answer leaves, as the store may crash afterwards.
    record: Option<Bytes>,
    /// Cancels the request when it is dropped.
    token: Option<RequestToken>,
    region_id: u64,
    /// For a read: highest index that any replica had applied when the request arrived.
    required: Option<u64>,
    /// For a change of peers that names an epoch: the one that its success must lead to.
    next_epoch: Option<RegionEpoch>,
    /// True if the sender does not want the result.
    result_ignored: bool,
    /// True if its client stopped waiting before the request arrived.
    abandoned: bool,
    /// Time at which the request reached the store.
    arrived_at: Option<Duration>,
    /// True once the store has delivered the result.
    answered: bool,
    /// The result for the test that sent the call.
    result: Option<AttemptResult>,
}

impl Call {
    /// True while the sender waits and has not cancelled the request.
    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }
}

/// A write that may still be proposed.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    pub store: u64,
    /// By the store's monotonic clock.
    pub deadline: Duration,
    pub waiting: RequestWatch,
}

/// Identifies a call that a test has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(u64);

/// Options of a test's own call.
#[derive(Clone, Debug)]
pub struct CallOptions {
    /// Time from the arrival of the request to its deadline.
    pub timeout: Duration,
    /// True if any replica may serve the read.
    pub replica_read: bool,
}

impl Default for CallOptions {
    fn default() -> Self {
        CallOptions {
            timeout: Duration::from_secs(2),
            replica_read: false,
        }
    }
}

fn lock(mailbox: &Mailbox) -> MutexGuard<'_, Vec<(u64, Result<RegionResponse, Error>)>> {
    mailbox
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner())
}

impl Cluster {
    /// Sends a request to a store, without retries.
    pub fn call(
        &mut self,
        store: u64,
        region_id: u64,
        body: RequestBody,
        options: &CallOptions,
    ) -> CallId {
        let header = RequestHeader {
            region_id,
            replica_read: options.replica_read,
            ..RequestHeader::default()
        };
        self.send_call(store, Request { header, body }, options.timeout)
    }

    pub(crate) fn send_call(&mut self, store: u64, request: Request, timeout: Duration) -> CallId {
        CallId(self.send_request(None, store, request, timeout, None))
    }

    /// Sends a request to a store and ignores the result.
    pub(crate) fn call_and_forget(
        &mut self,
        store: u64,
        region_id: u64,
        epoch: Option<RegionEpoch>,
        body: RequestBody,
    ) {
        let header = RequestHeader {
            region_id,
            epoch,
            ..RequestHeader::default()
        };
        let request = Request { header, body };
        let timeout = CallOptions::default().timeout;
        let id = self.send_request(None, store, request, timeout, None);
        if let Some(call) = self.calls.get_mut(&id) {
            call.result_ignored = true;
        }
    }

    /// Takes the result of a call; `None` until there is one.
    pub fn take_result(&mut self, call: CallId) -> Option<AttemptResult> {
        let result = self.calls.get_mut(&call.0)?.result.take();
        if result.is_some() {
            self.calls.remove(&call.0);
        }
        result
    }

    /// Lets time pass until a call has its result.
    ///
    /// # Panics
    /// If there is none within 30 s.
    pub fn wait_for(&mut self, call: CallId) -> AttemptResult {
        let has = |cluster: &Cluster| {
            cluster
                .calls
                .get(&call.0)
                .is_some_and(|call| call.result.is_some())
        };
        assert!(
            self.run_until(Duration::from_secs(30), has),
            "{call:?} never got a response"
        );
        self.take_result(call).expect("a result exists")
    }

    /// Cancels a call's request.
    pub fn cancel(&mut self, call: CallId) {
        self.on_cancel(call.0);
    }

    pub(crate) fn send_request(
        &mut self,
        client: Option<ClientId>,
        store: u64,
        request: Request,
        timeout: Duration,
        record: Option<Bytes>,
    ) -> u64 {
        let id = self.next_call;
        self.next_call += 1;
        let waits = timeout + self.options.response_margin;
        let (hold, timeout) = match client {
            Some(_) => self.draw_hold(timeout),
            None => (Duration::ZERO, timeout),
        };
        let next_epoch = match (&request.body, request.header.epoch) {
            (RequestBody::ChangePeers { changes }, Some(epoch)) => Some(RegionEpoch {
                conf_ver: epoch.conf_ver + changes.len() as u64,
                ..epoch
            }),
            _ => None,
        };
        let call = Call {
            client,
            store,
            timeout,
            region_id: request.header.region_id,
            required: None,
            next_epoch,
            request: Some(request),
            record,
            token: None,
            result_ignored: false,
            abandoned: false,
            arrived_at: None,
            answered: false,
            result: None,
        };
        self.calls.insert(id, call);
        if client.is_none() || !self.draw_loss() {
            let delay = self.draw_time(TRAVEL) + hold;
            self.queue.push(delay, Event::Request { call: id });
        } else if let Some(call) = self.calls.get_mut(&id) {
            call.request = None;
        }
        if client.is_some() {
            self.queue.push(waits, Event::ResponseTimeout { call: id });
        }
        id
    }

    /// Extra network delay of a request, and its remaining timeout at the arrival: a proxy may deduct the
    /// delay, a slow network does not.
    fn draw_hold(&mut self, timeout: Duration) -> (Duration, Duration) {
        let short = self.options.short_deadlines;
        let timeout = if short > 0.0 && self.rng.random_bool(short) {
            self.draw_time(SHORT_DEADLINE)
        } else {
            timeout
        };
        match self.options.held_requests {
            Some((share, times)) if self.rng.random_bool(share) => {
                let hold = self.draw_time(times);
                let counted = self.rng.random_bool(0.3);
                let left = if counted {
                    timeout.saturating_sub(hold)
                } else {
                    timeout
                };
                (hold, left)
            }
            _ => (Duration::ZERO, timeout),
        }
    }

    /// The store to which a pending call was sent.
    pub(crate) fn store_of_call(&self, id: u64) -> Option<u64> {
        self.calls.get(&id).map(|call| call.store)
    }

    fn draw_loss(&mut self) -> bool {
        let share = self.options.client_loss;
        let lost = share > 0.0 && self.rng.random_bool(share);
        self.counters.lost_to_clients += u64::from(lost);
        lost
    }

    /// True if some link between two members of a region is cut.
    fn is_cut_within(&self, region_id: u64) -> bool {
        let region = self.present_region(region_id);
        let stores = || region.peers.iter().map(|peer| peer.store_id);
        stores().any(|from| stores().any(|to| self.network.is_cut(from, to)))
    }

    pub(crate) fn on_request(&mut self, id: u64) {
        let now = self.queue.now();
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let (store_id, timeout) = (call.store, call.timeout);
        let Some(mut request) = call.request.take() else {
            return;
        };
        // After a forged message a store may have named a leader on a store that does not exist.
        let Some(store) = self.stores.get(&store_id).filter(|store| store.is_up()) else {
            return self.finish_call(id, AttemptResult::Unreachable);
        };
        let deadline = store.clock.monotonic(now) + timeout;
        call.arrived_at = Some(now);
        let writes = match &request.body {
            RequestBody::Read(_) | RequestBody::SystemRead | RequestBody::Snapshot => {
                call.required = Some(self.freshness.required(call.region_id));
                false
            }
            RequestBody::Write(_) | RequestBody::SystemWrite(_) | RequestBody::Changes(_) => true,
            RequestBody::TransferLeader { .. }
            | RequestBody::ChangePeers { .. }
            | RequestBody::Split { .. } => false,
        };
        let mailbox = self.mailbox.clone();
        let reply = Reply::new(move |result| lock(&mailbox).push((id, result)));
        let taken_by = self.unanswered.insert(id, store_id);
        assert!(
            taken_by.is_none(),
            "call {id} arrives at store {store_id} after {taken_by:?}"
        );
        let mut effects = Vec::new();
        let admitted = self.step_core(store_id, |core, local| {
            request.header.deadline = local.monotonic + timeout;
            core.admit(local, request, reply, &mut effects)
        });
        let Some(token) = admitted else {
            return;
        };
        if writes {
            let pending = PendingWrite {
                store: store_id,
                deadline,
                waiting: token.watch(),
            };
            self.pending_writes.insert(id, pending);
        }
        match self.calls.get_mut(&id) {
            Some(call) if !call.abandoned => call.token = Some(token),
            // The request of a client that has stopped waiting still runs.
            _ => token.detach(),
        }
        self.trace
            .note(now, "request", [id, store_id, effects.len() as u64, 0]);
        self.carry_out(store_id, effects);
        self.schedule_step(store_id);
    }

    /// Sends the results that stores have delivered to the clients.
    pub(crate) fn empty_mailbox(&mut self) {
        let results = std::mem::take(&mut *lock(&self.mailbox));
        let mut failed = Vec::new();
        for (id, result) in results {
            self.unanswered.remove(&id);
            let arrived_at = self.calls.get(&id).and_then(|call| call.arrived_at);
            let waited = arrived_at.is_none_or(|at| at < self.queue.now());
            self.counters.add_response(&result, waited);
            let Some(call) = self.calls.get_mut(&id) else {
                continue;
            };
            assert!(!call.answered, "call {id} got two responses");
            call.answered = true;
            if let (Some(epoch), Ok(RegionResponse::Region(region))) = (call.next_epoch, &result)
                && region.region_epoch != Some(epoch)
            {
                let detail = format!("a step that should lead to {epoch:?} has led to {region:?}");
                self.checker.report(Violation::Scheduling(detail));
            }
            if let Some(required) = call.required.filter(|_| result.is_ok()) {
                let (region_id, store_id) = (call.region_id, call.store);
                let applied = self.freshness.applied(store_id, region_id);
                if self.given_up.contains(&region_id) {
                    let given_up = Violation::ReadOfGivenUpData {
                        region_id,
                        store_id,
                    };
                    self.checker.report(given_up);
                }
                if applied < required {
                    self.checker.report(Violation::StaleRead {
                        region_id,
                        store_id,
                        applied,
                        required,
                    });
                }
            }
            let result = match (&call.record, result) {
                (Some(record), Ok(RegionResponse::System(view))) => match view.get(record) {
                    Ok(value) => Ok(RegionResponse::Value(value)),
                    Err(error) => {
                        // The store ends before it has sent an answer.
                        call.answered = false;
                        failed.push((call.store, error.to_string()));
                        continue;
                    }
                },
                (_, result) => result,
            };
            let to_test = call.client.is_none();
            if to_test || !self.draw_loss() {
                let delay = self.draw_time(TRAVEL);
                let result = Box::new(result);
                self.queue
                    .push(delay, Event::RegionResponse { call: id, result });
            }
        }
        for (store, reason) in failed {
            if self.store(store).is_up() {
                self.store_failed(store, reason);
            }
        }
    }

    /// Ends the pending calls of a crashed store with unknown outcome.
    pub(crate) fn fail_calls_of(&mut self, store: u64) {
        // Replies that are dropped with the core deliver "stopping", which no store has sent.
        lock(&self.mailbox).clear();
        self.unanswered.retain(|_, taken_by| *taken_by != store);
        self.pending_writes.retain(|_, write| write.store != store);
        let lost: Vec<u64> = self
            .calls
            .iter()
            .filter(|(_, call)| call.store == store && call.arrived_at.is_some() && !call.answered)
            .map(|(id, _)| *id)
            .collect();
        for id in lost {
            self.finish_call(id, AttemptResult::Unknown(None));
        }
    }

    pub(crate) fn on_response(&mut self, id: u64, result: Result<RegionResponse, Error>) {
        let now = self.queue.now();
        self.trace
            .note(now, "answer", [id, u64::from(result.is_ok()), 0, 0]);
        self.finish_call(id, AttemptResult::of(result));
    }

    pub(crate) fn on_response_timeout(&mut self, id: u64) {
        let waits = self
            .calls
            .get(&id)
            .is_some_and(|call| call.result.is_none());
        if waits {
            self.finish_call(id, AttemptResult::Unknown(None));
        }
    }

    pub(crate) fn on_cancel(&mut self, id: u64) {
        // A cancelled write is not proposed any more.
        self.pending_writes.remove(&id);
        if let Some(call) = self.calls.get_mut(&id) {
            call.token = None;
        }
    }

    fn finish_call(&mut self, id: u64, result: AttemptResult) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        if call.abandoned || call.result_ignored {
            let region_id = call.region_id;
            let moved = matches!(result, AttemptResult::Answered(RegionResponse::Region(_)));
            let cut = moved && self.is_cut_within(region_id);
            self.counters.conf_changes_in_partition += u64::from(cut);
            if let Some(token) = self.calls.remove(&id).and_then(|call| call.token) {
                token.detach();
            }
            return;
        }
        match call.client {
            None if call.result.is_none() => call.result = Some(result),
            None => {}
            Some(client) => {
                let store = call.store;
                if call.request.is_some() && matches!(result, AttemptResult::Unknown(_)) {
                    // The network still delays the request, which arrives later.
                    call.abandoned = true;
                } else if let Some(token) = self.calls.remove(&id).and_then(|call| call.token) {
                    // The request of a client that has stopped waiting still runs.
                    token.detach();
                }
                self.on_attempt_result(client, id, store, &result);
            }
        }
    }
}
