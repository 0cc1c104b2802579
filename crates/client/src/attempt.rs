//! Sends one request to a region's leader and handles the result.
//!
//! ```text
//! route (cache, else scheduler) -> address (cache, else scheduler) -> request
//!     response      -> done
//!     region error  -> `reaction`: update the cache, back off, retry
//!     no such store -> not sent: drop the route, back off, retry
//!     no connection -> not sent: drop the route, back off, retry
//!     other status  -> read: retry; write: outcome unknown, retry only if allowed
//! ```
//!
//! After a failure, the next attempt prefers another replica. That replica is either the leader
//! itself, or can redirect the client to the leader.

use crate::abandoned::AbandonedWrites;
use crate::budget::RetryBudget;
use crate::cache::{Cache, Route, contains};
use crate::call::{Call, GRACE};
use crate::environment::http_client;
use crate::reaction::{self, Reaction};
use crate::rpc::{self, is_final};
use crate::stamps::Stamps;
use crate::streams::Streams;
use crate::{Error, Result, Scheduler, channels};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::{HTTP_SOURCE, errorpb, kvrpcpb, metapb, stratapb};

/// Number of leader hints that an operation follows without backing off. The limit prevents a busy
/// loop between two nodes that each name the other as leader.
const HINTS_WITHOUT_BACKOFF: u32 = 2;

/// Whether a request may be retried after its response was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A request that changes nothing, so it is always retried.
    Read,
    /// A write that has no further effect once it has been executed, such as one in a session.
    RepeatableWrite,
    /// A write that may be retried, but whose lost attempts must be revoked (`stamps`).
    StampedWrite,
    /// A write that must not be retried if it may have been executed.
    SingleWrite,
}

/// Access to the error fields that responses to raw calls have in common.
pub(crate) trait StoreResponse {
    /// Removes and returns the region error.
    fn take_region_error(&mut self) -> Option<errorpb::Error>;
    /// Returns the reason why the request was refused, or an empty string if it was accepted.
    fn refusal(&self) -> &str;
}

macro_rules! impl_store_response {
    ($($name:path),*) => {
        $(impl StoreResponse for $name {
            fn take_region_error(&mut self) -> Option<errorpb::Error> {
                self.region_error.take()
            }
            fn refusal(&self) -> &str {
                &self.error
            }
        })*
    };
}

macro_rules! impl_store_response_without_refusal {
    ($($name:ident),*) => {
        $(impl StoreResponse for kvrpcpb::$name {
            fn take_region_error(&mut self) -> Option<errorpb::Error> {
                self.region_error.take()
            }
            fn refusal(&self) -> &str {
                ""
            }
        })*
    };
}

impl_store_response!(
    kvrpcpb::RawGetResponse,
    kvrpcpb::RawGetKeyTtlResponse,
    kvrpcpb::RawPutResponse,
    kvrpcpb::RawBatchPutResponse,
    kvrpcpb::RawDeleteResponse,
    kvrpcpb::RawBatchDeleteResponse,
    kvrpcpb::RawDeleteRangeResponse,
    kvrpcpb::RawCompareAndSwapResponse,
    kvrpcpb::RawChecksumResponse,
    stratapb::OpenSessionResponse,
    stratapb::ExecuteResponse,
    stratapb::ChangesResponse,
    stratapb::DumpResponse,
    stratapb::LoadResponse
);
impl_store_response_without_refusal!(RawBatchGetResponse, RawScanResponse);

/// The scheduler client and region cache that clones of a client share.
pub(crate) struct Core {
    pub(crate) scheduler: Scheduler,
    pub(crate) cache: Cache,
    pub(crate) streams: Streams,
    stamps: Stamps,
    pub(crate) abandoned: AbandonedWrites,
    /// Counts the single-key calls in flight, each of which holds a clone.
    pub(crate) raw_calls: Arc<()>,
    /// The average row size of the last scan, which determines the size of the next scan's first
    /// page. Index 0 is for scans with values, and index 1 for keys-only scans. Each element holds
    /// the size in bytes plus one, so that zero means "no scan yet".
    row_bytes: [AtomicUsize; 2],
}

