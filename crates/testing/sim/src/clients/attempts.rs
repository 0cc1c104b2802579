//! Records the clients' requests, and checks the results that the production client returns.
//!
//! Without a session, a retry may take effect a second time, so each attempt is a separate
//! operation in the history. It is recorded below the client, even if its caller has stopped
//! waiting. [`check_result`] then ties what the caller saw to those attempts. A write in a session
//! is recorded above the client, as one operation, so a second execution violates linearizability.

use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use strata_proto::metapb::Region;
use strata_proto::stratapb::DataCommand;
use strata_raftstore::{
    CommandOutcome, Error, RegionResponse, Request, RequestBody, RequestHeader,
};

use super::calls::AttemptResult;
use super::operation::ClientOperation;
use super::{Client, ClientId};
use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use strata_checker::history::{Action, OperationId, Outcome};

/// One request without a session.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The action on each key.
    pub actions: Vec<(Bytes, Action)>,
    /// Whether the request was sent on a stream.
    pub is_streamed: bool,
    /// What is known about its effect.
    pub fate: Fate,
}

/// What is known about the effect of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It may have been executed, or may be executed later.
    Unknown,
    /// It will never be executed.
    Refused,
    /// It was executed, with an outcome for each key that the response covers.
    Executed(Vec<Option<Outcome>>),
}

/// An operation in the history that has no outcome yet.
#[derive(Debug)]
pub(super) struct Entry {
    client: ClientId,
    operation: ClientOperation,
    actions: Vec<(Bytes, Action)>,
    /// `None` if the operation touches none of the keys that the history records.
    id: Option<OperationId>,
    /// The expiry of a value with a TTL. No client observes it, so its outcome stays unknown.
    expiry: Option<OperationId>,
    /// If the request is an add, its ID in the checker of counters, `checks::sums`.
    add: Option<u64>,
}

impl Entry {
    pub(super) fn invoke(
        cluster: &mut Cluster,
        client: ClientId,
        operation: ClientOperation,
        region: &Region,
    ) -> Self {
        let now = cluster.now().as_micros() as u64;
        let actions = operation.actions(cluster.options.space, region, &cluster.history_keys);
        let history = &mut cluster.history;
        let id = (!actions.is_empty()).then(|| history.invoke_all(client, actions.clone(), now));
        let expiry = operation.expiry();
        let expiry = expiry.map(|(key, action)| history.invoke(client, key, action, now));
        let add = match &operation {
            ClientOperation::Add(key, amount) => Some(cluster.sums.invoke(key.clone(), *amount)),
            _ => None,
        };
        Entry {
            client,
            operation,
            actions,
            id,
            expiry,
            add,
        }
    }

    pub(super) fn complete(self, cluster: &mut Cluster, response: &RegionResponse) -> Fate {
        let keys = Vec::from_iter(self.actions.into_iter().map(|(key, _)| key));
        match self.operation.outcomes(&keys, response) {
            Ok(outcomes) => {
                if let Some(id) = self.id {
                    let now = cluster.now().as_micros() as u64;
                    cluster.history.complete_all(id, outcomes.clone(), now);
                }
                if let (Some(id), RegionResponse::Written(written)) = (self.add, response)
                    && let [CommandOutcome::Add(result)] = &written[..]
                {
                    cluster.sums.complete(id, result.sum);
                }
                Fate::Executed(outcomes)
            }
            Err(detail) => {
                report(cluster, self.client, &detail);
                Fate::Unknown
            }
        }
    }

    pub(super) fn retract(self, cluster: &mut Cluster) -> Fate {
        for id in self.id.into_iter().chain(self.expiry) {
            cluster.history.retract(id);
        }
        if let Some(id) = self.add {
            cluster.sums.retract(id);
        }
        Fate::Refused
    }
}

/// The content of a client's request.
pub(super) enum Payload {
    /// An operation, which the store confines to this region's range.
    Plain(ClientOperation, Region),
    /// A command that opens a session or belongs to one.
    Session(DataCommand),
}

/// A request that a client is about to send.
pub(super) struct Outgoing {
    pub store: u64,
    pub header: RequestHeader,
    pub payload: Payload,
    pub timeout: Duration,
    pub is_streamed: bool,
}

impl Outgoing {
    /// Records and sends the request. Returns the ID of its call.
    pub(super) fn send(
        self,
        cluster: &mut Cluster,
        client: ClientId,
        reply: oneshot::Sender<AttemptResult>,
    ) -> u64 {
        let mut attempt = InFlight {
            client,
            recorded: None,
            reply,
        };
        let mut record = None;
        let body = match self.payload {
            Payload::Session(command) => RequestBody::Write(vec![command]),
            Payload::Plain(operation, region) => {
                if let ClientOperation::SystemGet(key) = &operation {
                    record = Some(key.clone());
                }
                let body = operation.body(cluster.options.space);
                let entry = Entry::invoke(cluster, client, operation, &region);
                let attempts = &mut Client::of(cluster, client).attempts;
                attempts.push(Attempt {
                    actions: entry.actions.clone(),
                    is_streamed: self.is_streamed,
                    fate: Fate::Unknown,
                });
                attempt.recorded = Some((attempts.len() - 1, entry));
                body
            }
        };
        cluster.counters.streamed_requests += u64::from(self.is_streamed);
        let header = self.header;
        let request = Request { header, body };
        cluster.send_request(Some(attempt), self.store, request, self.timeout, record)
    }
}

