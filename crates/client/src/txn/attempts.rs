//! Routes requests to regions and retries them until a deadline.
//!
//! Sorted keys are split into batches, which are sent concurrently. Each batch looks up its region
//! again for every attempt. If the region has split, the batch is sent as several requests, one
//! after another.

use super::backend::{Command, Failure, Position};
use super::keys::encode;
use super::{ApiVersion, TxnClient, TxnError, TxnResult};
use crate::{Route, Timestamp};
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use strata_proto::kvrpcpb;

/// Size limit of a batch, in bytes of keys and values.
const BATCH_BYTES: usize = 16 << 10;
/// Maximum number of keys in a batch. For a write of more keys, a store latches the whole region, so
/// the batches would wait for each other.
const BATCH_KEYS_MAX: usize = 1024;
/// Maximum number of batches of one operation that are in flight at a time.
const BATCHES_IN_FLIGHT: usize = 16;
/// Number of failed attempts that are retried without backoff. Most failures are caused by a stale
/// route, which is updated when the failure is handled. The retry can then succeed at once.
const IMMEDIATE_RETRIES: u32 = 2;

/// A key or mutation, which is routed to the region that contains its key.
pub(super) trait Item: Sync {
    fn key(&self) -> &Bytes;
    fn size(&self) -> usize;
}

impl Item for Bytes {
    fn key(&self) -> &Bytes {
        self
    }

    fn size(&self) -> usize {
        self.len()
    }
}

impl Item for kvrpcpb::Mutation {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// The retry state of one step of an operation.
pub(super) struct Attempts<'a> {
    pub(super) client: &'a TxnClient,
    deadline: Duration,
    /// Deadline for waiting on locks, if the client has a lock timeout.
    lock_deadline: Option<Duration>,
    backoff: Duration,
    failures: u32,
    /// Maximum number of items in a request. Halved whenever a request is too large.
    items_max: usize,
    /// Why the response to a request was lost, or `None` if no response was lost. Once set, this
    /// field is never cleared.
    pub(super) lost: Option<String>,
    /// Start timestamps of transactions whose locks this read can ignore, because they cannot
    /// commit at or before the read's timestamp.
    pub(super) ignored_locks: Vec<u64>,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(client: &'a TxnClient) -> Self {
        let mut attempts = Self {
            client,
            deadline: Duration::ZERO,
            lock_deadline: None,
            backoff: Duration::ZERO,
            failures: 0,
            items_max: BATCH_KEYS_MAX,
            lost: None,
            ignored_locks: Vec::new(),
        };
        attempts.restart();
        attempts
    }

    /// Resets the deadlines and the backoff after progress was made.
    pub(super) fn restart(&mut self) {
        let options = self.client.options();
        let now = self.client.backend().now();
        self.deadline = now.saturating_add(options.operation_timeout);
        self.lock_deadline = (self.client.lock_timeout).map(|timeout| now.saturating_add(timeout));
        self.backoff = options.pause_min;
        self.failures = 0;
        self.ignored_locks.clone_from(&self.client.omitted);
    }

    pub(super) fn left(&self) -> Duration {
        self.deadline.saturating_sub(self.client.backend().now())
    }

    /// Fails with `error` if the deadline has passed.
    pub(super) fn or_fail(&self, error: TxnError) -> TxnResult<()> {
        if self.left().is_zero() {
            return Err(error);
        }
        Ok(())
    }

    /// Backs off before the next attempt. Fails with `error` if the deadline is reached.
    pub(super) async fn back_off(&mut self, error: TxnError) -> TxnResult<()> {
        let pause = self.client.next_pause(&mut self.backoff);
        self.client.backend().sleep(pause.min(self.left())).await;
        self.or_fail(error)
    }

    /// Returns how much of the lock timeout remains, or `None` if the client has no lock timeout.
    pub(super) fn lock_time_left(&self) -> Option<Duration> {
        let now = self.client.backend().now();
        Some(self.lock_deadline?.saturating_sub(now))
    }

