//! Requests from clients to stores.
//!
//! A call is one attempt: a request travels to the store and through the production gate, and its
//! result travels back. The request or the result may be lost. When a store crashes, the clients
//! with calls in flight see a broken connection, and the outcome is unknown.
//!
//! Tests can also send calls directly ([`Cluster::call`]) and receive the raw result.

use std::sync::MutexGuard;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use strata_proto::metapb::RegionEpoch;
use strata_raftstore::{
    Error, RegionResponse, Reply, Request, RequestBody, RequestHeader, RequestToken, RequestWatch,
};

use crate::checks::violation::Violation;
use crate::clients::attempts::InFlight;
use crate::cluster::{Cluster, Event, Mailbox};
use crate::faults::corruption::CORRUPTION;

/// Latency between clients and stores.
const CLIENT_LATENCY: (Duration, Duration) =
    (Duration::from_micros(50), Duration::from_micros(600));
/// Timeout of requests with a short deadline.
const SHORT_DEADLINE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(150));
/// How long after its timeout a client's call without a response counts as a broken connection. The
/// production client's own timers expire earlier.
const RESPONSE_MARGIN: Duration = Duration::from_millis(400);

/// The result of an attempt.
#[derive(Clone, Debug)]
pub enum AttemptResult {
    /// The store responded.
    Responded(RegionResponse),
    /// The store refused the request, which will never take effect.
    Refused(Error),
    /// The store was down, so the request will never take effect.
    Unreachable,
    /// The outcome is unknown: the store reported it as undetermined, or did not respond.
    Unknown(Option<Error>),
}

impl AttemptResult {
    /// Classifies a store's reply.
    #[must_use]
    pub fn of(result: Result<RegionResponse, Error>) -> Self {
        match result {
            Ok(response) => AttemptResult::Responded(response),
            Err(error @ Error::Undetermined { .. }) => AttemptResult::Unknown(Some(error)),
            Err(error) => AttemptResult::Refused(error),
        }
    }
}

/// One attempt of a request.
#[derive(Debug)]
pub(crate) struct Call {
    /// The client's attempt, or `None` if the test sent the call directly or it was abandoned.
    client: Option<InFlight>,
    store: u64,
    /// Time from the arrival of the request to its deadline.
    timeout: Duration,
    /// The request, until it arrives at the store.
    request: Option<Request>,
    /// For a read of the system region, the key of the record to read. The store's response holds
    /// only a view of its data. The simulator reads the record from this view before it sends the
    /// response, because the store may crash afterwards.
    record: Option<Bytes>,
    /// Dropping this token cancels the request.
    token: Option<RequestToken>,
    region_id: u64,
    /// For a read, the highest index that any replica had applied when the request arrived.
    required: Option<u64>,
    /// The epoch that the region must have after this call has succeeded. Set only for a membership
    /// change whose request specifies an epoch.
    next_epoch: Option<RegionEpoch>,
    /// Whether the sender ignores the result.
    result_ignored: bool,
    /// Whether the client stopped waiting before the request arrived.
    abandoned: bool,
    /// Time at which the request reached the store.
    arrived_at: Option<Duration>,
    /// Whether the store has delivered the result.
    responded: bool,
    /// The result of a call that the test sent directly, kept until the test takes it.
    result: Option<AttemptResult>,
}

impl Call {
    /// Returns whether the sender is still waiting and has not cancelled the request.
    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }
}

/// A write that may still be proposed.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    pub store: u64,
    /// The deadline, on the store's monotonic clock.
    pub deadline: Duration,
    pub waiting: RequestWatch,
}

/// Identifies a call that a test has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(u64);

/// Options for a call that a test sends directly.
#[derive(Clone, Debug)]
pub struct CallOptions {
    /// Time from the arrival of the request to its deadline.
    pub timeout: Duration,
    /// Whether any replica may serve the read.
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

    /// Takes the result of a call, or returns `None` if it has not arrived yet.
    pub fn take_result(&mut self, call: CallId) -> Option<AttemptResult> {
        let result = self.calls.get_mut(&call.0)?.result.take();
        if result.is_some() {
            self.calls.remove(&call.0);
        }
        result
    }

