//! The loop of each client: choose an operation, send attempts, record the outcome.
//!
//! Attempt  The client takes an operation from its queue or workload, adds it to the history and sends a
//!          request.
//! Answer   The outcome is added to the history, and the client decides how to continue
//!          ([`client`](crate::clients::client)).
//!
//! Tests execute single operations in the same way, through clients of their own.

use std::time::Duration;

use bytes::Bytes;
use rand::Rng;
use strata_client::clerk::course::Step;
use strata_proto::metapb::Region;
use strata_raftstore::{
    Error, RegionResponse, Request, RequestBody, RequestHeader, SYSTEM_REGION_ID,
};

use crate::checks::violation::Violation;
use crate::clients::clerk::needs_session;
use crate::clients::client::{Attempt, AttemptResult, Client, ClientId, HistoryEntry, Next};
use crate::clients::operation::ClientOperation;
use crate::clients::workload::Workload;
use crate::cluster::{Cluster, Event};

impl Cluster {
    /// Adds a client with a workload, which starts at once.
    pub fn add_client(&mut self, workload: Workload) -> ClientId {
        let client = self.new_client(Some(workload));
        self.start_client(client)
    }

    pub(crate) fn new_client(&self, workload: Option<Workload>) -> Client {
        Client::new(self.clients.len() as u64 + 1, workload)
    }

    /// Adds a client, which starts at once, and the keys of its workload.
    pub(crate) fn start_client(&mut self, client: Client) -> ClientId {
        if let Some(workload) = &client.workload {
            self.history_keys.extend(workload.history_keys());
            self.group_ends.extend(workload.group_ends());
        }
        let id = client.id;
        let before = self.clients.insert(id, client);
        assert!(before.is_none(), "client {id} is added twice: {before:?}");
        self.queue
            .push(Duration::ZERO, Event::Client { client: id });
        id
    }

    /// Ends all workloads. Clients still finish their present operations.
    pub fn stop_clients(&mut self) {
        for client in self.clients.values_mut() {
            client.workload = None;
        }
    }

    /// True if all clients have finished.
    #[must_use]
    pub fn clients_are_idle(&self) -> bool {
        self.clients.values().all(Client::is_idle)
    }