    /// Waits before the next attempt on a key that a live transaction has locked.
    pub(super) async fn back_off_from(&mut self, lock: &kvrpcpb::LockInfo) -> TxnResult<()> {
        let locked = self.client.api.locked(lock);
        let left = match self.lock_time_left() {
            None => return self.back_off(locked).await,
            Some(Duration::ZERO) => return Err(locked),
            Some(left) => left,
        };
        let (backend, options) = (self.client.backend(), self.client.options());
        let pause = self.client.next_pause(&mut self.backoff);
        backend.sleep(pause.min(left)).await;
        // Restart the operation timeout, because waiting for the lock may have used it up. Without
        // the restart, the next request could time out, and the caller would get a timeout instead
        // of the lock error.
        self.deadline = backend.now().saturating_add(options.operation_timeout);
        Ok(())
    }

    pub(super) async fn on_failure(&mut self, failure: Failure) -> TxnResult<()> {
        let error = match failure {
            Failure::Retry(reason) | Failure::Unknown(reason) => TxnError::Unavailable(reason),
            Failure::TooLarge => return Err(TxnError::TooLarge),
            Failure::Fatal(reason) => return Err(TxnError::Refused(reason)),
        };
        self.failures += 1;
        if self.failures <= IMMEDIATE_RETRIES {
            return self.or_fail(error);
        }
        self.back_off(error).await
    }

    pub(super) async fn timestamp(&mut self) -> TxnResult<u64> {
        loop {
            match self.client.backend().timestamp(self.left()).await {
                Ok(timestamp) => return Ok(timestamp),
                Err(failure) => self.on_failure(failure).await?,
            }
        }
    }

    pub(super) async fn locate(&mut self, position: Position) -> TxnResult<Arc<Route>> {
        loop {
            let backend = self.client.backend();
            match backend.locate(position.clone(), self.left()).await {
                Ok(route) => return Ok(route),
                Err(failure) => self.on_failure(failure).await?,
            }
        }
    }

    /// Makes one attempt. Returns `None` if the caller should locate the region again and retry.
    pub(super) async fn send<C: Command>(
        &mut self,
        route: Arc<Route>,
        command: C,
    ) -> TxnResult<Option<C::Response>> {
        let api_version = match self.client.api {
            ApiVersion::V1 => kvrpcpb::ApiVersion::V1,
            ApiVersion::V2 | ApiVersion::V2AllKeyspaces | ApiVersion::V2Keyspace(_) => {
                kvrpcpb::ApiVersion::V2
            }
        };
        let request = command.into_request(kvrpcpb::Context {
            api_version: api_version.into(),
            resolved_locks: self.ignored_locks.clone(),
            disk_full_opt: self.client.disk_full.into(),
            ..crate::attempt::context(&route, self.client.backend().cluster_id())
        });
        let backend = self.client.backend();
        let failure = match backend.send(route, request, self.left()).await {
            Ok(response) => match C::from_response(response) {
                Some(response) => return Ok(Some(response)),
                None => Failure::Unknown("the response belongs to another command".into()),
            },
            Err(failure) => failure,
        };
        if let Failure::Unknown(reason) = &failure {
            self.lost = Some(reason.clone());
        }
        self.on_failure(failure).await?;
        Ok(None)
    }