/// Why an attempt failed.
enum Failed {
    /// The store returned a region error.
    Region(Box<errorpb::Error>),
    /// The gRPC call failed.
    Status(tonic::Status),
    /// No response arrived within this timeout plus [`GRACE`].
    Timeout(Duration),
    /// The operation's deadline passed while a large message was making progress.
    SlowTransfer,
}

/// Minimum request timeout whose expiry marks a store as unresponsive. Shorter timeouts occur near
/// an operation's deadline, and can expire even if the store is healthy.
const SILENCE_MIN: Duration = Duration::from_millis(100);

impl Failed {
    /// Returns whether the request may have been executed, or may still be.
    fn is_lost(&self) -> bool {
        match self {
            Failed::Region(error) => error.undetermined_result.is_some(),
            Failed::Status(status) => !rpc::was_never_sent(status),
            Failed::Timeout(_) | Failed::SlowTransfer => true,
        }
    }

    /// Returns whether the store seems to be down, frozen or unreachable.
    fn is_silence(&self) -> bool {
        match self {
            Failed::Region(_) | Failed::SlowTransfer => false,
            Failed::Status(status) => rpc::was_never_sent(status),
            Failed::Timeout(time) => *time >= SILENCE_MIN,
        }
    }
}

impl Core {
    pub(crate) fn new(scheduler: Scheduler) -> Self {
        Self {
            cache: Cache::new(scheduler.environment().clone()),
            streams: Streams::new(scheduler.environment().clone()),
            scheduler,
            stamps: Stamps::default(),
            abandoned: AbandonedWrites::default(),
            raw_calls: Arc::default(),
            row_bytes: Default::default(),
        }
    }

    /// Returns the average row size in bytes of this client's last scan of the given kind.
    pub(crate) fn row_bytes(&self, keys_only: bool) -> Option<usize> {
        self.row_bytes[usize::from(keys_only)]
            .load(Ordering::Relaxed)
            .checked_sub(1)
    }

    pub(crate) fn remember_row_bytes(&self, keys_only: bool, bytes: usize) {
        self.row_bytes[usize::from(keys_only)].store(bytes.saturating_add(1), Ordering::Relaxed);
    }

    /// Looks up the address of the route's leader. Backs off and returns `None` if the scheduler
    /// does not know the store.
    async fn find_address(
        &self,
        route: &Arc<Route>,
        budget: &mut RetryBudget,
    ) -> Result<Option<Arc<str>>> {
        let store_id = route.leader.store_id;
        let found = self.scheduler.store_within(store_id, budget).await;
        let found = found.inspect(|store| self.scheduler.nodes().learn(&store.address));
        match found.and_then(|store| channels::normalize(&store.address)) {
            Ok(address) => Ok(Some(self.cache.set_address(store_id, &address))),
            // The store's address is unavailable: either the route is wrong, or the store is new
            // and the scheduler does not know it yet.
            Err(
                error @ (Error::NotFound(_) | Error::Scheduler { .. } | Error::BadEndpoint { .. }),
            ) => {
                self.cache.on_failure(route);
                budget.note(format!("region {}: {error}", route.region.id));
                budget.next_attempt(Duration::ZERO)?;
                budget.pause(Duration::ZERO).await;
                Ok(None)
            }
            Err(error) => Err(budget.final_error(error)),
        }
    }

