//! Administrative calls: status, leader transfer, splits, draining stores, inspecting locks, and
//! managing users and keyspaces.

mod access;
mod backup;
mod erasures;
mod history;
mod merge;
pub(crate) mod usage;
mod verify;
mod zones;

use crate::channels;
use crate::error::first_line;
use crate::rpc::{self, denial, is_final, timed};
use crate::timestamps::leader_address;
use crate::{Connection, Error, RegionInfo, Result, Scheduler};
use bytes::Bytes;
use std::time::Duration;
use strata_proto::deadlock::WaitForEntry;
use strata_proto::refusal::OLD_NODE;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::{kvrpcpb, metapb, stratapb};
use tonic::{Request, Response};

type Client = StrataClient<Connection>;

fn client_on(connection: Connection) -> Client {
    StrataClient::new(connection).max_decoding_message_size(rpc::MESSAGE_BYTES_MAX)
}

/// The region that holds the scheduler's state. Region lookups never return it.
const SYSTEM_REGION_ID: u64 = 1;

/// A client for StrataKV's administrative service. Clones share connections.
#[derive(Clone)]
pub struct Admin {
    scheduler: Scheduler,
}

impl Admin {
    /// Creates a client that uses the connections of `scheduler`.
    pub fn new(scheduler: Scheduler) -> Self {
        Self { scheduler }
    }

    /// Returns the scheduler client for the same cluster.
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    fn client(&self, address: &str) -> Result<Client> {
        self.scheduler.channels().to(address).map(client_on)
    }

    /// Returns the addresses of all nodes, starting with the scheduler's leader.
    async fn nodes(&self) -> Result<Vec<String>> {
        let mut nodes = Vec::new();
        match self.scheduler.members().await {
            Ok(members) => nodes.extend(leader_address(&members)),
            Err(Error::Malformed(_) | Error::BadEndpoint { .. }) => {}
            // Access control does not know the caller, the cluster was replaced, or the time is up.
            // Trying the other nodes would fail too, with an error that hides this cause.
            Err(error) => return Err(error),
        }
        for address in self.scheduler.nodes().in_turn() {
            if !nodes.contains(&address) {
                nodes.push(address);
            }
        }
        Ok(nodes)
    }

    /// Returns all stores with their statistics, and the leader of region 1.
    ///
    /// # Errors
    /// [`Error::Refused`] if the caller is not an administrator, and [`Error::Exhausted`] if no
    /// node responds in time.
    pub async fn status(&self) -> Result<stratapb::StatusResponse> {
        let call = |connection, time| async move {
            let request = timed(stratapb::StatusRequest {}, time);
            client_on(connection).status(request).await
        };
        let timeout = self.scheduler.options().attempt_timeout;
        self.try_nodes(timeout, "status", &mut false, call, |_, status| {
            denial(status)
        })
        .await?
    }

    /// Transfers the leadership of a region to its peer on the given store, and waits until the
    /// scheduler reports the new leader. A transfer of region 1 moves the scheduler's leader.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the region is unknown, [`Error::InvalidArgument`] if the store has no
    /// replica of it, [`Error::Refused`] if the leader refuses the transfer, and
    /// [`Error::Exhausted`] if the transfer does not finish in time.
    pub async fn transfer_leader(&self, region_id: u64, to_store_id: u64) -> Result<()> {
        let mut budget = self.scheduler.budget();
        loop {
            let leader = self.leader_for_transfer(region_id, to_store_id).await?;
            if leader == Some(to_store_id) {
                return Ok(());
            }
            let time = budget.next_attempt(self.scheduler.options().attempt_timeout)?;
            match leader {
                None => budget.note(format!("region {region_id} has no leader")),
                Some(store_id) => {
                    let store = self.scheduler.store(store_id).await?;
                    let address = channels::normalize(&store.address)?;
                    let request = stratapb::TransferLeaderRequest {
                        region_id,
                        to_store_id,
                    };
                    let mut client = self.client(&address)?;
                    let moving = client.transfer_leader(timed(request, time));
                    match tokio::time::timeout(time, moving).await {
                        Err(_) => budget.note(format!("{address}: no response within {time:?}")),
                        Ok(Ok(_)) => budget.note(format!(
                            "region {region_id} is still led by store {store_id}"
                        )),
                        Ok(Err(status)) if is_refusal(&status) => {
                            return Err(Error::refused(status.message()));
                        }
                        Ok(Err(status)) => budget.note(rpc::describe(&status)),
                    }
                }
            }
            budget.pause(Duration::from_millis(20)).await;
        }
    }

