//! Raw calls on single keys and on batches.
//!
//! A single-key call is routed and retried until it gets a response. A batch is split into parts by
//! region and size, and the parts are sent in parallel. Before a part is retried, its keys are
//! regrouped by region, because the region may have split in the meantime.

use crate::attempt::{Core, Kind, StoreResponse};
use crate::budget::RetryBudget;
use crate::call::Call;
use crate::environment::Calling;
use crate::raw_keys::RawKeys;
use crate::rpc::timed;
use crate::{Admin, Error, Keyspace, Options, Result, Scheduler};
use bytes::Bytes;
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use strata_net::Security;
use strata_proto::kvrpcpb;

/// Maximum number of keys in one part of a batch.
const PART_KEYS_MAX: usize = 1024;
/// Maximum bytes of keys and values in one part of a batch. A larger pair is sent on its own.
const PART_BYTES_MAX: usize = 512 << 10;
/// Maximum number of parts of one batch that are in flight at a time.
const PARTS_IN_FLIGHT: usize = 16;

/// The outcome of a compare-and-swap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Swapped {
    /// Whether the key had the expected value, and was therefore updated.
    pub succeeded: bool,
    /// The previous value, or `None` if the key did not exist.
    pub previous: Option<Bytes>,
}

/// Reads and writes raw keys. Clones share connections and the region cache.
#[derive(Clone)]
pub struct RawClient {
    pub(crate) core: Arc<Core>,
    pub(crate) keys: RawKeys,
}

pub(crate) type SendPart<I, T> = Arc<dyn Fn(Call, Vec<I>) -> Calling<T> + Send + Sync>;