    /// Operations that were acknowledged, over all clients.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.clients
            .values()
            .map(|client| client.acknowledged)
            .sum()
    }

    /// Executes one operation through a client of its own, with retries, until it is
    /// acknowledged. `None` if it was not within `limit`.
    pub fn execute(
        &mut self,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        let client = self.new_client(None);
        self.execute_by(client, operation, limit)
    }

    /// As [`Cluster::execute`], by a client that takes `store` for the leader of the
    /// operation's region.
    pub fn execute_at(
        &mut self,
        store: u64,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        let mut client = self.new_client(None);
        client.leaders.insert(self.region_for(&operation).id, store);
        self.execute_by(client, operation, limit)
    }

    fn execute_by(
        &mut self,
        mut client: Client,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        client.queue.push_back(operation);
        let id = self.start_client(client);
        let done = |cluster: &Cluster| cluster.clients[&id].is_idle();
        let finished = self.run_until(limit, done);
        let client = self.clients.get_mut(&id).expect("it was inserted above");
        if !finished {
            // The last attempt stays in the history with unknown outcome.
            client.operation = None;
            client.attempt = None;
        }
        client.last_answer.take().filter(|_| finished)
    }

    /// Puts a value, with retries for up to 20 s.
    ///
    /// # Panics
    /// If it was not acknowledged.
    pub fn put(&mut self, key: &str, value: &str) {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        self.must(ClientOperation::Put(key, value));
    }

    /// Gets a value, with retries for up to 20 s.
    ///
    /// # Panics
    /// If there was no answer.
    pub fn get(&mut self, key: &str) -> Option<Bytes> {
        match self.must(ClientOperation::Get(key.to_owned().into())) {
            RegionResponse::Value(value) => value,
            other => panic!("{other:?} is not a response to a get"),
        }
    }

    /// Executes an operation, with retries for up to 20 s.
    ///
    /// # Panics
    /// If it was not acknowledged.
    pub fn must(&mut self, operation: ClientOperation) -> RegionResponse {
        let shown = format!("{operation:?}");
        self.execute(operation, Duration::from_secs(20))
            .unwrap_or_else(|| panic!("{shown} was not acknowledged\n{}", self.trace))
    }

    /// A client starts its next attempt, unless it waits for an answer or has nothing to do.
    pub(crate) fn on_client(&mut self, id: ClientId) {
        let Some(mut client) = self.clients.remove(&id) else {
            return;
        };
        if client.attempt.is_none() {
            self.send_next(&mut client);
        }
        self.clients.insert(id, client);
    }

    fn send_next(&mut self, client: &mut Client) {
        if client.operation.is_none() {
            client.tries = 0;
            client.operation = client.queue.pop_front().or_else(|| {
                let workload = client.workload.as_mut()?;
                let next = workload.next(client.id, &mut self.rng);
                if next.is_none() {
                    client.workload = None;
                }
                next
            });
        }
        let Some(operation) = client.operation.clone() else {
            return;
        };
        client.tries += 1;
        let region = self.region_for(&operation).clone();
        let replica_reads = client.workload.as_ref().map_or(0.0, |w| w.replica_reads);
        let replica_read =
            operation.reads() && replica_reads > 0.0 && self.rng.random_bool(replica_reads);
        let stores = if self.options.membership_changes {
            self.store_ids()
        } else {
            region.peers.iter().map(|peer| peer.store_id).collect()
        };
        let store = client.target(&region, &stores, replica_read, &mut self.rng);
        let (step, body, entry) = self.prepare_attempt(client, &operation, &region);
        let membership_changes = self.options.membership_changes;
        let header = RequestHeader {
            region_id: region.id,
            peer: region
                .peers
                .iter()
                // Where members change, the ids of the layout's peers may be outdated.
                .find(|peer| peer.store_id == store && !membership_changes)
                .cloned(),
            epoch: region.region_epoch,
            replica_read,
            ..RequestHeader::default()
        };
        let request = Request { header, body };
        let timeout = self.options.attempt_time;
        let record = match &operation {
            ClientOperation::SystemGet(record) => Some(record.clone()),
            _ => None,
        };
        let call = self.send_request(Some(client.id), store, request, timeout, record);
        client.attempt = Some(Attempt {
            call,
            region_id: region.id,
            entry,
            step,
        });
        let cancelled = client.workload.as_ref().map_or(0.0, |w| w.cancelled);
        if cancelled > 0.0 && self.rng.random_bool(cancelled) {
            let delay = self.draw_time((Duration::ZERO, Duration::from_millis(4)));
            self.queue.push(delay, Event::Cancel { call });
        }
    }

    /// The request of the next attempt, with its history entry.
    fn prepare_attempt(
        &mut self,
        client: &mut Client,
        operation: &ClientOperation,
        region: &Region,
    ) -> (Option<Step>, RequestBody, HistoryEntry) {
        if client.clerk.is_some() && needs_session(operation) {
            let (step, body, entry) = self.prepare_clerk_attempt(client, operation);
            return (Some(step), body, entry);
        }
        let entry = self.enter_into_history(client.id, operation, region);
        (None, operation.body(self.options.space), entry)
    }

    /// Adds an attempt to the history, as one atomic step on all its keys.
    pub(crate) fn enter_into_history(
        &mut self,
        client: ClientId,
        operation: &ClientOperation,
        region: &Region,
    ) -> HistoryEntry {
        let now = self.queue.now().as_micros() as u64;
        let actions = operation.actions(self.options.space, region, &self.history_keys);
        let keys = actions.iter().map(|(key, _)| key.clone()).collect();
        let entry = (!actions.is_empty()).then(|| self.history.invoke_all(client, actions, now));
        // No client is told when a value expires, so the outcome of its removal stays unknown.
        let expiry = operation
            .expiry()
            .map(|(key, action)| self.history.invoke(client, key, action, now));
        HistoryEntry {
            keys,
            operation: entry,
            expiry,
        }
    }

    pub(crate) fn region_for(&self, operation: &ClientOperation) -> &Region {
        match operation.anchor() {
            Some(key) => self.region_of(key),
            None => self
                .regions
                .iter()
                .find(|region| region.id == SYSTEM_REGION_ID)
                .expect("every layout has the system region"),
        }
    }

    /// Handles the result of a client's attempt.
    pub(crate) fn on_attempt_result(
        &mut self,
        id: ClientId,
        call: u64,
        store: u64,
        result: &AttemptResult,
    ) {
        let Some(mut client) = self.clients.remove(&id) else {
            return;
        };
        let current = client
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.call == call);
        if current
            && let Some(attempt) = client.attempt.take()
            && let Some(operation) = client.operation.clone()
        {
            let next = if attempt.step.is_some() {
                self.on_clerk_attempt_result(&mut client, &operation, attempt, store, result)
            } else {
                self.record(&client, &operation, &attempt, result);
                client.decide(attempt.region_id, store, result, &mut self.rng)
            };
            self.schedule_next(&mut client, &operation, next, result);
        }
        self.clients.insert(id, client);
    }

    fn schedule_next(
        &mut self,
        client: &mut Client,
        operation: &ClientOperation,
        next: Next,
        result: &AttemptResult,
    ) {
        let delay = match next {
            Next::Retry(delay) => delay,
            Next::Done | Next::GiveUp => {
                client.operation = None;
                if next == Next::Done
                    && let AttemptResult::Answered(response) = result
                {
                    client.acknowledged += 1;
                    client.last_answer = Some(response.clone());
                }
                let pause = client.workload.as_ref().map(|w| w.pause(&mut self.rng));
                pause.unwrap_or(Duration::ZERO)
            }
        };
        if let (
            Some(workload),
            ClientOperation::Get(key),
            AttemptResult::Answered(RegionResponse::Value(value)),
        ) = (&mut client.workload, operation, result)
        {
            workload.seen = Some((key.clone(), value.clone()));
        }
        self.queue.push(delay, Event::Client { client: client.id });
    }

    /// Adds the result of an attempt to the history.
    pub(crate) fn record(
        &mut self,
        client: &Client,
        operation: &ClientOperation,
        attempt: &Attempt,
        result: &AttemptResult,
    ) {
        let now = self.queue.now().as_micros() as u64;
        let entry = &attempt.entry;
        match result {
            AttemptResult::Answered(response) => match operation.outcomes(&entry.keys, response) {
                Ok(outcomes) => {
                    if let Some(id) = entry.operation {
                        self.history.complete_all(id, outcomes, now);
                    }
                }
                Err(detail) => {
                    let detail = format!("client {}: {detail}", client.id);
                    self.checker.report(Violation::UnexpectedResponse(detail));
                }
            },
            AttemptResult::Refused(error) => {
                if self.is_surprising(error) {
                    let detail = format!("client {}: {operation:?}: {error}", client.id);
                    self.checker.report(Violation::UnexpectedResponse(detail));
                }
                self.retract(entry);
            }
            AttemptResult::Unreachable => self.retract(entry),
            // Writes stay in the history with unknown outcome; reads without an answer show nothing.
            AttemptResult::Unknown(_) if operation.reads() => self.retract(entry),
            AttemptResult::Unknown(_) => {}
        }
    }

    fn retract(&mut self, entry: &HistoryEntry) {
        for id in entry.operation.into_iter().chain(entry.expiry) {
            self.history.retract(id);
        }
    }
}

