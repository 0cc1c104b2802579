//! The application of a simulated client: it runs one operation at a time, and cancels some.
//!
//! The production client routes and retries each call. If a call fails without an effect, the
//! application calls again, so a cluster that never serves an operation fails the final checks.
//! Replica reads, appends without a session and records of the system region have no production
//! client. They are sent as single requests.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use strata_client::clerk::Clerk;
use strata_client::internal::execute;
use strata_client::internal::simulation::keyspace;
use strata_client::{Error, Options, RawClient, Result, Scan};
use strata_keys::{PREFIX_BYTES, split_keyspace};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{RawSpace, session_answer};
use strata_raftstore::{CommandOutcome, RegionResponse, RequestBody, RequestHeader};
use strata_storage::keys::compared_form;

use super::attempts::{Entry, Outgoing, Payload, check_result, report};
use super::calls::AttemptResult;
use super::operation::ClientOperation;
use super::transport::Transport;
use super::{Client, ClientId, lookups};
use crate::cluster::Cluster;

/// The longest backoff. It is shorter than the default, so that short faults meet many requests.
const PAUSE_MAX: Duration = Duration::from_millis(60);
/// The pause before the application calls again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The timeout of a workload's calls. Faults often outlast it.
const WORKLOAD_TIMEOUT: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(10));
/// The timeout of a test's calls, which is longer than any run.
const SCRIPTED_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time from the start of an operation to its cancellation.
const CANCEL_DELAY: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(4));

/// The task that executes a client's operations.
pub(super) struct Caller {
    transport: Transport,
    /// The client's endpoints, in its order of preference.
    stores: Vec<u64>,
    options: Options,
    space: RawSpace,
    is_clerk: bool,
    /// Whether a write with an unknown outcome is abandoned. In a session, it always is.
    may_abandon: bool,
    connected: Option<(RawClient, Clerk)>,
}

impl Caller {
    pub(super) fn new(cluster: &mut Cluster, id: ClientId) -> Self {
        let &mut Client {
            is_clerk,
            first_store,
            ..
        } = Client::of(cluster, id);
        let has_workload = cluster.clients[&id].workload.is_some();
        let mut stores = cluster.store_ids();
        stores.shuffle(&mut cluster.rng);
        stores.sort_by_key(|store| Some(*store) != first_store);
        let mut transport = Transport::new(cluster, id);
        let mut options = Options {
            operation_timeout: SCRIPTED_TIMEOUT,
            attempt_timeout: cluster.options.attempt_time,
            pause_max: PAUSE_MAX,
            seed: cluster.rng.random(),
            ..Options::default()
        };
        if has_workload {
            transport.is_busy = cluster.rng.random();
            options.operation_timeout = cluster.draw_time(WORKLOAD_TIMEOUT);
            options.repeat_unknown_writes = cluster.rng.random_bool(0.75);
        }
        Caller {
            transport,
            stores,
            options,
            space: cluster.options.space,
            is_clerk,
            may_abandon: has_workload,
            connected: None,
        }
    }

    pub(super) fn spawn(self, cluster: &mut Cluster) {
        cluster.spawn(self.transport.port.process, Box::pin(self.run()));
    }

    async fn run(mut self) {
        let Transport {
            client: id, port, ..
        } = self.transport.clone();
        while let Some((operation, cancel)) = port.ask(move |cluster| begin(cluster, id)).await {
            let cancelled = async {
                match cancel {
                    Some(delay) => port.sleep(delay).await,
                    None => std::future::pending().await,
                }
            };
            let response = match select(pin!(self.execute(&operation)), pin!(cancelled)).await {
                Either::Left((response, _)) => response,
                Either::Right(_) => None,
            };
            let pause = port.ask(move |cluster| end(cluster, id, operation, response));
            port.sleep(pause.await).await;
        }
        port.submit(move |cluster| Client::of(cluster, id).parked = Some(self));
    }

    /// Repeats an operation until it is acknowledged. Returns `None` if it is abandoned.
    async fn execute(&mut self, operation: &ClientOperation) -> Option<RegionResponse> {
        let Transport {
            client: id, port, ..
        } = self.transport.clone();
        loop {
            let own = operation.clone();
            if let Some(request) = port.ask(move |cluster| direct(cluster, id, own)).await {
                match self.transport.attempt(request).await {
                    AttemptResult::Responded(response) => return Some(response),
                    AttemptResult::Unknown(_) if self.may_abandon => return None,
                    _ if operation.anchor().is_none() => {
                        port.sleep(RETRY_PAUSE).await;
                        continue;
                    }
                    // The production client takes over.
                    _ => {}
                }
            }
            match self.call(operation).await {
                Ok(response) => return Some(response),
                Err(Error::Unknown { .. }) if self.may_abandon || self.needs_session(operation) => {
                    return None;
                }
                // An add is refused until all stores are upgraded. If the client kept retrying, it
                // would send nothing else, and the upgrade would run without load. It therefore
                // abandons the add.
                Err(Error::Refused { .. })
                    if self.may_abandon && matches!(operation, ClientOperation::Add(..)) =>
                {
                    return None;
                }
                Err(Error::Unknown { .. } | Error::Exhausted { .. } | Error::Refused { .. }) => {
                    port.sleep(RETRY_PAUSE).await;
                }
                Err(error) => {
                    let detail = format!("{operation:?}: {error}");
                    port.submit(move |cluster| report(cluster, id, &detail));
                    return None;
                }
            }
        }
    }