impl RawClient {
    /// Connects to a cluster through one or more of its nodes.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    pub async fn connect<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self> {
        Self::connect_with(endpoints, options, None).await
    }

    /// Like [`RawClient::connect`], but uses TLS if `security` is set.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    pub async fn connect_with<S: AsRef<str>>(
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let scheduler = Scheduler::connect_with(endpoints, options, security).await?;
        Ok(Self::new(scheduler))
    }

    /// Creates a client that uses the connections of `scheduler` and has its own region cache.
    pub fn new(scheduler: Scheduler) -> Self {
        Self {
            core: Arc::new(Core::new(scheduler)),
            keys: RawKeys::V1,
        }
    }

    /// Makes the client use the raw keys of an API v2 keyspace instead of the keys of API v1. This
    /// also applies to a [clerk](crate::clerk::Clerk) that is created from the client.
    #[must_use]
    pub fn with_keyspace(mut self, keyspace: Keyspace) -> Self {
        self.keys = RawKeys::V2(keyspace);
        self
    }

    /// Returns the scheduler client, which shares this client's connections.
    pub fn scheduler(&self) -> &Scheduler {
        &self.core.scheduler
    }

    /// Returns an administrative client that shares this client's connections.
    pub fn admin(&self) -> Admin {
        Admin::new(self.scheduler().clone())
    }

    /// Returns the retry policy for puts and deletes, which can safely be executed twice in a row.
    pub(crate) fn repeatable(&self) -> Kind {
        if self.scheduler().options().repeat_unknown_writes {
            Kind::StampedWrite
        } else {
            Kind::SingleWrite
        }
    }

    /// Calls the leader of the region that contains `key`, retrying until it responds.
    pub(crate) async fn on_key<T, F, Fut>(&self, key: &[u8], kind: Kind, send: F) -> Result<T>
    where
        T: StoreResponse,
        F: Fn(Call) -> Fut,
        Fut: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        let mut budget = self.scheduler().budget();
        let position = self.keys.position(key);
        let send = |call| send(self.keys.with_api_version(call));
        loop {
            let route = self.core.route(&position, &mut budget).await?;
            if let Some(response) = self
                .core
                .attempt_at(&route, Some(&position), kind, &mut budget, &send)
                .await?
            {
                return Ok(response);
            }
        }
    }

    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// [`Error::Refused`] if the key is too long, and [`Error::Exhausted`] if no response arrives
    /// in time.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let response = self
            .on_key(key, Kind::Read, |call| {
                let request = kvrpcpb::RawGetRequest {
                    key: self.keys.key(key),
                    ..Default::default()
                };
                self.core.raw_get(call, Kind::Read, request)
            })
            .await?;
        Ok((!response.not_found).then_some(response.value))
    }

    /// Returns the remaining time to live of a key in seconds: `Some(0)` if the key never expires,
    /// and `None` if it does not exist.
    ///
    /// # Errors
    /// Same as [`Self::get`].
    pub async fn ttl(&self, key: &[u8]) -> Result<Option<u64>> {
        let response = self
            .on_key(key, Kind::Read, |mut call: Call| {
                let request = kvrpcpb::RawGetKeyTtlRequest {
                    context: Some(call.context),
                    key: self.keys.key(key),
                    ..Default::default()
                };
                async move { call.client.raw_get_key_ttl(timed(request, call.time)).await }
            })
            .await?;
        Ok((!response.not_found).then_some(response.ttl))
    }

    /// Writes a key that never expires.
    ///
    /// # Errors
    /// Same as [`Self::get`], plus [`Error::EntryTooLarge`] if the pair is too large, and
    /// [`Error::Unknown`] if a response was lost and no retry succeeded.
    pub async fn put(&self, key: &[u8], value: impl Into<Bytes>) -> Result<()> {
        self.put_with_ttl(key, value, 0).await
    }

    /// Writes a key that expires after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn put_with_ttl(&self, key: &[u8], value: impl Into<Bytes>, ttl: u64) -> Result<()> {
        let value = value.into();
        let kind = self.repeatable();
        self.on_key(key, kind, |call| {
            let request = kvrpcpb::RawPutRequest {
                key: self.keys.key(key),
                value: value.clone(),
                ttl,
                ..Default::default()
            };
            self.core.raw_put(call, kind, request)
        })
        .await?;
        Ok(())
    }

    /// Deletes a key. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn delete(&self, key: &[u8]) -> Result<()> {
        let kind = self.repeatable();
        self.on_key(key, kind, |call| {
            let request = kvrpcpb::RawDeleteRequest {
                key: self.keys.key(key),
                ..Default::default()
            };
            self.core.raw_delete(call, kind, request)
        })
        .await?;
        Ok(())
    }

    /// Writes `value` if the key's current value is `expected`, where `None` means that the key
    /// must not exist. Returns whether the swap succeeded, and the previous value.
    ///
    /// The request is never retried once it may have been executed.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn compare_and_swap(
        &self,
        key: &[u8],
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Swapped> {
        self.compare_and_set(key, expected, Some(value.into()), 0)
            .await
    }

    /// Like [`Self::compare_and_swap`], but deletes the key if `new` is `None`. A new value expires
    /// after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// # Errors
    /// Same as [`Self::put`], plus [`crate::Error::InvalidArgument`] for a deletion with a TTL.
    pub async fn compare_and_set(
        &self,
        key: &[u8],
        expected: Option<Bytes>,
        new: Option<Bytes>,
        ttl: u64,
    ) -> Result<Swapped> {
        if new.is_none() && ttl != 0 {
            return Err(crate::Error::InvalidArgument(
                "a deletion takes no ttl".into(),
            ));
        }
        let response = self
            .on_key(key, Kind::SingleWrite, |call: Call| {
                let request = kvrpcpb::RawCompareAndSwapRequest {
                    context: Some(call.context),
                    key: self.keys.key(key),
                    value: new.clone().unwrap_or_default(),
                    delete: new.is_none(),
                    ttl,
                    previous_not_exist: expected.is_none(),
                    previous_value: expected.clone().unwrap_or_default(),
                    ..Default::default()
                };
                call.environment
                    .raw_compare_and_swap(call.connection, request, call.time)
            })
            .await?;
        Ok(Swapped {
            succeeded: response.succeed,
            previous: (!response.previous_not_exist).then_some(response.previous_value),
        })
    }

    /// Returns the pairs for `keys`, in the same order. Keys that do not exist are omitted.
    ///
    /// # Errors
    /// Same as [`Self::get`], except that a key that is too long is treated as missing.
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Bytes)>> {
        let space = self.keys;
        let send: SendPart<Bytes, kvrpcpb::RawBatchGetResponse> =
            Arc::new(move |call: Call, keys: Vec<Bytes>| {
                let request = kvrpcpb::RawBatchGetRequest {
                    context: Some(call.context),
                    keys: keys.into_iter().map(|key| space.prefixed(key)).collect(),
                    ..Default::default()
                };
                call.environment
                    .raw_batch_get(call.connection, request, call.time)
            });
        let responses = self
            .on_batch(keys.clone(), |key| (key, key.len()), Kind::Read, send)
            .await?;
        let found: BTreeMap<Bytes, Bytes> = responses
            .into_iter()
            .flat_map(|response| response.pairs)
            .map(|pair| (space.user_key(pair.key), pair.value))
            .collect();
        Ok(keys
            .into_iter()
            .filter_map(|key| found.get(&key).cloned().map(|value| (key, value)))
            .collect())
    }

    /// Writes several pairs that expire after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// The batch is split into parts by region and size. Each part is atomic, but the whole batch
    /// is not: after an error, some parts may have been written. Parts are sent concurrently, so a
    /// key that appears twice may end up with either value.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn batch_put(&self, pairs: Vec<(Bytes, Bytes)>, ttl: u64) -> Result<()> {
        let rows = pairs.into_iter().map(|(key, value)| (key, value, ttl));
        self.batch_put_with_ttls(rows.collect()).await
    }

    /// Like [`Self::batch_put`], but each key and value come with their own TTL in seconds.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn batch_put_with_ttls(&self, rows: Vec<(Bytes, Bytes, u64)>) -> Result<()> {
        let space = self.keys;
        let send: SendPart<(Bytes, Bytes, u64), _> = Arc::new(move |call: Call, part| {
            let mut request = kvrpcpb::RawBatchPutRequest {
                context: Some(call.context),
                ..Default::default()
            };
            for (key, value, ttl) in part {
                request.ttls.push(ttl);
                request.pairs.push(kvrpcpb::KvPair {
                    key: space.prefixed(key),
                    value,
                    ..Default::default()
                });
            }
            // A single TTL applies to all pairs.
            if request.ttls.is_sorted_by(|a, b| a == b) {
                request.ttls.truncate(1);
            }
            call.environment
                .raw_batch_put(call.connection, request, call.time)
        });
        let sent = self.on_batch(
            rows,
            |(key, value, _)| (key, key.len() + value.len()),
            self.repeatable(),
            send,
        );
        sent.await.map(drop)
    }

    /// Deletes several keys. The batch is split into parts by region and size. Each part is atomic,
    /// but the whole batch is not.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn batch_delete(&self, keys: Vec<Bytes>) -> Result<()> {
        let space = self.keys;
        let send: SendPart<Bytes, _> = Arc::new(move |call, keys| {
            send_deletions(
                call,
                keys.into_iter().map(|key| space.prefixed(key)).collect(),
            )
        });
        self.on_batch(keys, |key| (key, key.len()), self.repeatable(), send)
            .await?;
        Ok(())
    }

    /// Splits `items` into parts by region and size, and sends the parts until each has a response.
    pub(crate) async fn on_batch<I, T>(
        &self,
        items: Vec<I>,
        key_and_size: fn(&I) -> (&Bytes, usize),
        kind: Kind,
        send: SendPart<I, T>,
    ) -> Result<Vec<T>>
    where
        I: Clone + Send + Sync + 'static,
        T: StoreResponse + Send + 'static,
    {
        let mut budget = self.scheduler().budget();
        let mut responses = Vec::new();
        let mut waiting = items;
        while !waiting.is_empty() {
            let parts = self.split_batch(waiting, key_and_size, &mut budget).await?;
            waiting = Vec::new();
            let mut queue = VecDeque::from(parts);
            let mut running = FuturesUnordered::new();
            let mut failure = None;
            // The backoff grows once per round, however many parts fail in it.
            let round = budget.part(0);
            loop {
                while failure.is_none() && running.len() < PARTS_IN_FLIGHT {
                    let Some((route, part)) = queue.pop_front() else {
                        break;
                    };
                    let (core, space) = (self.core.clone(), self.keys);
                    let send = send.clone();
                    let mut budget = round.part(self.scheduler().next_operation());
                    let sending = async move {
                        let items = part.clone();
                        let sent = core
                            .attempt(&route, kind, &mut budget, |call| {
                                send(space.with_api_version(call), items)
                            })
                            .await;
                        (route, part, sent, budget)
                    };
                    // Dropping the handle cancels the task.
                    let (task, handle) = sending.remote_handle();
                    self.scheduler().environment().spawn(None, task);
                    running.push(handle);
                }
                let Some((route, mut part, sent, part_budget)) = running.next().await else {
                    break;
                };
                budget.absorb(part_budget);
                match sent {
                    Ok(Some(response)) => responses.push(response),
                    Ok(None) => {
                        waiting.extend(part);
                        // The other parts with this route would fail too, each after a pause.
                        queue.retain_mut(|(other, items)| {
                            if Arc::ptr_eq(other, &route) {
                                waiting.append(items);
                            }
                            !items.is_empty()
                        });
                    }
                    Err(Error::AnswerTooLarge { .. }) if part.len() > 1 => {
                        let second = part.split_off(part.len() / 2);
                        queue.push_front((route.clone(), second));
                        queue.push_front((route, part));
                    }
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(error) = failure {
                return Err(budget.final_error(error));
            }
        }
        Ok(responses)
    }

    /// Splits a batch into parts that each belong to one region and respect the size limits.
    async fn split_batch<I>(
        &self,
        items: Vec<I>,
        key_and_size: fn(&I) -> (&Bytes, usize),
        budget: &mut RetryBudget,
    ) -> Result<Vec<(Arc<crate::Route>, Vec<I>)>> {
        let count = items.len();
        let mut by_region: BTreeMap<Bytes, (Arc<crate::Route>, Vec<I>)> = BTreeMap::new();
        for item in items {
            let key = key_and_size(&item).0;
            let route = self.core.route(&self.keys.position(key), budget).await?;
            by_region
                .entry(route.region.start_key.clone())
                .or_insert_with(|| (route, Vec::new()))
                .1
                .push(item);
        }
        let mut parts = Vec::new();
        for (route, items) in by_region.into_values() {
            let mut part = Vec::new();
            let mut bytes = 0;
            for item in items {
                let size = key_and_size(&item).1;
                let full = part.len() == PART_KEYS_MAX || bytes + size > PART_BYTES_MAX;
                if full && !part.is_empty() {
                    parts.push((route.clone(), std::mem::take(&mut part)));
                    bytes = 0;
                }
                bytes += size;
                part.push(item);
            }
            parts.push((route, part));
        }
        // Check that every item was assigned to a part. An unassigned item would never be written,
        // and the batch would still report success.
        let in_parts: usize = parts.iter().map(|(_, part)| part.len()).sum();
        assert!(
            in_parts == count,
            "{in_parts} of {count} items are in parts"
        );
        Ok(parts)
    }
}

/// Sends one part of a batch deletion. The keys include their prefix.
pub(crate) fn send_deletions(
    mut call: Call,
    keys: Vec<Bytes>,
) -> Calling<kvrpcpb::RawBatchDeleteResponse> {
    let request = kvrpcpb::RawBatchDeleteRequest {
        context: Some(call.context),
        keys,
        ..Default::default()
    };
    Box::pin(async move {
        call.client
            .raw_batch_delete(timed(request, call.time))
            .await
    })
}
