//! Calls of tools: status, leader transfer, splits, draining stores, watching regions, inspecting locks.

use crate::channels;
use crate::scheduler::{first_line, is_final, timed};
use crate::timestamps::leader_address;
use crate::{Connection, Error, RegionInfo, Result, Scheduler};
use bytes::Bytes;
use std::time::Duration;
use strata_proto::deadlock::WaitForEntry;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::{kvrpcpb, metapb, stratapb};

type Client = StrataClient<Connection>;

/// A handle on StrataKV's own service; clones share connections.
#[derive(Clone)]
pub struct Admin {
    scheduler: Scheduler,
}

impl Admin {
    /// A handle over an open connection.
    pub fn new(scheduler: Scheduler) -> Self {
        Self { scheduler }
    }

    /// The scheduler of the same cluster.
    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    fn client(&self, address: &str) -> Result<Client> {
        let channel = self.scheduler.channels().to(address)?;
        Ok(StrataClient::new(channel).max_decoding_message_size(channels::MESSAGE_BYTES_MAX))
    }

    /// The node that leads region 1 first, then all others.
    async fn nodes(&self) -> Result<Vec<String>> {
        let mut nodes = Vec::new();
        match self.scheduler.members().await {
            Ok(members) => nodes.extend(leader_address(&members)),
            // The calls of tools carry no cluster ID, so only this one notices another cluster.
            Err(refused @ Error::Scheduler { .. }) => return Err(refused),
            Err(_) => {}
        }
        for address in self.scheduler.endpoints() {
            if !nodes.contains(&address) {
                nodes.push(address);
            }
        }
        Ok(nodes)
    }