    fn needs_session(&self, operation: &ClientOperation) -> bool {
        match operation {
            // `RawClient` has no such calls.
            ClientOperation::Append(..)
            | ClientOperation::Add(..)
            | ClientOperation::CompareAndSwap { new: None, .. } => true,
            _ => self.is_clerk && !operation.reads(),
        }
    }

    /// Makes one call of the production client, and records or checks its result.
    async fn call(&mut self, operation: &ClientOperation) -> Result<RegionResponse> {
        let needs_session = self.needs_session(operation);
        let (client, clerk) = match &mut self.connected {
            Some(connected) => connected,
            absent => {
                let connecting = self.transport.connect(&self.stores, self.options.clone());
                let client = Box::pin(connecting).await?;
                absent.insert((client.clone(), Clerk::new(client)))
            }
        };
        let Transport {
            client: id,
            ref port,
            ..
        } = self.transport;
        let space = self.space;
        let may_repeat = self.options.repeat_unknown_writes;
        let own = operation.clone();
        if needs_session {
            let entry = port.ask(move |cluster| {
                let region = region_for(cluster, &own).clone();
                Entry::invoke(cluster, id, own, &region)
            });
            let entry = entry.await;
            let result = call_clerk(clerk, space, operation).await;
            let seen = result.clone();
            port.submit(move |cluster| match seen {
                Ok(response) => drop(entry.complete(cluster, &response)),
                Err(Error::Unknown { .. }) => {}
                Err(_) => drop(entry.retract(cluster)),
            });
            return result;
        }
        let before = port.ask(move |cluster| {
            let actions = own.actions(space, &Region::default(), &cluster.history_keys);
            (own, actions, cluster.clients[&id].attempts.len())
        });
        let (own, actions, first) = before.await;
        let result = call_client(client.clone(), space, operation).await;
        let seen = result.clone();
        port.submit(move |cluster| {
            let attempts = &cluster.clients[&id].attempts[first..];
            if let Err(detail) = check_result(&own, &actions, &seen, attempts, may_repeat) {
                report(cluster, id, &detail);
            }
        });
        result
    }
}

/// Returns a client's next operation, and when to cancel it.
fn begin(cluster: &mut Cluster, id: ClientId) -> Option<(ClientOperation, Option<Duration>)> {
    let client = cluster.clients.get_mut(&id)?;
    let queued = client.queue.pop_front();
    let Some(operation) = queued.or_else(|| client.workload.as_mut()?.next(id, &mut cluster.rng))
    else {
        client.workload = None;
        return None;
    };
    client.has_operation = true;
    let workload = client.workload.as_ref();
    let is_cancelled = workload.is_some_and(|workload| cluster.rng.random_bool(workload.cancelled));
    let cancel = is_cancelled.then(|| cluster.draw_time(CANCEL_DELAY));
    Some((operation, cancel))
}

/// Ends a client's operation, and returns the pause before the next.
fn end(
    cluster: &mut Cluster,
    id: ClientId,
    operation: ClientOperation,
    response: Option<RegionResponse>,
) -> Duration {
    let client = cluster.clients.get_mut(&id).expect("a known client");
    client.has_operation = false;
    if let Some(response) = response {
        if let Some(workload) = &mut client.workload
            && let (ClientOperation::Get(key), RegionResponse::Value(value)) =
                (operation, &response)
        {
            workload.seen = Some((key, value.clone()));
        }
        client.acknowledged += 1;
        client.last_response = Some(response);
    }
    let workload = client.workload.as_ref();
    workload.map_or(Duration::ZERO, |workload| workload.pause(&mut cluster.rng))
}

fn region_for<'a>(cluster: &'a Cluster, operation: &ClientOperation) -> &'a Region {
    let key = operation.anchor();
    key.map_or(&cluster.regions[0], |key| cluster.region_of(key))
}