    /// Returns the store that leads a region, if known. For a user region, fails if the target
    /// store has no replica of the region. For region 1, the region's leader checks for the replica
    /// when it receives the transfer request.
    async fn leader_for_transfer(&self, region_id: u64, to_store_id: u64) -> Result<Option<u64>> {
        if region_id == SYSTEM_REGION_ID {
            let leader = self.scheduler.members().await?.leader;
            return Ok(leader.map(|leader| leader.member_id));
        }
        let info = self.scheduler.region_by_id(region_id).await?;
        let mut peers = info.region.peers.iter();
        if !peers.any(|peer| peer.store_id == to_store_id) {
            return Err(Error::InvalidArgument(format!(
                "region {region_id} has no replica on store {to_store_id}: \
                 choose one of its stores (`strata region show {region_id}`)"
            )));
        }
        Ok(info.leader.map(|leader| leader.store_id))
    }

    /// Splits a region so that each of `keys` starts a new region. The keys must be encoded like
    /// region boundaries. Returns the resulting regions in key order; the last region keeps the
    /// original ID. No automatic merge removes these boundaries.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the region is unknown, [`Error::Refused`] if it cannot be split at
    /// these keys, and [`Error::Exhausted`] if the split does not finish in time.
    pub async fn split_region(
        &self,
        region_id: u64,
        keys: &[Bytes],
    ) -> Result<Vec<metapb::Region>> {
        self.split(region_id, keys, false).await
    }

    /// Like [`Self::split_region`], but the new regions are merged automatically if they stay small
    /// and receive little traffic.
    ///
    /// # Errors
    /// Same as [`Self::split_region`].
    pub async fn split_region_temporarily(
        &self,
        region_id: u64,
        keys: &[Bytes],
    ) -> Result<Vec<metapb::Region>> {
        self.split(region_id, keys, true).await
    }

    async fn split(
        &self,
        region_id: u64,
        keys: &[Bytes],
        is_temporary: bool,
    ) -> Result<Vec<metapb::Region>> {
        let call = |connection, time| {
            let request = stratapb::SplitRegionRequest {
                region_id,
                split_keys: keys.to_vec(),
                is_temporary,
            };
            async move {
                client_on(connection)
                    .split_region(timed(request, time))
                    .await
            }
        };
        let timeout = self.scheduler.options().attempt_timeout;
        let mut was_lost = false;
        let result = self
            .try_nodes(timeout, "response", &mut was_lost, call, |_, status| {
                refusal(status)
            })
            .await?;
        // An earlier attempt whose response was lost may have split the region. The retry is then refused,
        // although the caller has got what it asked for.
        if was_lost
            && matches!(result, Err(Error::Refused { .. }))
            && let Some(parts) = self.parts_at(keys).await?
        {
            return Ok(parts);
        }
        Ok(result?.regions)
    }

    /// Returns the regions that a split at `keys` has produced, or `None` if one of the keys does
    /// not start a region.
    async fn parts_at(&self, keys: &[Bytes]) -> Result<Option<Vec<metapb::Region>>> {
        let mut keys = keys.to_vec();
        keys.sort();
        let mut parts = Vec::new();
        for key in &keys {
            let found = self.scheduler.region(key).await?.region;
            if found.start_key != *key {
                return Ok(None);
            }
            if parts.is_empty() && !key.is_empty() {
                parts.push(self.scheduler.previous_region(key).await?.region);
            }
            parts.push(found);
        }
        Ok(Some(parts))
    }

    /// Removes a permanently lost store from the cluster. The store no longer blocks upgrades, and
    /// the cluster refuses it if it comes back.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the store is unknown, [`Error::Refused`] if it is alive or still
    /// needed, and [`Error::Exhausted`] if no node responds in time.
    pub async fn forget_store(&self, store_id: u64) -> Result<()> {
        let request = stratapb::ForgetStoreRequest { store_id };
        self.call_any_node(request, Client::forget_store)
            .await
            .map(drop)
    }

