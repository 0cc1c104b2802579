//! Clerks: clients whose writes are executed exactly once, however often they are sent.
//!
//! The production clerk ([`strata_client`]) decides what to send, and this module sends it. All
//! attempts of a write form one operation in the history, so a write that is executed twice
//! violates linearizability. If the clerk reports an unknown outcome, the write stays incomplete in
//! the history.

use std::time::Duration;

use strata_client::clerk::course::{Course, Met, Step};
use strata_proto::stratapb::{
    DataCommand, OpenSessionCommand, SessionOperation, data_command::Body,
};
use strata_raftstore::{CommandOutcome, RegionResponse, RequestBody};

use crate::checks::violation::Violation;
use crate::clients::client::{Attempt, AttemptResult, Client, ClientId, HistoryEntry, Next};
use crate::clients::operation::ClientOperation;
use crate::clients::workload::Workload;
use crate::cluster::{Cluster, Event};

impl Cluster {
    /// Adds a clerk. It starts immediately if it has a workload, and otherwise waits for
    /// [`Cluster::order`].
    pub fn add_clerk(&mut self, workload: Option<Workload>) -> ClientId {
        let mut client = self.new_client(workload);
        client.clerk = Some(Default::default());
        self.start_client(client)
    }

    /// Queues an operation for a clerk.
    ///
    /// # Panics
    /// If there is no such client.
    pub fn order(&mut self, client: ClientId, operation: ClientOperation) {
        let ordered = self.clients.get_mut(&client);
        let ordered = ordered.unwrap_or_else(|| panic!("no client {client}"));
        ordered.queue.push_back(operation);
        self.queue.push(Duration::ZERO, Event::Client { client });
    }

    /// Returns whether a client has finished all queued operations.
    ///
    /// # Panics
    /// If there is no such client.
    #[must_use]
    pub fn has_finished(&self, client: ClientId) -> bool {
        self.clients[&client].is_idle()
    }

    /// Returns the response to the last acknowledged operation of a client.
    ///
    /// # Panics
    /// If there is no such client.
    #[must_use]
    pub fn last_response(&self, client: ClientId) -> Option<&RegionResponse> {
        self.clients[&client].last_response.as_ref()
    }

    /// Handles the result of a clerk's attempt.
    pub(crate) fn on_clerk_attempt_result(
        &mut self,
        client: &mut Client,
        operation: &ClientOperation,
        attempt: Attempt,
        store: u64,
        result: &AttemptResult,
    ) -> Next {
        if let AttemptResult::Refused(error) = result
            && self.is_unexpected(error)
        {
            let detail = format!("clerk {}: {operation:?}: {error}", client.id);
            self.checker.report(Violation::UnexpectedResponse(detail));
        }
        let region_id = attempt.region_id;
        // A clerk follows leaders and backs off as other clients do.
        let pause = match client.decide(region_id, store, result, &mut self.rng) {
            Next::Retry(pause) => pause,
            Next::Done | Next::Abandon => Duration::ZERO,
        };
        let sessions = client
            .clerk
            .as_mut()
            .expect("only a clerk has attempts in sessions");
        if attempt.step == Some(Step::Open) {
            if let AttemptResult::Responded(RegionResponse::Written(outcomes)) = result
                && let [CommandOutcome::SessionOpened(id)] = &outcomes[..]
            {
                sessions.on_opened(region_id, id.clone());
            }
            client.entry = Some(attempt.entry);
            return Next::Retry(pause);
        }
        match sessions.on_met(classify(result)) {
            Course::Done => {
                self.record(client, operation, &attempt, result);
                Next::Done
            }
            Course::Again => {
                client.entry = Some(attempt.entry);
                Next::Retry(pause)
            }
            Course::Unknown => Next::Abandon,
            Course::Broken => {
                let detail = format!("clerk {}: {operation:?}: {result:?}", client.id);
                self.checker.report(Violation::UnexpectedResponse(detail));
                Next::Abandon
            }
        }
    }

    /// Returns the clerk's next session step for an operation, the request for that step, and the
    /// operation's history entry.
    pub(crate) fn prepare_clerk_attempt(
        &mut self,
        client: &mut Client,
        operation: &ClientOperation,
    ) -> (Step, RequestBody, HistoryEntry) {
        let region = self.region_for(operation).clone();
        let entry = match client.entry.take() {
            Some(entry) => entry,
            None => self.add_to_history(client.id, operation, &region),
        };
        let sessions = client.clerk.as_mut().expect("called for a clerk");
        if client.tries == 1 {
            sessions.begin();
        }
        let step = sessions.next(region.id);
        let body = match &step {
            Step::Open => RequestBody::Write(vec![DataCommand {
                session: None,
                body: Some(Body::OpenSession(OpenSessionCommand::default())),
            }]),
            Step::Execute {
                session_id,
                sequence,
            } => {
                let operation_of_session = SessionOperation {
                    session_id: session_id.clone(),
                    sequence: *sequence,
                    ..SessionOperation::default()
                };
                in_session(operation.body(self.options.space), operation_of_session)
            }
        };
        (step, body, entry)
    }
}

/// Returns whether a clerk executes the operation in a session.
pub(crate) fn needs_session(operation: &ClientOperation) -> bool {
    !operation.reads()
        && !matches!(
            operation,
            ClientOperation::SystemPut(..) | ClientOperation::SystemGet(_)
        )
}

fn in_session(body: RequestBody, operation: SessionOperation) -> RequestBody {
    match body {
        RequestBody::Write(mut commands) => {
            assert_eq!(commands.len(), 1, "an operation is one command");
            commands[0].session = Some(operation);
            RequestBody::Write(commands)
        }
        other => panic!("{other:?} is not a session operation"),
    }
}

fn classify(result: &AttemptResult) -> Met {
    match result {
        AttemptResult::Responded(RegionResponse::Written(outcomes)) => match &outcomes[..] {
            [CommandOutcome::SessionExpired] => Met::Expired,
            [CommandOutcome::SequenceMismatch { .. }] => Met::OutOfOrder,
            _ => Met::Executed,
        },
        AttemptResult::Responded(_) => Met::Executed,
        AttemptResult::Refused(_) | AttemptResult::Unreachable => Met::Refused,
        AttemptResult::Unknown(_) => Met::Lost,
    }
}