    /// Sends one request to the route's leader. Returns `None` if the caller should look up the
    /// route again and retry. In that case, this method has already updated the cache and backed
    /// off.
    pub(crate) fn attempt<T, F, Fut>(
        &self,
        route: &Arc<Route>,
        kind: Kind,
        budget: &mut RetryBudget,
        send: F,
    ) -> impl Future<Output = Result<Option<T>>>
    where
        T: StoreResponse,
        F: FnOnce(Call) -> Fut,
        Fut: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        self.attempt_at(route, None, kind, budget, send)
    }

    /// Like [`Self::attempt`]. A write first waits for the abandoned writes at `position`, or
    /// without one, for those in its whole region.
    pub(crate) async fn attempt_at<T, F, Fut>(
        &self,
        route: &Arc<Route>,
        position: Option<&[u8]>,
        kind: Kind,
        budget: &mut RetryBudget,
        send: F,
    ) -> Result<Option<T>>
    where
        T: StoreResponse,
        F: FnOnce(Call) -> Fut,
        Fut: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        if kind != Kind::Read && !self.abandoned.is_empty() {
            let overlaps = |other: &[u8]| match position {
                Some(position) => position == other,
                None => contains(&route.region, other),
            };
            Box::pin(self.abandoned.wait(overlaps, &self.streams, budget)).await;
        }
        let address = match self.cache.address(route.leader.store_id) {
            Some(address) => address,
            None => match Box::pin(self.find_address(route, budget)).await? {
                Some(address) => address,
                None => return Ok(None),
            },
        };
        let time = budget.next_attempt(self.scheduler.options().attempt_timeout)?;
        let connection = self.scheduler.channels().to(&address);
        let connection = connection.map_err(|error| budget.final_error(error))?;
        let client = TikvClient::new(connection.clone())
            .max_decoding_message_size(rpc::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(rpc::MESSAGE_BYTES_MAX);
        let environment = self.scheduler.environment();
        let stamp = (kind == Kind::StampedWrite).then(|| self.stamps.next(route.region.id));
        let call = Call {
            environment: environment.clone(),
            address: address.clone(),
            client,
            connection,
            context: kvrpcpb::Context {
                strata_stamp: stamp,
                ..context(route, self.scheduler.cluster_id())
            },
            time,
        };
        // Box the call's future: it is large, and would be copied whenever an enclosing future
        // moves.
        let mut wait = (time + GRACE).min(budget.left());
        let mut sending = Box::pin(async {
            if kind != Kind::Read {
                self.streams.wait_for_reset(&address).await;
            }
            send(call).await
        });
        let channels = self.scheduler.channels();
        let response = loop {
            if let Some(response) = environment.timeout(wait, &mut sending).await {
                break Some(response);
            }
            // On a slow link, a retry would only start the transfer again. The store's own timeout
            // excludes the transfer too.
            wait = channels
                .transfer_time_left(&address, time + GRACE)
                .min(budget.left());
            if wait.is_zero() {
                break None;
            }
        };
        // Cancel the call before backing off.
        drop(sending);
        let failure = match response {
            Some(Ok(response)) => {
                let mut response = response.into_inner();
                match response.take_region_error() {
                    None if response.refusal().is_empty() => return Ok(Some(response)),
                    None => {
                        return Err(budget.final_error(Error::refused(response.refusal())));
                    }
                    Some(error) => Failed::Region(Box::new(error)),
                }
            }
            Some(Err(status)) => Failed::Status(status),
            None if channels.transfer_time_left(&address, time).is_zero() => Failed::Timeout(time),
            None => Failed::SlowTransfer,
        };
        if let Some(stamp) = stamp.filter(|_| failure.is_lost()) {
            self.stamps.on_lost(route.region.id, stamp);
        }
        if failure.is_silence() {
            self.cache.on_silence(route);
            self.scheduler.nodes().avoid(&address);
        }
        // Box the future of `on_failure`. Unboxed, it would enlarge this function's future, which
        // would slow down successful calls too.
        Box::pin(self.on_failure(route, kind, budget, &address, failure)).await?;
        Ok(None)
    }

    async fn on_failure(
        &self,
        route: &Arc<Route>,
        kind: Kind,
        budget: &mut RetryBudget,
        address: &str,
        failure: Failed,
    ) -> Result<()> {
        let target = &format!("region {} on {address}", route.region.id);
        let explain = |reason| format!("{target}: {}", self.scheduler.explain(address, reason));
        match failure {
            Failed::Region(error) => {
                self.on_region_error(route, kind, budget, target, &error)
                    .await
            }
            Failed::Status(status) => {
                let reason = explain(rpc::describe(&status));
                self.on_status(route, kind, budget, reason, &status).await
            }
            Failed::SlowTransfer => {
                budget.ended_in_transfer = true;
                let reason = format!("{target}: a large transfer needs a longer timeout");
                on_lost(kind, budget, reason)
            }
            Failed::Timeout(time) => {
                self.cache.forget(route);
                let reason = explain(format!("no response within {time:?}"));
                on_lost(kind, budget, reason)
            }
        }
    }

    async fn on_region_error(
        &self,
        route: &Arc<Route>,
        kind: Kind,
        budget: &mut RetryBudget,
        target: &str,
        error: &errorpb::Error,
    ) -> Result<()> {
        let reason = format!("{target}: {}", reaction::describe(error));
        let mut pause = Some(Duration::ZERO);
        match reaction::judge(error) {
            Reaction::Leader(leader) if leader != route.leader => {
                self.cache.set_leader(route, leader);
                if budget.try_skip_backoff(HINTS_WITHOUT_BACKOFF) {
                    pause = None;
                }
            }
            Reaction::Leader(_) | Reaction::Forget => self.cache.on_failure(route),
            Reaction::ForgetStore => {
                self.cache.on_failure(route);
                self.cache.forget_address(route.leader.store_id);
            }
            Reaction::Regions(regions) => {
                self.cache.forget(route);
                let known = !regions.is_empty();
                for region in regions {
                    self.adopt(region, route.leader.store_id);
                }
                if known && budget.try_skip_backoff(HINTS_WITHOUT_BACKOFF) {
                    pause = None;
                }
            }
            Reaction::Stamp(current) => {
                self.stamps.on_refused(route.region.id, current);
                if budget.try_skip_backoff(HINTS_WITHOUT_BACKOFF + 1) {
                    pause = None;
                }
            }
            Reaction::Wait(at_least) => pause = Some(at_least),
            // A store returns `EntryTooLarge` both for an oversized command and for an oversized
            // response. A read proposes no command, so here the response was too large.
            Reaction::Fail(Error::EntryTooLarge { size }) if kind == Kind::Read => {
                return Err(Error::AnswerTooLarge { limit: size });
            }
            Reaction::Fail(error) => return Err(budget.final_error(error)),
            Reaction::Unknown { message, leader } => {
                match leader {
                    Some(leader) => self.cache.set_leader(route, leader),
                    None => self.cache.on_failure(route),
                }
                on_lost(kind, budget, format!("{target}: {message}"))?;
                budget.pause(Duration::ZERO).await;
                return Ok(());
            }
        }
        budget.note(reason);
        if let Some(at_least) = pause {
            budget.pause(at_least).await;
        }
        Ok(())
    }

    /// Caches a region that the store `store_id` listed in a region error. That store was the
    /// leader for the region's keys when it responded, so its peer is cached as the leader.
    fn adopt(&self, region: metapb::Region, store_id: u64) {
        let leader = region.peers.iter().find(|peer| peer.store_id == store_id);
        if let Some(leader) = leader.copied() {
            self.cache.insert(Route { region, leader });
        }
    }

    async fn on_status(
        &self,
        route: &Arc<Route>,
        kind: Kind,
        budget: &mut RetryBudget,
        reason: String,
        status: &tonic::Status,
    ) -> Result<()> {
        if rpc::was_never_sent(status) {
            self.cache.forget_address(route.leader.store_id);
            if rpc::is_other_cluster(status) {
                return Err(budget.final_error(Error::Refused { message: reason }));
            }
            budget.note(reason);
            budget.pause(Duration::ZERO).await;
            return Ok(());
        }
        if kind == Kind::Read && status.code() == tonic::Code::OutOfRange {
            let limit = rpc::MESSAGE_BYTES_MAX as u64;
            return Err(Error::AnswerTooLarge { limit });
        }
        if is_final(status) {
            return Err(budget.final_error(Error::Refused {
                message: rpc::describe(status),
            }));
        }
        self.cache.on_failure(route);
        on_lost(kind, budget, reason)?;
        budget.pause(Duration::ZERO).await;
        Ok(())
    }
}

/// Records an attempt whose response was lost. Returns an error if the request must not be retried.
fn on_lost(kind: Kind, budget: &mut RetryBudget, reason: String) -> Result<()> {
    match kind {
        Kind::Read => budget.note(reason),
        Kind::RepeatableWrite | Kind::StampedWrite => budget.note_unknown(reason),
        Kind::SingleWrite => {
            budget.note_unknown(reason);
            return Err(budget.timeout_error());
        }
    }
    Ok(())
}

pub(crate) fn context(route: &Route, cluster_id: u64) -> kvrpcpb::Context {
    kvrpcpb::Context {
        cluster_id,
        region_id: route.region.id,
        region_epoch: route.region.region_epoch,
        peer: Some(route.leader),
        request_source: http_client()
            .map(|client| format!("{HTTP_SOURCE}{client}"))
            .unwrap_or_default(),
        ..Default::default()
    }
}