    /// Starts or cancels a drain, changes a cluster setting, or pauses scheduling. Returns as soon
    /// as the request is replicated. Use [`Self::scheduling`] to follow its progress.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the store is unknown, [`Error::Refused`] if the change is not
    /// possible, and [`Error::Exhausted`] if no node responds in time.
    pub async fn change_cluster(
        &self,
        change: stratapb::change_cluster_request::Change,
    ) -> Result<()> {
        let request = stratapb::ChangeClusterRequest {
            change: Some(change),
        };
        self.call_any_node(request, Client::change_cluster)
            .await
            .map(drop)
    }

    /// Decides permanently whether API v1 keys are raw or transactional. Returns once every
    /// reachable node knows the decision.
    ///
    /// # Errors
    /// [`Error::Refused`] if the other mode was already chosen.
    /// [`Error::Exhausted`] if no decision is made in time; the request may still take effect
    /// later.
    pub async fn set_api_v1(&self, api_v1: stratapb::Version1Use) -> Result<()> {
        let request = stratapb::SetApiV1Request {
            api_v1: api_v1.into(),
        };
        self.call_any_node(request, Client::set_api_v1).await?;
        // Repeat the call on every node, so that each learns the API v1 mode now. Without this
        // call, a node learns the mode only when it next reports to the scheduler, which may take
        // seconds.
        let time = self.scheduler.options().attempt_timeout;
        let nodes = self.nodes().await.unwrap_or_default();
        let clients = nodes.iter().filter_map(|address| self.client(address).ok());
        let calls = clients.map(|mut client| async move {
            tokio::time::timeout(time, client.set_api_v1(timed(request, time))).await
        });
        futures::future::join_all(calls).await;
        Ok(())
    }

    /// Returns the lock and newest versions of a transactional key, and the requests that are
    /// waiting for the lock. In API v2, `key` includes its mode and keyspace prefix. The request
    /// goes to the region's leader and is not retried.
    ///
    /// # Errors
    /// [`Error::Refused`] if the cluster has no transactions in this API version;
    /// [`Error::Exhausted`] if the leader does not respond within `time`, or no longer leads the
    /// region.
    pub async fn inspect_key(
        &self,
        region: &RegionInfo,
        api: kvrpcpb::ApiVersion,
        key: &[u8],
        time: Duration,
    ) -> Result<(kvrpcpb::MvccInfo, Vec<WaitForEntry>)> {
        let began = std::time::Instant::now();
        let failed = |last: String| Error::Exhausted {
            attempts: 1,
            waited: began.elapsed(),
            last,
        };
        let leader = region
            .leader
            .ok_or_else(|| failed(format!("region {} has no leader", region.region.id)))?;
        let address = channels::normalize(&self.scheduler.store(leader.store_id).await?.address)?;
        let mut store = TikvClient::new(self.scheduler.channels().to(&address)?)
            .max_decoding_message_size(rpc::MESSAGE_BYTES_MAX);
        let request = kvrpcpb::MvccGetByKeyRequest {
            context: Some(kvrpcpb::Context {
                region_id: region.region.id,
                region_epoch: region.region.region_epoch,
                peer: Some(leader),
                api_version: api.into(),
                cluster_id: self.scheduler.cluster_id(),
                ..Default::default()
            }),
            key: Bytes::copy_from_slice(key),
        };
        let calls = async {
            let records = store.mvcc_get_by_key(timed(request, time)).await?;
            let waits = store
                .get_lock_wait_info(timed(kvrpcpb::GetLockWaitInfoRequest::default(), time))
                .await?;
            Ok::<_, tonic::Status>((records.into_inner(), waits.into_inner().entries))
        };
        let (records, mut waiters) = match tokio::time::timeout(time, calls).await {
            Ok(Ok(responses)) => responses,
            Ok(Err(status)) => {
                denial(&status).map_or(Ok(()), Err)?;
                return Err(failed(format!("{address}: {}", rpc::describe(&status))));
            }
            Err(_) => return Err(failed(format!("{address}: no response within {time:?}"))),
        };
        if let Some(error) = records.region_error {
            return Err(failed(format!("{address}: {}", first_line(&error.message))));
        }
        if !records.error.is_empty() {
            return Err(Error::refused(&records.error));
        }
        waiters.retain(|waiter| waiter.key == key);
        Ok((records.info.unwrap_or_default(), waiters))
    }

