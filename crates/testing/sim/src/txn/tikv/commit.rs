//! Imitates how the published TiKV clients commit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use strata_client::Route;
use strata_client::internal::backend::{Failure, Request, Response};
use strata_proto::kvrpcpb::prewrite_request::PessimisticAction;
use strata_proto::kvrpcpb::{BatchRollbackRequest, CleanupRequest, PessimisticLockResponse};

use super::{is_pessimistic, keys_in};
use crate::txn::backend::SimBackend;

impl SimBackend {
    /// Rolls back the keys region by region, in the given order, and continues after errors, as
    /// TiKV's Rust client does. Returns whether any store reported a successful rollback.
    pub(in crate::txn) async fn roll_back_all(
        &self,
        start_version: u64,
        mut keys: Vec<Bytes>,
        uses_cleanup: bool,
    ) -> bool {
        self.journal.lock().live.exempt(start_version);
        let mut is_rolled_back = false;
        while let Some(key) = keys.first().cloned() {
            let request = |route: &_, context| match uses_cleanup {
                true => Request::Cleanup(CleanupRequest {
                    context,
                    key: key.clone(),
                    start_version,
                    current_ts: 0,
                }),
                false => Request::BatchRollback(BatchRollbackRequest {
                    context,
                    start_version,
                    keys: keys_in(route, &keys),
                }),
            };
            let mut sent = vec![key.clone()];
            match self.send_direct(&key, request).await {
                Some((route, Response::BatchRollback(response))) => {
                    sent = keys_in(&route, &keys);
                    is_rolled_back |= response.error.is_none();
                }
                Some((_, Response::Cleanup(response))) => {
                    self.journal.lock().counters.cleanups += 1;
                    is_rolled_back |= response.error.is_none() && response.commit_version == 0;
                }
                _ => {}
            }
            keys.retain(|key| !sent.contains(key));
        }
        is_rolled_back
    }

    /// Makes the production client write this key without taking a pessimistic lock, like `Set` in
    /// TiKV's Go client.
    pub(in crate::txn) fn skip_lock(&self, start_ts: u64, key: Bytes) {
        self.unlocked.lock().insert((start_ts, key));
    }

    fn is_unlocked(&self, start_ts: u64, key: &Bytes) -> bool {
        self.unlocked.lock().contains(&(start_ts, key.clone()))
    }

    /// Sends a request of the production client, and reacts to conflicting locks as the published
    /// clients do.
    pub(in crate::txn) async fn send_as_tikv(
        &self,
        route: &Arc<Route>,
        mut request: Request,
        timeout: Duration,
    ) -> Result<Response, Failure> {
        let mut has_unlocked = false;
        match &mut request {
            Request::PessimisticLock(lock)
                if self.is_unlocked(lock.start_version, &lock.mutations[0].key) =>
            {
                return Ok(Response::PessimisticLock(PessimisticLockResponse::default()));
            }
            Request::Prewrite(prewrite) => {
                let actions = prewrite.pessimistic_actions.iter_mut();
                for (action, mutation) in actions.zip(&prewrite.mutations) {
                    if self.is_unlocked(prewrite.start_version, &mutation.key) {
                        *action = PessimisticAction::SkipPessimisticCheck.into();
                        has_unlocked = true;
                    }
                }
            }
            _ => {}
        }
        let response = self.deliver(route, request, timeout).await?;
        let errors = match &response {
            Response::Prewrite(response) => &response.errors[..],
            Response::PessimisticLock(response) => &response.errors[..],
            _ => &[],
        };
        let only_locks = errors.iter().all(|error| error.locked.is_some());
        let first = errors.first().filter(|_| only_locks);
        let Some(lock) = first.and_then(|error| error.locked.as_ref()) else {
            return Ok(response);
        };
        if has_unlocked && self.is_live(lock).await == Some(true) {
            // This prewrite includes a key without a pessimistic lock, and has encountered a live
            // transaction's lock. Like TiKV's Go client, retry instead of aborting.
            self.journal.lock().counters.unlocked_retries += 1;
            return Err(Failure::Retry("an unlocked key is locked".to_owned()));
        }
        if self.behaviors.resolves_regions && is_pessimistic(lock) {
            self.resolve_region(lock).await;
        }
        Ok(response)
    }
}
