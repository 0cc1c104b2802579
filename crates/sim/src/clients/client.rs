//! A simulated client: how it chooses a store, and how it reacts to responses.
//!
//! The client behaves like a real client library. It caches the leader of each region. After a
//! refusal, it follows the leader hint, or tries another store if there is no hint. It backs off
//! when the server is busy, and times out if no response arrives. Each attempt is a separate
//! operation in the history, because without a session a retry may take effect a second time. A
//! clerk uses sessions, so all attempts of one of its writes form a single operation
//! ([`clerk`](crate::clients::clerk)).
//!
//! This module only makes decisions. The cluster sends requests, waits and records outcomes
//! (`client_loop`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use strata_client::clerk::course::{Sessions, Step};
use strata_proto::metapb::Region;
use strata_raftstore::{Error, RegionResponse};

use crate::clients::operation::ClientOperation;
use crate::clients::workload::Workload;
use crate::history::OperationId;

/// Backoff before the next attempt when no leader is known.
const LEADERLESS_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(60));

/// Identifies a client.
pub type ClientId = u64;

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

/// What a client does after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The operation is complete. The next operation starts after a pause.
    Done,
    /// The client retries the operation after this delay.
    Retry(Duration),
    /// The client abandons the operation, whose outcome stays unknown.
    Abandon,
}

/// The operations that were added to the history for one attempt.
#[derive(Debug)]
pub(crate) struct HistoryEntry {
    /// The keys that the attempt touches, in the order of [`ClientOperation::actions`].
    pub keys: Vec<bytes::Bytes>,
    /// The ID of the operation in the history, or `None` if the attempt touches none of the keys
    /// that the history records.
    pub operation: Option<OperationId>,
    /// For a value with a TTL, the operation that represents its expiry.
    pub expiry: Option<OperationId>,
}

/// An attempt that is waiting for its response.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub call: u64,
    pub region_id: u64,
    pub entry: HistoryEntry,
    /// For a clerk, the session step that this attempt performs.
    pub step: Option<Step>,
}

/// A client and its current operation.
#[derive(Debug)]
pub(crate) struct Client {
    pub id: ClientId,
    /// Operations that are executed before the workload's operations.
    pub queue: VecDeque<ClientOperation>,
    /// The source of further operations.
    pub workload: Option<Workload>,
    /// The current operation.
    pub operation: Option<ClientOperation>,
    pub attempt: Option<Attempt>,
    /// Number of attempts of the current operation so far.
    pub tries: u32,
    /// The store of the last known leader, by region.
    pub leaders: BTreeMap<u64, u64>,
    /// Number of acknowledged operations.
    pub acknowledged: u64,
    /// Response to the last acknowledged operation.
    pub last_response: Option<RegionResponse>,
    /// If true, the client abandons an operation with 50% probability when its outcome is unknown.
    /// If false, the client retries every operation until it is acknowledged.
    pub may_abandon: bool,
    /// The sessions of a clerk; `None` for other clients.
    pub clerk: Option<Sessions>,
    /// The history entry of a clerk's current operation, kept here between attempts so that retries
    /// reuse it.
    pub entry: Option<HistoryEntry>,
}

impl Client {
    pub(crate) fn new(id: ClientId, workload: Option<Workload>) -> Self {
        let workload_given = workload.is_some();
        Client {
            id,
            queue: VecDeque::new(),
            workload,
            operation: None,
            attempt: None,
            tries: 0,
            leaders: BTreeMap::new(),
            acknowledged: 0,
            last_response: None,
            may_abandon: workload_given,
            clerk: None,
            entry: None,
        }
    }

    /// Returns whether the client has no current or queued operation, and its workload has ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.operation.is_none() && self.queue.is_empty() && self.workload.is_none()
    }

    /// Chooses the store for a request. This is the region's known leader, unless `any_replica` is
    /// set or no leader is known. In those cases, it is a random store from `stores`.
    pub(crate) fn target(
        &self,
        region: &Region,
        stores: &[u64],
        any_replica: bool,
        rng: &mut ChaCha8Rng,
    ) -> u64 {
        let known = self
            .leaders
            .get(&region.id)
            .copied()
            .filter(|_| !any_replica);
        known.unwrap_or_else(|| stores[rng.random_range(0..stores.len())])
    }

    /// Updates the known leader from a result, and decides what to do next.
    pub(crate) fn decide(
        &mut self,
        region_id: u64,
        asked: u64,
        result: &AttemptResult,
        rng: &mut ChaCha8Rng,
    ) -> Next {
        let backoff = crate::world::network::between(rng, LEADERLESS_BACKOFF);
        match result {
            AttemptResult::Responded(_) => {
                self.leaders.entry(region_id).or_insert(asked);
                Next::Done
            }
            AttemptResult::Unreachable => {
                self.forget(region_id, asked);
                Next::Retry(backoff)
            }
            AttemptResult::Unknown(_) => {
                self.forget(region_id, asked);
                if self.may_abandon && rng.random() {
                    Next::Abandon
                } else {
                    Next::Retry(backoff)
                }
            }
            AttemptResult::Refused(error) => match error {
                Error::NotLeader {
                    leader: Some(leader),
                    ..
                } => {
                    self.leaders.insert(region_id, leader.store_id);
                    Next::Retry(backoff / 10)
                }
                Error::NotLeader { leader: None, .. }
                | Error::ReadIndexNotReady { .. }
                | Error::Damaged(_)
                | Error::Unreadable(_) => {
                    self.forget(region_id, asked);
                    Next::Retry(backoff)
                }
                Error::ServerIsBusy { backoff_ms, .. } => {
                    Next::Retry(Duration::from_millis(*backoff_ms) / 4 + backoff)
                }
                Error::StaleCommand { .. } => Next::Retry(backoff / 10),
                Error::Cancelled | Error::DeadlineExceeded | Error::RegionNotFound { .. } => {
                    self.forget(region_id, asked);
                    Next::Retry(backoff)
                }
                Error::KeyNotInRegion { .. }
                | Error::EpochNotMatch { .. }
                | Error::StoreNotMatch { .. }
                | Error::MismatchPeerId { .. }
                | Error::RaftEntryTooLarge { .. }
                | Error::ResponseTooLarge { .. }
                | Error::DiskFull { .. }
                | Error::Undetermined { .. }
                | Error::Invalid(_)
                | Error::Stopping(_) => Next::Retry(backoff),
            },
        }
    }

    fn forget(&mut self, region_id: u64, asked: u64) {
        if self.leaders.get(&region_id) == Some(&asked) {
            self.leaders.remove(&region_id);
        }
    }
}
