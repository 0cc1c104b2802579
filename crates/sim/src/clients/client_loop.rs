//! The loop of each client: choose an operation, send attempts, record the outcome.
//!
//! 1. The client takes an operation from its queue or workload, adds it to the history and sends a
//!    request.
//! 2. The outcome is added to the history, and the client decides how to continue
//!    ([`client`](crate::clients::client)).
//!
//! A test can also execute a single operation. The simulator then creates a new client, which runs
//! the same loop.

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
    /// Adds a client with a workload, and starts it immediately.
    pub fn add_client(&mut self, workload: Workload) -> ClientId {
        let client = self.new_client(Some(workload));
        self.start_client(client)
    }

    pub(crate) fn new_client(&self, workload: Option<Workload>) -> Client {
        Client::new(self.clients.len() as u64 + 1, workload)
    }

    /// Registers a client and the keys of its workload, and starts the client immediately.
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

    /// Ends all workloads. Clients still finish their current operations.
    pub fn stop_clients(&mut self) {
        for client in self.clients.values_mut() {
            client.workload = None;
        }
    }

    /// Returns whether all clients have finished.
    #[must_use]
    pub fn clients_are_idle(&self) -> bool {
        self.clients.values().all(Client::is_idle)
    }

    /// Returns the number of acknowledged operations of all clients.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.clients
            .values()
            .map(|client| client.acknowledged)
            .sum()
    }

    /// Executes one operation through a new client, retrying until it is acknowledged. Returns
    /// `None` if it is not acknowledged within `limit`.
    pub fn execute(
        &mut self,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        let client = self.new_client(None);
        self.execute_by(client, operation, limit)
    }

    /// Like [`Cluster::execute`], but the client initially assumes that `store` leads the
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
        client.last_response.take().filter(|_| finished)
    }

    /// Puts a value, with retries for up to 20 s.
    ///
    /// # Panics
    /// If the put was not acknowledged.
    pub fn put(&mut self, key: &str, value: &str) {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        self.must(ClientOperation::Put(key, value));
    }

    /// Gets a value, with retries for up to 20 s.
    ///
    /// # Panics
    /// If there was no response.
    pub fn get(&mut self, key: &str) -> Option<Bytes> {
        match self.must(ClientOperation::Get(key.to_owned().into())) {
            RegionResponse::Value(value) => value,
            other => panic!("{other:?} is not a response to a get"),
        }
    }

    /// Executes an operation, with retries for up to 20 s.
    ///
    /// # Panics
    /// If the operation was not acknowledged.
    pub fn must(&mut self, operation: ClientOperation) -> RegionResponse {
        let shown = format!("{operation:?}");
        self.execute(operation, Duration::from_secs(20))
            .unwrap_or_else(|| panic!("{shown} was not acknowledged\n{}", self.trace))
    }

    /// Starts a client's next attempt, unless it is waiting for a response or has nothing to do.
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
                // Omit the peer if membership can change, because the client's peer IDs may be
                // stale.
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

    /// Returns the request of the next attempt, with its history entry.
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
        let entry = self.add_to_history(client.id, operation, region);
        (None, operation.body(self.options.space), entry)
    }

    /// Adds an attempt to the history, as one atomic step on all its keys.
    pub(crate) fn add_to_history(
        &mut self,
        client: ClientId,
        operation: &ClientOperation,
        region: &Region,
    ) -> HistoryEntry {
        let now = self.queue.now().as_micros() as u64;
        let actions = operation.actions(self.options.space, region, &self.history_keys);
        let keys = actions.iter().map(|(key, _)| key.clone()).collect();
        let entry = (!actions.is_empty()).then(|| self.history.invoke_all(client, actions, now));
        // No client observes when a value expires, so the outcome of the expiry stays unknown.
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
            Next::Done | Next::Abandon => {
                client.operation = None;
                if next == Next::Done
                    && let AttemptResult::Responded(response) = result
                {
                    client.acknowledged += 1;
                    client.last_response = Some(response.clone());
                }
                let pause = client.workload.as_ref().map(|w| w.pause(&mut self.rng));
                pause.unwrap_or(Duration::ZERO)
            }
        };
        if let (
            Some(workload),
            ClientOperation::Get(key),
            AttemptResult::Responded(RegionResponse::Value(value)),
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
            AttemptResult::Responded(response) => match operation.outcomes(&entry.keys, response) {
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
                if self.is_unexpected(error) {
                    let detail = format!("client {}: {operation:?}: {error}", client.id);
                    self.checker.report(Violation::UnexpectedResponse(detail));
                }
                self.retract(entry);
            }
            AttemptResult::Unreachable => self.retract(entry),
            // A read without a response proves nothing, so it is removed. A write stays in the
            // history with an unknown outcome.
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
    /// Returns whether a refusal is unexpected, given the faults and region changes of this run.
    pub(crate) fn is_unexpected(&self, error: &Error) -> bool {
        let moved =
            matches!(error, Error::RegionNotFound { .. }) && self.options.membership_changes;
        let splits = matches!(
            error,
            Error::RegionNotFound { .. }
                | Error::EpochNotMatch { .. }
                | Error::KeyNotInRegion { .. }
        );
        let is_full = matches!(error, Error::DiskFull { .. }) && self.has_filled_disk;
        let is_damaged =
            matches!(error, Error::Damaged(_) | Error::Unreadable(_)) && self.has_corrupted;
        let have_ranges_changed = self.counters.splits > 0 || self.merged_regions() > 0;
        let is_explained = moved || is_full || is_damaged || (splits && have_ranges_changed);
        is_unexpected(error) && !is_explained
    }
}

/// Returns whether a refusal is unexpected, assuming that the client knows the current regions and
/// their members.
fn is_unexpected(error: &Error) -> bool {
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
        | Error::Damaged(_)
        | Error::Unreadable(_)
        | Error::Invalid(_) => true,
    }
}
