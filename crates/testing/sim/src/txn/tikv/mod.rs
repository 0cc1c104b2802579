//! Imitates behaviors of the published TiKV clients (Go and Rust) that our own production client
//! does not have. The stores must stay correct with these clients too.
//!
//! | module | behavior |
//! |---|---|
//! | `commit` | rolls back after an unknown outcome; writes keys that a pessimistic transaction has not locked |
//! | `locks` | leaves locks that name a former primary key; resolves a whole region on encountering such a lock |
//! | `gc` | runs its own garbage collection |
//!
//! These modules send requests directly, or alter the production client's requests in its backend.
//! Keys here include the prefix of their API version. A function returns `None` if a fault or an
//! error interrupted it.

mod commit;
mod gc;
mod locks;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use strata_client::Route;
use strata_client::internal::backend::{Backend, Position, Request, Response};
use strata_client::txn::ApiVersion;
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{self, CheckTxnStatusRequest, CheckTxnStatusResponse, Context};
use strata_proto::kvrpcpb::{LockInfo, Op};

use super::backend::{ATTEMPT_TIMEOUT, SimBackend};

/// Maximum number of attempts of a direct request, and the pause between attempts.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Selects the behaviors of the published TiKV clients that the simulated clients imitate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TikvBehaviors {
    /// Clients roll back all keys after a commit with an unknown outcome.
    pub rolls_back_unknown: bool,
    /// Clients leave stale pessimistic locks behind. A client that encounters such a lock resolves
    /// all locks of that transaction in the region.
    pub resolves_regions: bool,
    /// Clients stop waiting for a lock, and roll back while their lock request is still waiting on
    /// the store.
    pub abandons_waits: bool,
    /// Pessimistic transactions write keys without locking them.
    pub writes_unlocked: bool,
    /// Clients request a safe point, and resolve all older locks.
    pub collects_garbage: bool,
}

fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

/// Returns the keys that lie in the route's region.
fn keys_in(route: &Route, keys: &[Bytes]) -> Vec<Bytes> {
    let inside = keys.iter().filter(|key| route.contains(&encode(key)));
    inside.cloned().collect()
}

impl SimBackend {
    /// Sends a request to the region of a key, and retries on region errors.
    async fn send_direct(
        &self,
        key: &[u8],
        request: impl Fn(&Route, Option<Context>) -> Request,
    ) -> Option<(Arc<Route>, Response)> {
        let api_version = match self.api {
            ApiVersion::V1 => kvrpcpb::ApiVersion::V1,
            _ => kvrpcpb::ApiVersion::V2,
        };
        for _ in 0..ATTEMPTS_MAX {
            let position = Position::At(encode(key).into());
            if let Ok(route) = self.locate(position, ATTEMPT_TIMEOUT).await {
                let context = Context {
                    region_id: route.region.id,
                    region_epoch: route.region.region_epoch,
                    peer: Some(route.leader),
                    api_version: api_version.into(),
                    ..Context::default()
                };
                let request = request(&route, Some(context));
                if let Ok(response) = self.deliver(&route, request, ATTEMPT_TIMEOUT).await {
                    return Some((route, response));
                }
            }
            self.port.sleep(RETRY_PAUSE).await;
        }
        None
    }

    /// Checks the status of a lock's transaction at the key that the lock names as its primary.
    async fn status(
        &self,
        lock: &LockInfo,
        current_ts: u64,
        force_sync_commit: bool,
    ) -> Option<CheckTxnStatusResponse> {
        let request = |_: &_, context| {
            Request::CheckTxnStatus(CheckTxnStatusRequest {
                context,
                primary_key: lock.primary_lock.clone(),
                lock_ts: lock.lock_version,
                current_ts,
                rollback_if_not_exist: has_expired(lock, current_ts),
                force_sync_commit,
                resolving_pessimistic_lock: is_pessimistic(lock),
                verify_is_primary: true,
                ..CheckTxnStatusRequest::default()
            })
        };
        match self.send_direct(&lock.primary_lock, request).await? {
            (_, Response::CheckTxnStatus(status)) if status.error.is_none() => Some(status),
            _ => None,
        }
    }
}

fn has_expired(lock: &LockInfo, current_ts: u64) -> bool {
    super::live::has_expired(lock.lock_version, lock.lock_ttl, current_ts)
}