/// Returns the next request for an operation if it bypasses the production client.
fn direct(cluster: &mut Cluster, id: ClientId, operation: ClientOperation) -> Option<Outgoing> {
    let client = cluster.clients.get_mut(&id)?;
    let first_store = client.first_store.take();
    let workload = client.workload.as_ref().filter(|_| operation.reads());
    let replica_read =
        workload.is_some_and(|workload| cluster.rng.random_bool(workload.replica_reads));
    // An append without a session reveals a store that executes one request twice.
    let is_plain_append = client.workload.is_some()
        && !client.is_clerk
        && matches!(operation, ClientOperation::Append(..));
    if first_store.is_none() && !replica_read && !is_plain_append && operation.anchor().is_some() {
        return None;
    }
    let region = lookups::newest(cluster, region_for(cluster, &operation));
    // A replica that has been removed must not serve stale data either.
    let stores = if cluster.options.membership_changes {
        cluster.store_ids()
    } else {
        region.peers.iter().map(|peer| peer.store_id).collect()
    };
    let any = *stores.choose(&mut cluster.rng).expect("a region has peers");
    let leader = lookups::leader(cluster, any, &region).filter(|_| !replica_read);
    Some(Outgoing {
        store: first_store.unwrap_or(leader.map_or(any, |leader| leader.store_id)),
        header: RequestHeader {
            region_id: region.id,
            epoch: region.region_epoch,
            replica_read,
            ..RequestHeader::default()
        },
        payload: Payload::Plain(operation, region),
        timeout: cluster.options.attempt_time,
        is_streamed: false,
    })
}

async fn call_clerk(
    clerk: &mut Clerk,
    space: RawSpace,
    operation: &ClientOperation,
) -> Result<RegionResponse> {
    let (Some(key), RequestBody::Write(mut commands)) = (operation.anchor(), operation.body(space))
    else {
        panic!("{operation:?} is not a session operation");
    };
    let body = commands.remove(0).body.expect("a command has a body");
    let response = execute(clerk, &compared_form(space, key), body).await?;
    Ok(match response.outcome {
        Some(session_answer::Outcome::CompareAndSwap(verdict)) => {
            swapped(verdict.succeeded, verdict.previous)
        }
        Some(session_answer::Outcome::Add(result)) => {
            RegionResponse::Written(vec![CommandOutcome::Add(result)])
        }
        _ => RegionResponse::Written(vec![CommandOutcome::Done]),
    })
}

async fn call_client(
    mut client: RawClient,
    space: RawSpace,
    operation: &ClientOperation,
) -> Result<RegionResponse> {
    // Operations hold keys as the stores see them, but the client adds their prefix itself.
    let mut prefix: &[u8] = &[];
    if let (RawSpace::RawV2, Some(key)) = (space, operation.anchor()) {
        prefix = &key[..PREFIX_BYTES];
        let (id, _) = split_keyspace(prefix).expect("a whole prefix");
        client = client.with_keyspace(keyspace(id).expect("a valid keyspace"));
    }
    let user = |key: Bytes| key.slice(prefix.len().min(key.len())..);
    let pairs = |found: Vec<(Bytes, Bytes)>| {
        let stored = |(key, value): (Bytes, Bytes)| ([prefix, &key].concat().into(), value);
        RegionResponse::Pairs(found.into_iter().map(stored).collect())
    };
    match operation.clone() {
        ClientOperation::Get(key) => {
            return client.get(&user(key)).await.map(RegionResponse::Value);
        }
        ClientOperation::BatchGet(keys) => {
            let keys = keys.into_iter().map(user).collect();
            return client.batch_get(keys).await.map(pairs);
        }
        ClientOperation::Scan {
            start,
            end,
            limit,
            reverse,
        } => {
            let scan = Scan {
                limit: Some(limit as usize),
                reverse,
                ..Scan::range(user(start), user(end))
            };
            return client.scan(scan).await.map(pairs);
        }
        ClientOperation::CompareAndSwap {
            key,
            expected,
            new: Some(new),
        } => {
            let swap = client.compare_and_swap(&user(key), expected, new).await?;
            return Ok(swapped(swap.succeeded, swap.previous));
        }
        ClientOperation::Put(key, value) => client.put(&user(key), value).await?,
        ClientOperation::PutExpiring(key, value, ttl) => {
            client.put_with_ttl(&user(key), value, ttl).await?
        }
        ClientOperation::Delete(key) => client.delete(&user(key)).await?,
        ClientOperation::BatchPut(pairs) => {
            let pairs = Vec::from_iter(pairs.into_iter().map(|(key, value)| (user(key), value)));
            client.batch_put(pairs, 0).await?;
        }
        ClientOperation::DeleteRange { start, end } => {
            client.delete_range(&user(start), &user(end)).await?
        }
        other => panic!("the raw client has no call for {other:?}"),
    }
    Ok(RegionResponse::Written(vec![CommandOutcome::Done]))
}

fn swapped(succeeded: bool, previous: Option<Bytes>) -> RegionResponse {
    RegionResponse::Written(vec![CommandOutcome::CompareAndSwap {
        succeeded,
        previous,
    }])
}
