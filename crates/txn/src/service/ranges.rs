//! Commands that affect many keys without listing them: lock resolution and range deletion.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::*;
use strata_proto::stratapb::Erasure;
use strata_proto::stratapb::coordinate_request::Body;
use strata_raftstore::ReadClass;

use super::admit::{check_commit_order, check_in_region};
use super::settle::resolution_of;
use super::{Target, TxnService};
use crate::command::resolve_lock::{self, Resolution, Resolutions, Source};
use crate::error::{Error, Refusal, Result};
use crate::host::{Request, Response};
use crate::mvcc::Api;
use crate::timestamp::Timestamp;

/// How long a range deletion waits for region 1, while it blocks its region's writes.
const RECORD_TIME: Duration = Duration::from_secs(3);
/// How many regions UnsafeDestroyRange deletes at once. Each takes two replicated writes, and TiKV's
/// Rust client allows 2 s for the whole call.
const CONCURRENT_DELETIONS: usize = 16;
/// Timeout for finding where a region ends. Without that, the remaining regions are deleted in turn.
const LOOKUP_TIME: Duration = Duration::from_millis(500);

impl TxnService {
    pub(super) async fn resolve_lock(
        &self,
        target: &Target,
        request: ResolveLockRequest,
    ) -> Result<ResolveLockResponse> {
        let single = TxnInfo {
            txn: request.start_version,
            status: request.commit_version,
        };
        let (infos, source) = match request.start_version {
            0 => (request.txn_infos, Source::ClientGc),
            _ => (vec![single], Source::Client),
        };
        let mut resolutions = Resolutions::new();
        for TxnInfo { txn, status } in &infos {
            if *status != 0 {
                check_commit_order(Timestamp(*txn), Timestamp(*status))?;
            }
            resolutions.insert(Timestamp(*txn), resolution_of(*status));
        }
        let highest = infos.iter().map(|info| info.status).max().unwrap_or(0);
        self.check_not_future(target, Timestamp(highest)).await?;
        if source == Source::ClientGc {
            let attempt = |_| async {
                let (keys, resolutions) = (request.keys.clone(), resolutions.clone());
                let current_ts = self.current_ts(target).await?;
                self.resolve(target, keys, resolutions, source, current_ts)
                    .await
            };
            let blocker = |error: &KeyError| error.locked.as_ref().map(|lock| lock.lock_version);
            Box::pin(self.retry_while_live(target, attempt, blocker)).await?;
            return Ok(ResolveLockResponse::default());
        }
        let has_rolled_back = self
            .resolve(target, request.keys, resolutions, source, Timestamp::MAX)
            .await?;
        // Fail if the client asked for a commit but the transaction was rolled back. A client that
        // asks for a rollback only needs the locks to be gone.
        //
        // Up to the safe point, a missing commit record proves no rollback: during the status check,
        // GC may have committed the locks and then deleted that record.
        let is_certain = || Timestamp(request.start_version) > self.safe_points().txn;
        if has_rolled_back && request.commit_version != 0 && is_certain() {
            return Err(Error::abort(format!(
                "transaction {} cannot be committed: it is rolled back",
                request.start_version
            )));
        }
        Ok(ResolveLockResponse::default())
    }

    pub(super) async fn pessimistic_rollback(
        &self,
        target: &Target,
        request: PessimisticRollbackRequest,
    ) -> Result<PessimisticRollbackResponse> {
        let (start_ts, up_to) = (
            Timestamp(request.start_version),
            Timestamp(request.for_update_ts),
        );
        let keys = self.distinct_keys(target, request.keys)?;
        let has_cancelled = self.cancel_lock_requests(target, start_ts, &keys, up_to);
        if has_cancelled && keys.is_empty() {
            // Wait until in-flight lock writes are applied, so that the search below finds these
            // locks in its snapshot.
            self.latch_region(target).await?;
        }
        let release = Resolutions::from([(start_ts, Resolution::Release(up_to))]);
        self.resolve(target, keys, release, Source::Client, Timestamp::MAX)
            .await?;
        Ok(PessimisticRollbackResponse::default())
    }

