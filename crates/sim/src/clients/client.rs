//! A simulated client: how it chooses a store, and how it reacts to answers.
//!
//! It behaves as client libraries do. It remembers the leader of each region and follows the leader that
//! a refusal names; without one it tries another store. It backs off when the server is busy, and gives
//! an attempt up when no answer comes. Each attempt is an operation of its own in the history, since
//! without a session a retry may take effect a second time. All attempts of a clerk in a session are one
//! operation ([`clerk`](crate::clients::clerk)).
//!
//! This module only decides; the cluster sends, waits and records (`client_loop`).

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
    /// The store answered.
    Answered(RegionResponse),
    /// The store refused. The request has no effect, now or later.
    Refused(Error),
    /// The store was down. The request has no effect, now or later.
    Unreachable,
    /// The outcome is unknown: the store said so, or did not answer.
    Unknown(Option<Error>),
}

impl AttemptResult {
    /// The result that a store's reply means.
    #[must_use]
    pub fn of(result: Result<RegionResponse, Error>) -> Self {
        match result {
            Ok(response) => AttemptResult::Answered(response),
            Err(error @ Error::Undetermined { .. }) => AttemptResult::Unknown(Some(error)),
            Err(error) => AttemptResult::Refused(error),
        }
    }
}

/// What a client does after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The operation is done. The next one follows after a pause.
    Done,
    /// The client retries the operation after this time.
    Retry(Duration),
    /// The client gives the operation up, with unknown outcome.
    GiveUp,
}

/// An attempt's operations in the history.
#[derive(Debug)]
pub(crate) struct HistoryEntry {
    /// The keys that it touches, in the order of [`ClientOperation::actions`].
    pub keys: Vec<bytes::Bytes>,
    /// `None` if it touches no key that the history records.
    pub operation: Option<OperationId>,
    /// The later removal of a value that expires.
    pub expiry: Option<OperationId>,
}

/// An attempt that waits for its answer.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub call: u64,
    pub region_id: u64,
    pub entry: HistoryEntry,
    /// The step of a clerk's session that it does.
    pub step: Option<Step>,
}

/// A client and its present operation.
#[derive(Debug)]
pub(crate) struct Client {
    pub id: ClientId,
    /// Operations to be done before those of the workload.
    pub queue: VecDeque<ClientOperation>,
    /// The source of further operations.
    pub workload: Option<Workload>,
    /// The present operation.
    pub operation: Option<ClientOperation>,
    pub attempt: Option<Attempt>,
    /// Attempts of the operation so far.
    pub tries: u32,
    /// By region: the store of the last known leader.
    pub leaders: BTreeMap<u64, u64>,
    /// Number of acknowledged operations.
    pub acknowledged: u64,
    /// Answer to the last acknowledged operation.
    pub last_answer: Option<RegionResponse>,
    /// True: gives up half of the operations with unknown outcome. False: retries every operation until it
    /// is acknowledged.
    pub gives_up: bool,
    /// The sessions of a clerk; `None` for other clients.
    pub clerk: Option<Sessions>,
    /// The history entry of a clerk's operation, between two attempts.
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
            last_answer: None,
            gives_up: workload_given,
            clerk: None,
            entry: None,
        }
    }

    /// True if the client has no operation, and its queue and workload have ended.
    pub(crate) fn is_idle(&self) -> bool {
        self.operation.is_none() && self.queue.is_empty() && self.workload.is_none()
    }

    /// The store to ask: the known leader of the region, or a random one of `stores`.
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

    /// Updates the known leader from a result, and decides what follows.
    pub(crate) fn decide(
        &mut self,
        region_id: u64,
        asked: u64,
        result: &AttemptResult,
        rng: &mut ChaCha8Rng,
    ) -> Next {
        let backoff = crate::world::network::between(rng, LEADERLESS_BACKOFF);
        match result {
            AttemptResult::Answered(_) => {
                self.leaders.entry(region_id).or_insert(asked);
                Next::Done
            }
            AttemptResult::Unreachable => {
                self.forget(region_id, asked);
                Next::Retry(backoff)
            }
            AttemptResult::Unknown(_) => {
                self.forget(region_id, asked);
                if self.gives_up && rng.random() {
                    Next::GiveUp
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
                Error::NotLeader { leader: None, .. } | Error::ReadIndexNotReady { .. } => {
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