    /// Runs the cluster until a call has completed, and returns its result.
    ///
    /// # Panics
    /// If there is no result within 30 s.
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
        client: Option<InFlight>,
        store: u64,
        request: Request,
        timeout: Duration,
        record: Option<Bytes>,
    ) -> u64 {
        let id = self.next_call;
        self.next_call += 1;
        let waits = timeout + RESPONSE_MARGIN;
        let is_from_client = client.is_some();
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
            responded: false,
            result: None,
        };
        self.calls.insert(id, call);
        if !is_from_client || !self.draw_loss() {
            let delay = self.draw_time(CLIENT_LATENCY) + hold;
            self.queue.push(delay, Event::Request { call: id });
        } else if let Some(call) = self.calls.get_mut(&id) {
            call.request = None;
        }
        if is_from_client {
            self.queue.push(waits, Event::ResponseTimeout { call: id });
        }
        id
    }

    /// Draws an extra network delay for a request. Returns the delay, and the timeout that the
    /// store will see. The delay is only sometimes deducted from the timeout: a proxy may deduct
    /// the time for which it held a request, but a slow network never does.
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

    /// Returns the store to which a pending call was sent.
    pub(crate) fn store_of_call(&self, id: u64) -> Option<u64> {
        self.calls.get(&id).map(|call| call.store)
    }

    fn draw_loss(&mut self) -> bool {
        let share = self.options.client_loss;
        let lost = share > 0.0 && self.rng.random_bool(share);
        self.counters.lost_to_clients += u64::from(lost);
        lost
    }

    /// Returns whether any link between two members of a region is cut.
    fn is_cut_within(&self, region_id: u64) -> bool {
        let region = self.current_region(region_id);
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
        // The store may not exist: after a forged message, a leader hint can name any store ID.
        let Some(store) = self.stores.get(&store_id).filter(|store| store.is_up()) else {
            return self.finish_call(id, AttemptResult::Unreachable);
        };
        let deadline = store.clock.monotonic(now) + timeout;
        call.arrived_at = Some(now);
        let writes = match &request.body {
            RequestBody::Read(_) | RequestBody::SystemRead | RequestBody::Snapshot { .. } => {
                call.required = Some(self.freshness.required(call.region_id));
                false
            }
            RequestBody::Write(_) | RequestBody::SystemWrite(_) | RequestBody::Changes(_) => true,
            RequestBody::TransferLeader { .. }
            | RequestBody::ChangePeers { .. }
            | RequestBody::Split { .. }
            | RequestBody::Checkpoint { .. }
            | RequestBody::Merge(_) => false,
        };
        let mailbox = self.mailbox.clone();
        let reply = Reply::new(move |result| lock(&mailbox).push((id, result)));
        let taken_by = self.outstanding.insert(id, store_id);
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
            // The request is still executed even though its client has stopped waiting.
            _ => token.detach(),
        }
        self.trace
            .note(now, "request", [id, store_id, effects.len() as u64, 0]);
        self.execute_effects(store_id, effects);
        self.schedule_step(store_id);
    }

    /// Takes the stores' results from the mailbox, and forwards each result to its client.
    pub(crate) fn empty_mailbox(&mut self) {
        let results = std::mem::take(&mut *lock(&self.mailbox));
        let mut failed = Vec::new();
        for (id, result) in results {
            self.outstanding.remove(&id);
            let arrived_at = self.calls.get(&id).and_then(|call| call.arrived_at);
            let waited = arrived_at.is_none_or(|at| at < self.queue.now());
            self.counters.add_response(&result, waited);
            let Some(call) = self.calls.get_mut(&id) else {
                continue;
            };
            assert!(!call.responded, "call {id} got two responses");
            call.responded = true;
            if let (Some(epoch), Ok(RegionResponse::Region(region))) = (call.next_epoch, &result)
                && region.region_epoch != Some(epoch)
            {
                let detail = format!("a step that should lead to {epoch:?} has led to {region:?}");
                self.checker.report(Violation::Scheduling(detail));
            }
            if let Some(required) = call.required.filter(|_| result.is_ok()) {
                let (region_id, store_id) = (call.region_id, call.store);
                let applied = self.freshness.applied(store_id, region_id);
                if self.discarded_regions.contains(&region_id) {
                    let violation = Violation::ReadOfAbandonedData {
                        region_id,
                        store_id,
                    };
                    self.checker.report(violation);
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
                    Err(error) if error.0.contains(CORRUPTION) => Err(Error::Damaged(error.0)),
                    Err(error) => {
                        // The read error stops the store, so the store never sends a response.
                        call.responded = false;
                        failed.push((call.store, error.to_string()));
                        continue;
                    }
                },
                (_, result) => result,
            };
            let to_test = call.client.is_none();
            if to_test || !self.draw_loss() {
                let delay = self.draw_time(CLIENT_LATENCY);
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

    /// Completes all pending calls to a crashed store. Their outcome is reported as unknown.
    pub(crate) fn fail_calls_of(&mut self, store: u64) {
        // When the store's core was dropped, it responded to its pending requests with a "stopping"
        // error. Discard these responses, because a crashed store would not send them.
        lock(&self.mailbox).clear();
        self.outstanding.retain(|_, taken_by| *taken_by != store);
        self.pending_writes.retain(|_, write| write.store != store);
        let lost: Vec<u64> = self
            .calls
            .iter()
            .filter(|(_, call)| call.store == store && call.arrived_at.is_some() && !call.responded)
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
        // A cancelled write will no longer be proposed.
        self.pending_writes.remove(&id);
        if let Some(call) = self.calls.get_mut(&id)
            && let Some(token) = call.token.take()
        {
            let is_write = call.required.is_none();
            let is_proposed = !token.is_waiting() && self.outstanding.contains_key(&id);
            self.counters.cancelled_proposals += u64::from(is_write && is_proposed);
        }
    }

    fn finish_call(&mut self, id: u64, result: AttemptResult) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        if call.abandoned || call.result_ignored {
            let region_id = call.region_id;
            let moved = matches!(result, AttemptResult::Responded(RegionResponse::Region(_)));
            let cut = moved && self.is_cut_within(region_id);
            self.counters.conf_changes_in_partition += u64::from(cut);
            if let Some(token) = self.calls.remove(&id).and_then(|call| call.token) {
                token.detach();
            }
            return;
        }
        match call.client.take() {
            None if call.result.is_none() => call.result = Some(result),
            None => {}
            Some(attempt) => {
                if call.request.is_some() && matches!(result, AttemptResult::Unknown(_)) {
                    // The request is still delayed in the network, and will arrive later.
                    call.abandoned = true;
                } else if let Some(token) = self.calls.remove(&id).and_then(|call| call.token) {
                    // The request is still executed even though its client has stopped waiting.
                    token.detach();
                }
                attempt.finish(self, result);
            }
        }
    }
}