    /// Stores with their statistics, and who leads region 1.
    ///
    /// # Errors
    /// [`Error::Exhausted`] when no node answers in time.
    pub async fn status(&self) -> Result<stratapb::StatusResponse> {
        let mut budget = self.scheduler.budget();
        loop {
            for address in self.nodes().await? {
                let time = budget.next_attempt(self.scheduler.options().attempt_timeout)?;
                let mut client = self.client(&address)?;
                let request = timed(stratapb::StatusRequest {}, time);
                // The node may hang without closing its connection.
                match tokio::time::timeout(time, client.status(request)).await {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) => {
                        budget.note(format!("{address}: {}", channels::describe(&status)));
                    }
                    Err(_) => budget.note(format!("{address}: no status within {time:?}")),
                }
            }
            budget.pause(Duration::ZERO).await;
        }
    }

    /// Moves the leadership of a region to its peer on a store, and waits until the
    /// scheduler says so.
    ///
    /// # Errors
    /// [`Error::NotFound`] for an unknown region, [`Error::InvalidArgument`] for a store
    /// that has no voter of it, [`Error::Exhausted`] when it did not move in time.
    pub async fn transfer_leader(&self, region_id: u64, to_store_id: u64) -> Result<()> {
        let mut budget = self.scheduler.budget();
        loop {
            let info = self.scheduler.region_by_id(region_id).await?;
            if !info
                .region
                .peers
                .iter()
                .any(|peer| peer.store_id == to_store_id)
            {
                return Err(Error::InvalidArgument(format!(
                    "region {region_id} has no replica on store {to_store_id}: \
                     choose one of its stores (`strata region show {region_id}`)"
                )));
            }
            let leader = info.leader.map(|leader| leader.store_id);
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
                            return Err(Error::Refused {
                                message: first_line(status.message()),
                            });
                        }
                        Ok(Err(status)) => budget.note(channels::describe(&status)),
                    }
                }
            }
            budget.pause(Duration::from_millis(20)).await;
        }
    }

    /// Splits a region in front of `keys`, which are in the form of boundaries. Returns all parts in the
    /// order of their keys; the last keeps the region's id.
    ///
    /// # Errors
    /// [`Error::NotFound`] for an unknown region, [`Error::Refused`] for keys at which it cannot be split,
    /// [`Error::Exhausted`] when that was not done in time.
    pub async fn split_region(
        &self,
        region_id: u64,
        keys: &[Bytes],
    ) -> Result<Vec<metapb::Region>> {
        let mut budget = self.scheduler.budget();
        let mut was_lost = false;
        loop {
            for address in self.nodes().await? {
                let time = budget.next_attempt(self.scheduler.options().attempt_timeout)?;
                let mut client = self.client(&address)?;
                let request = stratapb::SplitRegionRequest {
                    region_id,
                    split_keys: keys.to_vec(),
                };
                let splitting = client.split_region(timed(request, time));
                match tokio::time::timeout(time, splitting).await {
                    Ok(Ok(response)) => return Ok(response.into_inner().regions),
                    Ok(Err(status)) if status.code() == tonic::Code::NotFound => {
                        return Err(Error::NotFound(first_line(status.message())));
                    }
                    Ok(Err(status)) if is_refusal(&status) => {
                        // The attempt whose answer was lost has done it.
                        if was_lost && let Some(parts) = self.parts_at(keys).await? {
                            return Ok(parts);
                        }
                        return Err(Error::Refused {
                            message: first_line(status.message()),
                        });
                    }
                    Ok(Err(status)) => {
                        use tonic::Code::{Cancelled, DeadlineExceeded, Unavailable, Unknown};
                        let lost = [Cancelled, DeadlineExceeded, Unavailable, Unknown];
                        was_lost |= lost.contains(&status.code());
                        budget.note(format!("{address}: {}", channels::describe(&status)));
                    }
                    Err(_) => {
                        was_lost = true;
                        budget.note(format!("{address}: no response within {time:?}"));
                    }
                }
            }
            budget.pause(Duration::ZERO).await;
        }
    }

    /// The regions around these keys, if one begins at each.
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

    /// Leaves a store out of the cluster that is lost for good: it holds no upgrade up any more, and is
    /// refused if it returns.
    ///
    /// # Errors
    /// [`Error::NotFound`] for an unknown store, [`Error::Refused`] for one that lives or is needed,
    /// [`Error::Exhausted`] when no node answers in time.
    pub async fn forget_store(&self, store_id: u64) -> Result<()> {
        let request = stratapb::ForgetStoreRequest { store_id };
        let call = |mut client: Client, time| async move {
            client.forget_store(timed(request, time)).await
        };
        self.ask_any(call).await.map(drop)
    }

    /// Starts or cancels a drain, sets the number of replicas, or pauses scheduling. Returns when the
    /// request is replicated; [`Self::scheduling`] shows the progress.
    ///
    /// # Errors
    /// [`Error::NotFound`] for an unknown store, [`Error::Refused`] if the cluster cannot do it,
    /// [`Error::Exhausted`] when no node responds in time.
    pub async fn change_cluster(
        &self,
        change: stratapb::change_cluster_request::Change,
    ) -> Result<()> {
        let request = stratapb::ChangeClusterRequest {
            change: Some(change),
        };
        let call = |mut client: Client, time| async move {
            client.change_cluster(timed(request, time)).await
        };
        self.ask_any(call).await.map(drop)
    }

    /// Decides permanently whether API v1 keys are raw or transactional. Returns when every node that responds
    /// knows the decision.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is already decided otherwise, or by an older version; [`Error::Exhausted`] when no
    /// decision is made in time. It may still be made afterwards.
    pub async fn set_api_v1(&self, api_v1: stratapb::Version1Use) -> Result<()> {
        let request = stratapb::SetApiV1Request {
            api_v1: api_v1.into(),
        };
        let call =
            |mut client: Client, time| async move { client.set_api_v1(timed(request, time)).await };
        self.ask_any(call).await?;
        // Otherwise a node learns of it only with its next report, which may take seconds.
        let time = self.scheduler.options().attempt_timeout;
        let nodes = self.nodes().await?;
        let clients = nodes.iter().filter_map(|address| self.client(address).ok());
        futures::future::join_all(
            clients.map(|client| tokio::time::timeout(time, call(client, time))),
        )
        .await;
        Ok(())
    }

    /// The lock and the newest versions of a transactional key, and the requests that wait for its lock, from the
    /// leader of its region. In API v2, `key` includes its mode and keyspace. Nothing is retried.
    ///
    /// # Errors
    /// [`Error::Refused`] if the cluster has no transactions in this API version; [`Error::Exhausted`] when the
    /// leader does not respond within `time`, or no longer leads the region.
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
            .max_decoding_message_size(channels::MESSAGE_BYTES_MAX);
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
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                return Err(older_version(&address));
            }
            Ok(Err(status)) => {
                return Err(failed(format!(
                    "{address}: {}",
                    channels::describe(&status)
                )));
            }
            Err(_) => return Err(failed(format!("{address}: no response within {time:?}"))),
        };
        if let Some(error) = records.region_error {
            return Err(failed(format!("{address}: {}", first_line(&error.message))));
        }
        if !records.error.is_empty() {
            return Err(Error::Refused {
                message: first_line(&records.error),
            });
        }
        waiters.retain(|waiter| waiter.key == key);
        Ok((records.info.unwrap_or_default(), waiters))
    }

    /// The store list, the running operators, and what is left to move.
    ///
    /// # Errors
    /// [`Error::Refused`] by an older version, [`Error::Exhausted`] when no node responds in time.
    pub async fn scheduling(&self) -> Result<stratapb::SchedulingResponse> {
        let request = stratapb::SchedulingRequest {};
        self.ask_any(
            |mut client, time| async move { client.scheduling(timed(request, time)).await },
        )
        .await
    }

    /// Starts to move a region's replica between two stores. Without a source it adds a replica, and without
    /// a target it removes one. Returns what the move waits for; repeat the call until that is `None`.
    ///
    /// # Errors
    /// [`Error::NotFound`] for an unknown store, [`Error::Refused`] if the move is impossible,
    /// [`Error::Exhausted`] when no node responds in time.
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
        let call =
            |mut client: Client, time| async move { client.move_peer(timed(request, time)).await };
        Ok(Some(self.ask_any(call).await?.waits_for).filter(|text| !text.is_empty()))
    }

    /// Reads or changes the marker of an incomplete restore, and returns the marker in force.
    ///
    /// # Errors
    /// [`Error::Refused`] by an older version, [`Error::Exhausted`] when no node responds in time.
    pub async fn update_restore(
        &self,
        update: stratapb::UpdateRestore,
    ) -> Result<Option<stratapb::RestoreMarker>> {
        let call =
            |mut client: Client, time| async move { client.restore(timed(update, time)).await };
        Ok(self.ask_any(call).await?.marker)
    }

    /// Makes a call that can be repeated, on one node after the other.
    async fn ask_any<T, F>(&self, call: impl Fn(Client, Duration) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        let mut budget = self.scheduler.budget();
        loop {
            for address in self.nodes().await? {
                let time = budget.next_attempt(self.scheduler.options().attempt_timeout)?;
                match tokio::time::timeout(time, call(self.client(&address)?, time)).await {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                        return Err(older_version(&address));
                    }
                    Ok(Err(status)) if status.code() == tonic::Code::NotFound => {
                        return Err(Error::NotFound(first_line(status.message())));
                    }
                    Ok(Err(status)) if is_refusal(&status) => {
                        return Err(Error::Refused {
                            message: first_line(status.message()),
                        });
                    }
                    Ok(Err(status)) => {
                        budget.note(format!("{address}: {}", channels::describe(&status)));
                    }
                    Err(_) => budget.note(format!("{address}: no response within {time:?}")),
                }
            }
            budget.pause(Duration::ZERO).await;
        }
    }

    /// The heartbeats of all regions as they reach the scheduler's leader, those known
    /// already first. Ends when that leader changes or stops; call again to go on.
    ///
    /// # Errors
    /// [`Error::Exhausted`] when no node serves the stream in time.
    pub async fn watch_regions(&self) -> Result<tonic::Streaming<stratapb::WatchRegionsResponse>> {
        let mut budget = self.scheduler.budget();
        loop {
            for address in self.nodes().await? {
                let time = budget.next_attempt(self.scheduler.options().attempt_timeout)?;
                let mut client = self.client(&address)?;
                let opening = client.watch_regions(stratapb::WatchRegionsRequest {});
                match tokio::time::timeout(time, opening).await {
                    Ok(Ok(stream)) => return Ok(stream.into_inner()),
                    Ok(Err(status)) => {
                        budget.note(format!("{address}: {}", channels::describe(&status)));
                    }
                    Err(_) => budget.note(format!("{address}: no stream within {time:?}")),
                }
            }
            budget.pause(Duration::ZERO).await;
        }
    }
}

fn older_version(address: &str) -> Error {
    Error::Refused {
        message: format!("the node at {address} runs an older version: upgrade it"),
    }
}

/// True when the leader will not move whoever asks again. A leader that has just moved
/// answers FailedPrecondition, so that one is tried again.
fn is_refusal(status: &tonic::Status) -> bool {
    is_final(status)
        && status.code() != tonic::Code::FailedPrecondition
        && status.code() != tonic::Code::NotFound
}