    /// Returns the scheduling state: the stores, the running operators, and the remaining moves.
    ///
    /// # Errors
    /// [`Error::Exhausted`] if no node responds in time.
    pub async fn scheduling(&self) -> Result<stratapb::SchedulingResponse> {
        let request = stratapb::SchedulingRequest {};
        self.call_any_node(request, Client::scheduling).await
    }

    /// Starts moving a region's replica from one store to another. Without a source store, the call
    /// only adds a replica. Without a target store, it only removes one.
    ///
    /// Returns a description of what the move is waiting for, or `None` once the move is complete.
    /// Repeat the call until it returns `None`.
    ///
    /// # Errors
    /// [`Error::NotFound`] if a store is unknown, [`Error::Refused`] if the move is impossible,
    /// [`Error::Exhausted`] if no node responds in time.
    pub async fn move_peer(
        &self,
        region_id: u64,
        from_store_id: Option<u64>,
        to_store_id: Option<u64>,
    ) -> Result<Option<String>> {
        let request = stratapb::MovePeerRequest {
            region_id,
            from_store_id,
            to_store_id,
        };
        let response = self.call_any_node(request, Client::move_peer).await?;
        Ok(Some(response.waits_for).filter(|text| !text.is_empty()))
    }

    /// Asks a store to verify the checksums of all its data files. Calls `on_progress` after each
    /// file, and returns the last progress report, which describes any damage.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the store is unknown, and [`Error::Exhausted`] if it does not
    /// respond or cannot read a file.
    pub async fn verify_store(
        &self,
        store_id: u64,
        mut on_progress: impl FnMut(&stratapb::VerifyStoreResponse),
    ) -> Result<stratapb::VerifyStoreResponse> {
        /// How long the store may take to verify one file, in addition to the operation timeout.
        const FILE_TIME: Duration = Duration::from_secs(300);
        let began = std::time::Instant::now();
        let address = channels::normalize(&self.scheduler.store(store_id).await?.address)?;
        let exhausted = |reason: &str| Error::Exhausted {
            attempts: 1,
            waited: began.elapsed(),
            last: format!("{address}: {reason}"),
        };
        let failed = |status: tonic::Status| match status.code() {
            tonic::Code::InvalidArgument => Error::refused(status.message()),
            _ => denial(&status).unwrap_or_else(|| exhausted(&rpc::describe(&status))),
        };
        let silent = |_| exhausted("no response");
        let time = self.scheduler.options().operation_timeout;
        let mut client = self.client(&address)?;
        let opening = client.verify_store(stratapb::VerifyStoreRequest { store_id });
        let opened = tokio::time::timeout(time, opening).await.map_err(silent)?;
        let mut stream = opened.map_err(failed)?.into_inner();
        loop {
            let next = tokio::time::timeout(time.saturating_add(FILE_TIME), stream.message()).await;
            let next = next.map_err(silent)?.map_err(failed)?;
            let progress = next.ok_or_else(|| exhausted("the node has stopped"))?;
            on_progress(&progress);
            if progress.is_done {
                return Ok(progress);
            }
        }
    }

    /// Tries an idempotent call on each node in turn, until it succeeds, is refused or times out.
    async fn call_any_node<Q: Clone, T>(
        &self,
        request: Q,
        method: impl AsyncFn(&mut Client, Request<Q>) -> tonic::Result<Response<T>> + Copy,
    ) -> Result<T> {
        let attempt_timeout = self.scheduler.options().attempt_timeout;
        self.call_any_node_within(attempt_timeout, &mut false, request, method)
            .await
    }