    /// Resolves the locks on `keys`, or in the whole region if `keys` is empty. After a failure,
    /// some of the locks may already be resolved. Returns true if the store had to determine a
    /// transaction's outcome itself, and that outcome was a rollback.
    async fn resolve(
        &self,
        target: &Target,
        keys: Vec<Bytes>,
        resolutions: Resolutions,
        source: Source,
        current_ts: Timestamp,
    ) -> Result<bool> {
        let (keys, resolutions) = (self.distinct_keys(target, keys)?, Arc::new(resolutions));
        if !keys.is_empty() {
            return self
                .resolve_for_caller(target, &keys, &resolutions, source, current_ts)
                .await;
        }
        let (mut next, mut has_rolled_back) = (Some(Bytes::new()), false);
        while let Some(start) = next {
            let (snapshot, wanted) = (self.snapshot(target).await?, resolutions.clone());
            let found = self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
                // Skip corrupt locks, so that another transaction's corrupt lock does not fail
                // this request.
                resolve_lock::find(reader, &start, |lock| {
                    Ok(lock.ok().filter(|lock| wanted.contains_key(&lock.start_ts)))
                })
            });
            let found = found.await?;
            drop(snapshot);
            let keys = found.locks.into_iter().map(|lock| lock.key);
            let keys: Vec<Bytes> = keys.filter(|key| target.may_read(key)).collect();
            has_rolled_back |= self
                .resolve_for_caller(target, &keys, &resolutions, source, current_ts)
                .await?;
            next = found.next;
        }
        Ok(has_rolled_back)
    }

    /// Like [`TxnService::resolve_keys`], but trusts the caller only if it has write permission for
    /// all of `keys`. For any other caller, the store determines the outcomes and the current
    /// timestamp itself.
    async fn resolve_for_caller(
        &self,
        target: &Target,
        keys: &[Bytes],
        resolutions: &Arc<Resolutions>,
        mut source: Source,
        mut current_ts: Timestamp,
    ) -> Result<bool> {
        if !keys.iter().all(|key| target.may_write(key)) {
            (source, current_ts) = (Source::ReadOnlyClient, self.current_ts(target).await?);
        }
        self.resolve_keys(target, keys, resolutions, source, current_ts)
            .await
    }

    /// Like [`TxnService::resolve`], for keys that are sorted and distinct.
    pub(super) async fn resolve_keys(
        &self,
        target: &Target,
        mut keys: &[Bytes],
        resolutions: &Arc<Resolutions>,
        source: Source,
        current_ts: Timestamp,
    ) -> Result<bool> {
        let (last, mut has_rolled_back) = (keys.last().cloned(), false);
        while !keys.is_empty() {
            let (step, rest) =
                keys.split_at(resolve_lock::step_len(keys, self.options.max_entry_bytes));
            let (resolutions, last) = (resolutions.clone(), last.clone());
            let resolved =
                self.write_settled(target, step, current_ts, move |reader, keys, safe| {
                    check_in_region(reader.region, last.as_slice())?;
                    let batch = resolve_lock::resolve(reader, keys, (&resolutions, source), safe)?;
                    Ok((batch, ()))
                });
            has_rolled_back |= resolved.await?.1;
            keys = rest;
        }
        Ok(has_rolled_back)
    }

    pub(super) async fn delete_range(
        &self,
        target: &Target,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse> {
        check_range(&request.start_key, &request.end_key)?;
        if request.notify_only {
            // The latch only awaits pending deletions. Release it at once, because a read grant
            // suffices for this request, which must not block writers while its scan is queued.
            let snapshot = self.latch_region(target).await?.snapshot;
            let holds_data = self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
                reader.holds_data(&reader.span(&request.start_key, &request.end_key))
            });
            return Ok(DeleteRangeResponse {
                strata_is_empty: !holds_data.await?,
                ..DeleteRangeResponse::default()
            });
        }
        let erasure = Erasure {
            is_api_v2: target.api == Api::V2,
            start_key: request.start_key.clone(),
            end_key: request.end_key.clone(),
            ..Erasure::default()
        };
        // Latch the whole region. Otherwise a prewrite could be computed before the deletion but
        // applied after it, and would leave a lock without its value.
        let latched = self.latch_region(target).await?;
        let computed = self.compute(&latched.snapshot, ReadClass::Scan, target, move |reader| {
            let (mut batch, span) = (
                reader.batch(),
                reader.span(&request.start_key, &request.end_key),
            );
            if reader.holds_records(&span)? {
                batch.delete_span(&span, reader.holds_expiring(&span)?);
            }
            Ok(batch)
        });
        let batch = computed.await?;
        // Record the erasure first, so that whoever misses the data finds the record. Keep the latch
        // meanwhile, so that whoever finds the record can await the outcome with `notify_only`.
        if !batch.changes.is_empty() {
            let deadline = target.deadline().min(self.host.now() + RECORD_TIME);
            let recorded = self.host.coordinate(Body::Erase(erasure), deadline).await;
            recorded.map_err(|why| {
                Error::unavailable(format!("cannot record the deletion in region 1: {why}"))
            })?;
        }
        self.replicate_latched(target, latched, batch, None).await?;
        Ok(DeleteRangeResponse::default())
    }

    /// UnsafeDestroyRange: deletes a range region by region, through each region's leader and Raft
    /// log. Clients send this request to every store, and do not retry region errors. This store
    /// therefore retries region errors itself until the deadline.
    pub fn destroy_range(
        &self,
        request: UnsafeDestroyRangeRequest,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), Refusal>> {
        let UnsafeDestroyRangeRequest {
            context,
            start_key,
            end_key,
        } = request;
        let destroy = async move {
            let api = self.admit(context.unwrap_or_default(), deadline).await?.api;
            check_range(&start_key, &end_key)?;
            let mut next = Bytes::from(memcomparable::encode(&start_key));
            let end = (!end_key.is_empty()).then(|| Bytes::from(memcomparable::encode(&end_key)));
            let request = DeleteRangeRequest {
                start_key,
                end_key,
                ..DeleteRangeRequest::default()
            };
            let mut parts = Vec::new();
            loop {
                let lookup_deadline = deadline.min(self.host.now() + LOOKUP_TIME);
                let found = self
                    .host
                    .cluster()
                    .locate(next.clone(), lookup_deadline)
                    .await;
                let boundary = found.map(|(region, _)| region.end_key);
                let boundary =
                    boundary.filter(|key| *key > next && end.as_ref().is_none_or(|end| key < end));
                let part = (next, boundary.clone().or_else(|| end.clone()));
                parts.push(self.destroy_part(api, &request, part, deadline));
                if boundary.is_none() || parts.len() == CONCURRENT_DELETIONS {
                    try_join_all(std::mem::take(&mut parts)).await?;
                }
                match boundary {
                    Some(boundary) => next = boundary,
                    None => return Ok(()),
                }
            }
        };
        Box::pin(async { destroy.await.map_err(Error::into_refusal) })
    }

    /// Sends a deletion to each region between two boundaries. There may be several regions, because
    /// the boundaries come from a lookup that may be stale.
    async fn destroy_part(
        &self,
        api: Api,
        request: &DeleteRangeRequest,
        (mut next, end): (Bytes, Option<Bytes>),
        deadline: Duration,
    ) -> Result<()> {
        while end.as_ref().is_none_or(|end| next < *end) {
            let addressed = |_: &_, context| {
                Request::DeleteRange(DeleteRangeRequest {
                    context,
                    ..request.clone()
                })
            };
            let sent = self.call_leader(api, next, deadline, addressed).await;
            match sent.map_err(|error| {
                Error::abort(format!("the range is not completely deleted: {error}"))
            })? {
                (_, Response::DeleteRange(response)) if !response.error.is_empty() => {
                    return Err(Error::abort(response.error));
                }
                (region, _) if region.end_key.is_empty() => break,
                (region, _) => next = region.end_key,
            }
        }
        Ok(())
    }
}

fn check_range(start: &Bytes, end: &Bytes) -> Result<()> {
    match !end.is_empty() && start > end {
        true => Err(Error::abort("the end key precedes the start key")),
        false => Ok(()),
    }
}