impl Cluster {
    /// True for refusals that no client should get in this run.
    pub(crate) fn is_surprising(&self, error: &Error) -> bool {
        let moved =
            matches!(error, Error::RegionNotFound { .. }) && self.options.membership_changes;
        let splits = matches!(
            error,
            Error::RegionNotFound { .. }
                | Error::EpochNotMatch { .. }
                | Error::KeyNotInRegion { .. }
        );
        is_surprising(error) && !moved && !(splits && self.counters.splits > 0)
    }
}

/// True for refusals that a client which knows the regions and their members should never get.
fn is_surprising(error: &Error) -> bool {
    match error {
        Error::NotLeader { .. }
        | Error::StaleCommand { .. }
        | Error::ServerIsBusy { .. }
        | Error::ReadIndexNotReady { .. }
        | Error::DeadlineExceeded
        | Error::Cancelled
        | Error::Undetermined { .. }
        | Error::Stopping(_) => false,
        Error::RegionNotFound { .. }
        | Error::KeyNotInRegion { .. }
        | Error::EpochNotMatch { .. }
        | Error::StoreNotMatch { .. }
        | Error::MismatchPeerId { .. }
        | Error::RaftEntryTooLarge { .. }
        | Error::ResponseTooLarge { .. }
        | Error::DiskFull { .. }
        | Error::Invalid(_) => true,
    }
}