    /// Like [`Self::call_any_node`], but the caller chooses the timeout of each attempt. Sets
    /// `was_lost` if a failed attempt may have taken effect.
    async fn call_any_node_within<Q: Clone, T>(
        &self,
        attempt_timeout: Duration,
        was_lost: &mut bool,
        request: Q,
        method: impl AsyncFn(&mut Client, Request<Q>) -> tonic::Result<Response<T>> + Copy,
    ) -> Result<T> {
        let call = |connection, time| {
            let request = timed(request.clone(), time);
            async move { method(&mut client_on(connection), request).await }
        };
        self.call_tracking_loss(attempt_timeout, was_lost, call)
            .await
    }

    /// Like [`Self::call_any_node_within`], but `call` sends the request itself on the connection.
    async fn call_tracking_loss<T, F>(
        &self,
        attempt_timeout: Duration,
        was_lost: &mut bool,
        call: impl Fn(Connection, Duration) -> F,
    ) -> Result<T>
    where
        F: Future<Output = tonic::Result<Response<T>>>,
    {
        let final_error = |address: &str, status: &tonic::Status| match status.code() {
            tonic::Code::Unimplemented => Some(older_version(address)),
            _ => refusal(status),
        };
        self.try_nodes(attempt_timeout, "response", was_lost, call, final_error)
            .await?
    }

    /// Tries a call on each node in turn, and backs off after each pass over the nodes.
    ///
    /// The inner result comes from a node: its response, or the error that `final_error` returns for its
    /// address and status. If that returns `None`, the next node is tried. The outer error means that
    /// the time is up, or that the nodes could not be found.
    ///
    /// `awaited` names the response in the message for a silent node, as in "no status within 2s".
    /// `was_lost` is set if a failed attempt may have taken effect.
    async fn try_nodes<T, F>(
        &self,
        attempt_timeout: Duration,
        awaited: &str,
        was_lost: &mut bool,
        call: impl Fn(Connection, Duration) -> F,
        final_error: impl Fn(&str, &tonic::Status) -> Option<Error>,
    ) -> Result<Result<T>>
    where
        F: Future<Output = tonic::Result<Response<T>>>,
    {
        let mut budget = self.scheduler.budget();
        loop {
            for address in self.nodes().await? {
                let time = budget.next_attempt(attempt_timeout)?;
                let calling = call(self.scheduler.channels().to(&address)?, time);
                // The request may carry the timeout, but a node can hang without closing its connection.
                // The client therefore enforces the timeout too.
                match self.scheduler.environment().timeout(time, calling).await {
                    Some(Ok(response)) => return Ok(Ok(response.into_inner())),
                    Some(Err(status)) => {
                        if let Some(error) = final_error(&address, &status) {
                            return Ok(Err(error));
                        }
                        *was_lost |= is_lost(&status);
                        budget.note(format!("{address}: {}", rpc::describe(&status)));
                    }
                    None => {
                        *was_lost = true;
                        budget.note(format!("{address}: no {awaited} within {time:?}"));
                    }
                }
            }
            budget.pause(Duration::ZERO).await;
        }
    }
}

fn older_version(address: &str) -> Error {
    Error::Refused {
        message: OLD_NODE.about(address, ": upgrade it"),
    }
}

/// Returns the error for a status that no retry can change: the node has refused the call, or does not
/// know the region or store that it names.
fn refusal(status: &tonic::Status) -> Option<Error> {
    let message = first_line(status.message());
    match status.code() {
        tonic::Code::NotFound => Some(Error::NotFound(message)),
        _ => is_refusal(status).then_some(Error::Refused { message }),
    }
}

/// Returns whether a call may have taken effect although it failed with this status.
fn is_lost(status: &tonic::Status) -> bool {
    use tonic::Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
    [Cancelled, DeadlineExceeded, Unavailable, Unknown].contains(&status.code())
        && !rpc::was_never_sent(status)
}

/// Returns whether the node refused the call, so that retrying is pointless. `FailedPrecondition`
/// does not count as a refusal, because a node returns it just after losing leadership.
fn is_refusal(status: &tonic::Status) -> bool {
    is_final(status)
        && status.code() != tonic::Code::FailedPrecondition
        && status.code() != tonic::Code::NotFound
}