    /// Returns as many of the first `items` as fit in one request, and the route of their region.
    /// `items` must be sorted and not empty. The first item is included even if it exceeds `bytes_max`.
    pub(super) async fn first_batch<'i, I: Item>(
        &mut self,
        items: &'i [I],
        bytes_max: usize,
    ) -> TxnResult<(Arc<Route>, &'i [I])> {
        let route = self.locate(Position::At(encode(items[0].key()))).await?;
        let (mut count, mut bytes) = (1, items[0].size());
        while count < items.len().min(self.items_max) && bytes + items[count].size() <= bytes_max {
            bytes += items[count].size();
            count += 1;
        }
        let others = items[1..count].partition_point(|item| route.contains(&encode(item.key())));
        Ok((route, &items[..=others]))
    }

    /// Sends as many of the first `items` as fit in one request, retrying until there is a
    /// response. Returns those items and the response. `items` must be sorted and not empty.
    pub(super) async fn send_first<'i, I: Item, C: Command>(
        &mut self,
        items: &'i [I],
        command: impl Fn(&[I]) -> C,
    ) -> TxnResult<(&'i [I], C::Response)> {
        loop {
            let (route, batch) = self.first_batch(items, BATCH_BYTES).await?;
            match self.send(route, command(batch)).await {
                Ok(Some(response)) => return Ok((batch, response)),
                Ok(None) => {}
                Err(TxnError::TooLarge) if batch.len() > 1 => self.items_max = batch.len() / 2,
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a command to the region that contains `key`, retrying until there is a response.
    pub(super) async fn send_to<C: Command>(
        &mut self,
        key: &Bytes,
        command: impl Fn() -> C,
    ) -> TxnResult<C::Response> {
        let sent = self.send_first(std::slice::from_ref(key), |_| command());
        Ok(sent.await?.1)
    }
}

impl TxnClient {
    /// Returns a new timestamp. A snapshot at this timestamp includes every commit that returned
    /// before this call.
    ///
    /// # Errors
    /// [`TxnError::Unavailable`] if the scheduler has no leader.
    pub async fn timestamp(&self) -> TxnResult<Timestamp> {
        let version = Attempts::new(self).timestamp().await?;
        Ok(Timestamp::from_version(version))
    }

    /// Splits sorted items into batches by region and size.
    pub(super) async fn batches<'i, I: Item>(&self, mut items: &'i [I]) -> TxnResult<Vec<&'i [I]>> {
        if items.len() == 1 {
            return Ok(vec![items]);
        }
        let mut batches = Vec::new();
        while !items.is_empty() {
            let (_, batch) = Attempts::new(self).first_batch(items, BATCH_BYTES).await?;
            items = &items[batch.len()..];
            batches.push(batch);
        }
        Ok(batches)
    }

    /// Sends an idempotent command for all of the sorted keys. Returns each response with the
    /// number of keys in its request.
    pub(super) async fn send_all<C: Command>(
        &self,
        keys: &[Bytes],
        command: impl Fn(&[Bytes]) -> C + Sync,
    ) -> TxnResult<Vec<(usize, C::Response)>> {
        let command = &command;
        let mut tasks = Vec::new();
        for mut rest in self.batches(keys).await? {
            tasks.push(async move {
                let mut responses = Vec::new();
                while !rest.is_empty() {
                    let (sent, response) = Attempts::new(self).send_first(rest, command).await?;
                    rest = &rest[sent.len()..];
                    responses.push((sent.len(), response));
                }
                TxnResult::Ok(responses)
            });
        }
        let mut responses = Vec::new();
        for result in concurrently(tasks, Result::is_err).await {
            responses.extend(result?);
        }
        Ok(responses)
    }
}

/// Runs tasks with bounded concurrency, and returns their results in order of completion. After a
/// failure no new tasks start, but those in flight are awaited, because their outcome matters.
pub(super) async fn concurrently<F: Future>(
    tasks: Vec<F>,
    has_failed: fn(&F::Output) -> bool,
) -> Vec<F::Output> {
    let mut results = Vec::with_capacity(tasks.len());
    let mut waiting = tasks.into_iter();
    let mut running: FuturesUnordered<F> = waiting.by_ref().take(BATCHES_IN_FLIGHT).collect();
    let mut failed = false;
    while let Some(result) = running.next().await {
        failed |= has_failed(&result);
        results.push(result);
        if !failed {
            running.extend(waiting.next());
        }
    }
    results
}
