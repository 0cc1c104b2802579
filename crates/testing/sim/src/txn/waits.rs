//! Checks that a rollback cancels the waiting lock requests of its transaction. If a lock request
//! is waiting on a store when the rollback arrives, it must never acquire the lock.
//!
//! By then the client has abandoned the request. If the request acquired the lock, the key would
//! stay locked until the lock expired.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use strata_txn::{Request, Response};

use super::host::Node;
use crate::checks::violation::Violation;

/// A KvPessimisticLock that a store is serving.
pub(super) struct LockRequest {
    start_ts: u64,
    for_update_ts: u64,
    keys: Vec<Bytes>,
    is_cancelled: Mutex<bool>,
}

/// The lock requests of one store.
#[derive(Default)]
pub(super) struct LockRequests(Mutex<Vec<Weak<LockRequest>>>);

/// State that is saved when a request arrives, and checked when it completes.
pub(super) enum Watched {
    Lock(Arc<LockRequest>),
    /// The lock requests that were waiting when the rollback arrived.
    Rollback(Vec<Arc<LockRequest>>),
    Other,
}

impl Node {
    /// Starts tracking a request. Called before the service receives it.
    pub(super) fn watch(&self, request: &Request) -> Watched {
        let mut running = self.lock_requests.0.lock();
        running.retain(|request| request.strong_count() > 0);
        match request {
            Request::PessimisticLock(request) => {
                let request = Arc::new(LockRequest {
                    start_ts: request.start_version,
                    for_update_ts: request.for_update_ts,
                    keys: Vec::from_iter(request.mutations.iter().map(|one| one.key.clone())),
                    is_cancelled: Mutex::new(false),
                });
                running.push(Arc::downgrade(&request));
                Watched::Lock(request)
            }
            Request::PessimisticRollback(rollback) => {
                let (start_ts, mut waiting) = (rollback.start_version, Vec::new());
                let waiters = self.service.lock_waiters();
                for key in &rollback.keys {
                    let mut requests = Vec::from_iter(running.iter().filter_map(Weak::upgrade));
                    requests.retain(|one| one.start_ts == start_ts && one.keys.contains(key));
                    let waits = waiters.iter();
                    let waits = waits.filter(|wait| wait.txn == start_ts && wait.key == key);
                    // The store reports that a transaction is waiting for a key, but not which of
                    // the transaction's requests is waiting. All requests are waiting if the number
                    // of waits equals the number of requests. Track the requests only in that case.
                    if waits.count() == requests.len() {
                        waiting.extend(requests);
                    }
                }
                waiting.retain(|request| request.for_update_ts <= rollback.for_update_ts);
                Watched::Rollback(waiting)
            }
            _ => Watched::Other,
        }
    }

    /// Checks a tracked request after the service has responded.
    pub(super) fn check_waits(&self, watched: Watched, response: &Response) {
        let port = &self.host.port;
        match (watched, response) {
            (Watched::Rollback(waiting), Response::PessimisticRollback(response))
                if response.errors.is_empty() && !waiting.is_empty() =>
            {
                for request in waiting {
                    *request.is_cancelled.lock() = true;
                }
                port.submit(|cluster| cluster.journal().counters.cancelled_waits += 1);
            }
            (Watched::Lock(request), Response::PessimisticLock(response))
                if response.errors.is_empty() && *request.is_cancelled.lock() =>
            {
                let violation = Violation::CancelledWaiterLocked {
                    start_ts: request.start_ts,
                    keys: request.keys.clone(),
                };
                port.submit(move |cluster| cluster.checker.report(violation));
            }
            _ => {}
        }
    }
}