/// A client's request that has no result yet.
#[derive(Debug)]
pub(crate) struct InFlight {
    client: ClientId,
    /// Without a session: the index among the client's attempts, and the entry in the history.
    recorded: Option<(usize, Entry)>,
    reply: oneshot::Sender<AttemptResult>,
}

impl InFlight {
    /// Records the result, and passes it to the client if that is still waiting.
    pub(super) fn finish(self, cluster: &mut Cluster, result: AttemptResult) {
        if let AttemptResult::Refused(error) = &result
            && needs_explanation(error)
            && !is_explained(cluster, error)
        {
            let operation = self.recorded.as_ref().map(|(_, entry)| &entry.operation);
            report(cluster, self.client, &format!("{operation:?}: {error}"));
        }
        if let Some((index, entry)) = self.recorded {
            let fate = match &result {
                AttemptResult::Responded(response) => entry.complete(cluster, response),
                AttemptResult::Unknown(_) if !entry.operation.reads() => Fate::Unknown,
                // A read without a response proves nothing, so it is removed too.
                _ => entry.retract(cluster),
            };
            Client::of(cluster, self.client).attempts[index].fate = fate;
        }
        drop(self.reply.send(result));
    }
}

/// Checks the result of a call with these `actions` against the attempts that it made. A store must
/// have returned each outcome, and a failed write of one key must have had no possible effect.
/// A swap, and any write without `may_repeat`, has at most one attempt that may take effect.
pub(super) fn check_result(
    operation: &ClientOperation,
    actions: &[(Bytes, Action)],
    result: &strata_client::Result<RegionResponse>,
    attempts: &[Attempt],
    may_repeat: bool,
) -> Result<(), String> {
    let is_justified = match result {
        Ok(response) => {
            let keys = Vec::from_iter(actions.iter().map(|(key, _)| key.clone()));
            let mut seen = actions.iter().zip(operation.outcomes(&keys, response)?);
            seen.all(|(action, outcome)| {
                outcome.is_none()
                    || attempts
                        .iter()
                        .any(|attempt| attempt.outcome(action) == outcome.as_ref())
            })
        }
        Err(strata_client::Error::Unknown { .. }) => !operation.reads(),
        // A call on several keys may fail after some of its parts have succeeded.
        Err(_) if operation.reads() || actions.len() != 1 => true,
        Err(_) if matches!(operation, ClientOperation::DeleteRange { .. }) => true,
        Err(_) => attempts.iter().all(|attempt| attempt.fate == Fate::Refused),
    };
    let is_single = !operation.reads()
        && (!may_repeat || matches!(operation, ClientOperation::CompareAndSwap { .. }));
    let is_repeated = |action| {
        attempts
            .iter()
            .filter(|one| one.fate != Fate::Refused && one.actions.contains(action))
            .count()
            > 1
    };
    if is_justified && !(is_single && actions.iter().any(is_repeated)) {
        return Ok(());
    }
    Err(format!(
        "{operation:?} returned {result:?} after {attempts:?}"
    ))
}

impl Attempt {
    fn outcome(&self, action: &(Bytes, Action)) -> Option<&Outcome> {
        let Fate::Executed(outcomes) = &self.fate else {
            return None;
        };
        outcomes[self.actions.iter().position(|own| own == action)?].as_ref()
    }
}

pub(super) fn report(cluster: &mut Cluster, client: ClientId, detail: &str) {
    let violation = Violation::UnexpectedResponse(format!("client {client}: {detail}"));
    cluster.checker.report(violation);
}

/// Returns whether the faults and region changes of this run explain a refusal.
fn is_explained(cluster: &Cluster, error: &Error) -> bool {
    let have_ranges_changed = cluster.counters.splits > 0 || cluster.merged_regions() > 0;
    match error {
        Error::RegionNotFound { .. } => cluster.options.membership_changes || have_ranges_changed,
        Error::MismatchPeerId { .. } => cluster.options.membership_changes,
        Error::EpochNotMatch { .. } | Error::KeyNotInRegion { .. } => have_ranges_changed,
        Error::DiskFull { .. } => cluster.has_filled_disk,
        Error::Damaged(_) | Error::Unreadable(_) => cluster.has_corrupted,
        _ => false,
    }
}

/// Returns whether a refusal is unexpected, assuming that the client knows the current regions and
/// their members.
fn needs_explanation(error: &Error) -> bool {
    match error {
        Error::NotLeader { .. }
        | Error::StaleCommand { .. }
        | Error::StaleStamp { .. }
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
